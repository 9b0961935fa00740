//! Locks a VM's images, with both Landfall's own lock and QEMU's byte-range locks.
//!
//! An image that Landfall reads is locked in the same way as by QEMU's readers. Locking fails if QEMU is writing the
//! image.
//!
//! A VM's command takes QEMU's locks itself, so for a running VM Landfall uses flock(2), which QEMU ignores. On NFS and
//! SMB, the kernel emulates flock(2) with a whole-file lock (see "NFS details" and "CIFS details" in its manual), which
//! would conflict with QEMU's locks. On those file systems, Landfall locks a byte that QEMU never uses.

use std::fs::File;
use std::path::Path;

use landfall_proto::Refusal;
use nix::errno::Errno;
use nix::libc;
use rustix::fs::{FlockOperation, FsWord, flock, fstatfs};
use serde::{Deserialize, Serialize};

use super::foreign_writers;
use crate::qemu_locks::{DENIED_BASE, PERM_READ, PERM_RESIZE, PERM_WRITE, USED_BASE, is_byte_locked, lock_byte};

/// The byte that Landfall locks on network file systems, beyond all of QEMU's lock bytes.
const LANDFALL_LOCK_BYTE: i64 = 300;

/// The statfs(2) magic numbers of NFS, SMB 1 and SMB 2.
const NETWORK_FS_TYPES: [FsWord; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// The kind of access for which an image is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum LockPurpose {
    /// The VM's command writes the image.
    Write,
    /// The image is read-only, and any number of VMs may share it.
    Share,
    /// Landfall reads the image while its VM is off, and excludes all writers.
    Read,
}

/// Opens and locks an image. Fails if another process holds a conflicting lock.
pub(super) fn lock_image(image: &Path, purpose: LockPurpose) -> Result<File, Refusal> {
    let file = File::options().read(true).write(purpose == LockPurpose::Write).open(image);
    let file = file.map_err(|error| foreign_writers::image_error(image, &error.to_string()))?;
    let lock_error =
        |error: &dyn std::fmt::Display| foreign_writers::image_error(image, &format!("cannot be locked: {error}"));
    let own_lock = match fstatfs(&file) {
        Ok(stats) if NETWORK_FS_TYPES.contains(&(stats.f_type)) => {
            // A write lock needs a file that is open for writing.
            let kind = if purpose == LockPurpose::Write { libc::F_WRLCK } else { libc::F_RDLCK };
            lock_byte(&file, kind, LANDFALL_LOCK_BYTE)
        }
        _ => {
            let is_shared = purpose == LockPurpose::Share;
            let kind = if is_shared {
                FlockOperation::NonBlockingLockShared
            } else {
                FlockOperation::NonBlockingLockExclusive
            };
            flock(&file, kind).map_err(|error| Errno::from_raw(error.raw_os_error()))
        }
    };
    match own_lock {
        Ok(()) => {}
        Err(Errno::EAGAIN | Errno::EACCES) => return Err(foreign_writers::locked_error(image, "another process")),
        Err(error) => return Err(lock_error(&error)),
    }
    let has_conflict = take_qemu_locks(&file, purpose).map_err(|error| lock_error(&error))?;
    if has_conflict { Err(foreign_writers::locked_error(image, "another QEMU program")) } else { Ok(file) }
}

/// Takes the QEMU locks that `purpose` requires. Returns true if a QEMU program holds a conflicting lock.
fn take_qemu_locks(file: &File, purpose: LockPurpose) -> Result<bool, Errno> {
    if purpose == LockPurpose::Read {
        for byte in [USED_BASE + PERM_READ, DENIED_BASE + PERM_WRITE, DENIED_BASE + PERM_RESIZE] {
            lock_byte(file, libc::F_RDLCK, byte)?;
        }
    }
    // QEMU would also detect a reader that forbids writes, but its error message is less helpful.
    let conflicting_bytes: &[i64] = match purpose {
        LockPurpose::Write => &[USED_BASE + PERM_WRITE, DENIED_BASE + PERM_WRITE],
        LockPurpose::Share => &[USED_BASE + PERM_WRITE],
        LockPurpose::Read => &[USED_BASE + PERM_WRITE, USED_BASE + PERM_RESIZE, DENIED_BASE + PERM_READ],
    };
    for byte in conflicting_bytes {
        if is_byte_locked(file, *byte)? {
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
    fn image_locks_of_qemu_and_landfall_exclude_each_other() {
        with_qemu_img("the locks of QEMU", |qemu_img| {
            let folder = tempfile::tempdir().unwrap();
            let image = image(folder.path());
            let writer = Qemu::open(qemu_img, &image, &[]);
            for purpose in [LockPurpose::Write, LockPurpose::Share, LockPurpose::Read] {
                let refusal = lock_image(&image, purpose).unwrap_err();
                assert!(refusal.code == "image_locked" && refusal.message.contains("QEMU"), "{purpose:?}: {refusal}");
            }
            drop(writer);
            let reader = lock_image(&image, LockPurpose::Read).unwrap();
            assert!(!can_write(qemu_img, &image), "QEMU writes an image that is being read");
            drop(reader);
            // QEMU can still write an image that is locked for the VM's own command.
            let _ours = lock_image(&image, LockPurpose::Write).unwrap();
            assert!(can_write(qemu_img, &image));
        });
    }

    #[test]
    fn shared_image_locks_coexist_but_exclude_writers() {
        let folder = tempfile::tempdir().unwrap();
        let image = image(folder.path());
        let held = [lock_image(&image, LockPurpose::Share).unwrap(), lock_image(&image, LockPurpose::Share).unwrap()];
        assert_eq!(lock_image(&image, LockPurpose::Write).unwrap_err().code, "image_locked");
        drop(held);
        let _writer = lock_image(&image, LockPurpose::Write).unwrap();
        assert_eq!(lock_image(&image, LockPurpose::Share).unwrap_err().code, "image_locked");
    }

    #[test]
    fn nfs_image_lock_does_not_conflict_with_qemu_locks() {
        with_qemu_img("the lock on NFS", |qemu_img| {
            let folder = tempfile::tempdir().unwrap();
            let image = image(folder.path());
            let open = || File::options().read(true).write(true).open(&image).unwrap();
            let (ours, other) = (open(), open());
            lock_byte(&ours, libc::F_WRLCK, LANDFALL_LOCK_BYTE).unwrap();
            assert_eq!(lock_byte(&other, libc::F_WRLCK, LANDFALL_LOCK_BYTE), Err(Errno::EAGAIN));
            assert!(can_write(qemu_img, &image));
        });
    }
}
