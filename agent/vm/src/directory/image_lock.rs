//! The locks on a VM's images: ours, and those by which QEMU's programs keep out of each other's way.
//!
//! An image that is read here is locked as QEMU's own readers lock it, and one that a QEMU writes is refused.
//!
//! A VM's command takes QEMU's locks itself, so for that we hold a lock of our own kind: flock(2), which QEMU does not see.
//! On NFS and SMB the kernel turns that into a lock on the whole file (flock(2), "NFS details" and "CIFS details"), which
//! would keep QEMU from its bytes. There it is a byte that QEMU never uses.

use std::fs::File;
use std::path::Path;

use landfall_proto::Refusal;
use nix::errno::Errno;
use nix::libc;
use rustix::fs::{FlockOperation, FsWord, flock, fstatfs};
use serde::{Deserialize, Serialize};

use super::foreign;
use crate::qemu_locks::{READS, REFUSED, RESIZES, USED, WRITES, is_locked, set};

/// Our byte on network file systems, past all of QEMU's.
const OURS: i64 = 300;

/// NFS, SMB 1 and SMB 2, as statfs(2) calls them.
const NETWORK: [FsWord; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// What an image is locked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Purpose {
    /// The VM's command writes it.
    Write,
    /// It is only read, by however many VMs, and never written.
    Share,
    /// It is read here while its VM is off; nobody may write it meanwhile.
    Read,
}

/// Opens an image and takes the lock on it, or says that another has it.
pub(super) fn lock(image: &Path, purpose: Purpose) -> Result<File, Refusal> {
    let file = File::options().read(true).write(purpose == Purpose::Write).open(image);
    let file = file.map_err(|error| foreign::unusable(image, &error.to_string()))?;
    let unlockable = |error: &dyn std::fmt::Display| foreign::unusable(image, &format!("cannot be locked: {error}"));
    let ours = match fstatfs(&file) {
        Ok(found) if NETWORK.contains(&(found.f_type)) => {
            // A write lock needs a file that is open for writing.
            let kind = if purpose == Purpose::Write { libc::F_WRLCK } else { libc::F_RDLCK };
            set(&file, kind, OURS)
        }
        _ => {
            let shared = purpose == Purpose::Share;
            let kind =
                if shared { FlockOperation::NonBlockingLockShared } else { FlockOperation::NonBlockingLockExclusive };
            flock(&file, kind).map_err(|error| Errno::from_raw(error.raw_os_error()))
        }
    };
    match ours {
        Ok(()) => {}
        Err(Errno::EAGAIN | Errno::EACCES) => return Err(foreign::locked(image, "another process")),
        Err(error) => return Err(unlockable(&error)),
    }
    let in_the_way = among_qemus(&file, purpose).map_err(|error| unlockable(&error))?;
    if in_the_way { Err(foreign::locked(image, "another QEMU program")) } else { Ok(file) }
}

/// Takes the place among QEMU's programs that `purpose` needs. Returns whether one of them is in the way.
fn among_qemus(file: &File, purpose: Purpose) -> Result<bool, Errno> {
    if purpose == Purpose::Read {
        for byte in [USED + READS, REFUSED + WRITES, REFUSED + RESIZES] {
            set(file, libc::F_RDLCK, byte)?;
        }
    }
    // QEMU would refuse to write beside a reader that wants none, and say less about it than we do.
    let others: &[i64] = match purpose {
        Purpose::Write => &[USED + WRITES, REFUSED + WRITES],
        Purpose::Share => &[USED + WRITES],
        Purpose::Read => &[USED + WRITES, USED + RESIZES, REFUSED + READS],
    };
    for byte in others {
        if is_locked(file, *byte)? {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Child, Command, Stdio};

    use landfall_kit::content::with_qemu_img;

    use super::*;

    fn image(folder: &Path) -> std::path::PathBuf {
        let image = folder.join("disk.raw");
        std::fs::write(&image, vec![1; 1 << 20]).unwrap();
        image
    }

    /// A `qemu-io` that has the image open until it is dropped.
    struct Qemu(Child);

    impl Qemu {
        fn open(qemu_img: &Path, image: &Path, more: &[&str]) -> Self {
            let mut command = Command::new(qemu_img.with_file_name("qemu-io"));
            command.args(["-f", "raw"]).args(more).arg(image).stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut child = command.spawn().unwrap();
            // It answers once the image is open.
            child.stdin.as_mut().unwrap().write_all(b"length\n").unwrap();
            let mut line = String::new();
            let mut answers = BufReader::new(child.stdout.as_mut().unwrap());
            while !line.contains("MiB") {
                line.clear();
                assert!(answers.read_line(&mut line).unwrap() > 0, "qemu-io ended");
            }
            Self(child)
        }
    }

    impl Drop for Qemu {
        fn drop(&mut self) {
            drop(self.0.stdin.take());
            self.0.wait().unwrap();
        }
    }

    fn can_write(qemu_img: &Path, image: &Path) -> bool {
        let qemu_io = qemu_img.with_file_name("qemu-io");
        let output = Command::new(qemu_io).args(["-f", "raw", "-c", "write 0 4096"]).arg(image).output().unwrap();
        output.status.success()
    }

    #[test]
    fn qemu_and_we_see_each_others_locks() {
        with_qemu_img("the locks of QEMU", |qemu_img| {
            let folder = tempfile::tempdir().unwrap();
            let image = image(folder.path());
            let writer = Qemu::open(qemu_img, &image, &[]);
            for purpose in [Purpose::Write, Purpose::Share, Purpose::Read] {
                let refusal = lock(&image, purpose).unwrap_err();
                assert!(refusal.code == "image_locked" && refusal.message.contains("QEMU"), "{purpose:?}: {refusal}");
            }
            drop(writer);
            let reader = lock(&image, Purpose::Read).unwrap();
            assert!(!can_write(qemu_img, &image), "QEMU writes an image that is being read");
            drop(reader);
            // What the VM's command is given to write, a QEMU can write.
            let _ours = lock(&image, Purpose::Write).unwrap();
            assert!(can_write(qemu_img, &image));
        });
    }

    #[test]
    fn what_is_only_read_is_shared() {
        let folder = tempfile::tempdir().unwrap();
        let image = image(folder.path());
        let held = [lock(&image, Purpose::Share).unwrap(), lock(&image, Purpose::Share).unwrap()];
        assert_eq!(lock(&image, Purpose::Write).unwrap_err().code, "image_locked");
        drop(held);
        let _writer = lock(&image, Purpose::Write).unwrap();
        assert_eq!(lock(&image, Purpose::Share).unwrap_err().code, "image_locked");
    }

    #[test]
    fn the_lock_for_network_file_systems_leaves_qemu_its_bytes() {
        with_qemu_img("the lock on NFS", |qemu_img| {
            let folder = tempfile::tempdir().unwrap();
            let image = image(folder.path());
            let open = || File::options().read(true).write(true).open(&image).unwrap();
            let (ours, other) = (open(), open());
            set(&ours, libc::F_WRLCK, OURS).unwrap();
            assert_eq!(set(&other, libc::F_WRLCK, OURS), Err(Errno::EAGAIN));
            assert!(can_write(qemu_img, &image));
        });
    }
}
