//! Reflinks: file copies that share blocks with the original until either file is written.

use std::fs::File;
use std::io;

use rustix::fs::{IFlags, ioctl_ficlone, ioctl_getflags, ioctl_setflags};

/// Creates point-in-time copies of files within one file system.
pub trait Reflink: Send + Sync + 'static {
    /// Reflinks `source` into the empty file `target`. Fails if the file system or the files do not support reflinks.
    fn reflink(&self, source: &File, target: &File) -> io::Result<()>;
}

/// Uses the `FICLONE` ioctl, which takes about a millisecond on XFS, Btrfs, bcachefs and others.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ficlone;

impl Reflink for Ficlone {
    fn reflink(&self, source: &File, target: &File) -> io::Result<()> {
        copy_nocow_flag(source, target);
        Ok(ioctl_ficlone(target, source)?)
    }
}

/// Copies the `NOCOW` flag, which is common on images, to `target`: Btrfs refuses a reflink if only one file has the
/// flag. The flag can be set only on an empty file. Does nothing if the flags cannot be read.
fn copy_nocow_flag(source: &File, target: &File) {
    let is_nocow = |file| ioctl_getflags(file).map(|flags| (flags, flags.contains(IFlags::NOCOW)));
    if let (Ok((_, true)), Ok((flags, false))) = (is_nocow(source), is_nocow(target)) {
        // If this fails, the reflink also fails and reports the error.
        _ = ioctl_setflags(target, flags | IFlags::NOCOW);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;

    use super::*;

    fn run(program: &str, arguments: &[&str]) -> bool {
        Command::new(program).args(arguments).output().is_ok_and(|output| output.status.success())
    }

    /// Unmounts a file system on drop.
    struct Mounted<'a>(&'a Path);

    impl Drop for Mounted<'_> {
        fn drop(&mut self) {
            run("umount", &[self.0.to_str().unwrap()]);
        }
    }

    /// How libvirt and many administrators keep images on btrfs: `chattr +C`.
    #[test]
    fn nocow_image_on_btrfs_can_be_reflinked() {
        let folder = tempfile::tempdir().unwrap();
        let (image, mount) = (folder.path().join("btrfs"), folder.path().join("mount"));
        File::create(&image).unwrap().set_len(200 << 20).unwrap();
        std::fs::create_dir(&mount).unwrap();
        let made = run("mkfs.btrfs", &["-q", image.to_str().unwrap()]);
        if !made || !run("mount", &["-o", "loop", image.to_str().unwrap(), mount.to_str().unwrap()]) {
            println!("skipped: a btrfs file system cannot be made and mounted here");
            return;
        }
        let _mounted = Mounted(&mount);
        let create =
            |name: &str| File::options().read(true).write(true).create_new(true).open(mount.join(name)).unwrap();
        let (source, target) = (create("disk.raw"), create("copy.raw"));
        ioctl_setflags(&source, IFlags::NOCOW).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&source, &[7; 65_536], 0).unwrap();
        assert!(ioctl_ficlone(&target, &source).is_err(), "btrfs copies between both kinds now");
        Ficlone.reflink(&source, &target).unwrap();
        assert_eq!(std::fs::read(mount.join("copy.raw")).unwrap(), [7; 65_536]);
    }
}
