//! The locks by which QEMU's programs keep out of each other's way, also between the hosts of a shared file system.
//!
//! QEMU locks single bytes of an image by open-file-description locks (`block/file-posix.c`, RAW_LOCK_PERM_BASE and
//! RAW_LOCK_SHARED_BASE): byte 100 + P says "I use permission P", byte 200 + P says "nobody else may use P". Such a lock is
//! only ever a read lock, and whoever comes later asks whether one is there.

use std::fs::File;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

/// QEMU's permissions, as bits (`include/block/block-common.h`): consistent reading, writing, resizing.
pub(crate) const READS: i64 = 0;
pub(crate) const WRITES: i64 = 1;
pub(crate) const RESIZES: i64 = 3;
/// Where QEMU says what it uses, and what it leaves to nobody else.
pub(crate) const USED: i64 = 100;
pub(crate) const REFUSED: i64 = 200;

/// Whether `image` is a file that a QEMU has open for writing. Blocks.
pub(crate) fn is_written(image: &Path) -> bool {
    image.is_file() && File::open(image).is_ok_and(|file| is_locked(&file, USED + WRITES) == Ok(true))
}

/// Keeps every QEMU from opening `image` for writing, until what is returned is dropped. `None` if its file system has
/// no such locks. Blocks.
pub fn refuse_writers(image: &Path) -> Option<File> {
    File::open(image).ok().filter(|file| set(file, libc::F_RDLCK, REFUSED + WRITES).is_ok())
}

pub(crate) fn set(file: &File, kind: i32, byte: i64) -> Result<(), Errno> {
    fcntl(file, FcntlArg::F_OFD_SETLK(&one_byte(kind, byte))).map(drop)
}

pub(crate) fn is_locked(file: &File, byte: i64) -> Result<bool, Errno> {
    let mut found = one_byte(libc::F_WRLCK, byte);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut found))?;
    Ok(i32::from(found.l_type) != libc::F_UNLCK)
}

fn one_byte(kind: i32, byte: i64) -> libc::flock {
    let (l_type, l_whence) = (kind as libc::c_short, libc::SEEK_SET as libc::c_short);
    // Such locks belong to no process: fcntl(2) wants 0.
    libc::flock { l_type, l_whence, l_start: byte, l_len: 1, l_pid: 0 }
}
