//! QEMU's image locks, which also work between hosts on a shared file system.
//!
//! QEMU locks single bytes of an image with open file description locks (see `RAW_LOCK_PERM_BASE` and
//! `RAW_LOCK_SHARED_BASE` in `block/file-posix.c`). A process locks byte 100 + P if it uses permission P, and byte 200
//! + P to deny P to others. All locks are read locks, so each process must test for conflicts explicitly.

use std::fs::File;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;

/// The bit numbers of QEMU's permissions (`include/block/block-common.h`): consistent read, write and resize.
pub(crate) const PERM_READ: i64 = 0;
pub(crate) const PERM_WRITE: i64 = 1;
pub(crate) const PERM_RESIZE: i64 = 3;
/// The base offsets of the lock bytes for permissions that QEMU uses, and for those that it denies to others.
pub(crate) const USED_BASE: i64 = 100;
pub(crate) const DENIED_BASE: i64 = 200;

/// Returns true if `image` is a file that a QEMU process has open for writing. Performs blocking I/O.
pub(crate) fn has_qemu_writer(image: &Path) -> bool {
    image.is_file() && File::open(image).is_ok_and(|file| is_byte_locked(&file, USED_BASE + PERM_WRITE) == Ok(true))
}

/// Prevents QEMU from opening `image` for writing until the returned file is dropped. Returns `None` if the image
/// cannot be opened or locked. Performs blocking I/O.
pub fn refuse_writers(image: &Path) -> Option<File> {
    File::open(image).ok().filter(|file| lock_byte(file, libc::F_RDLCK, DENIED_BASE + PERM_WRITE).is_ok())
}

pub(crate) fn lock_byte(file: &File, kind: i32, byte: i64) -> Result<(), Errno> {
    fcntl(file, FcntlArg::F_OFD_SETLK(&single_byte_lock(kind, byte))).map(drop)
}

pub(crate) fn is_byte_locked(file: &File, byte: i64) -> Result<bool, Errno> {
    let mut lock = single_byte_lock(libc::F_WRLCK, byte);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock))?;
    Ok(i32::from(lock.l_type) != libc::F_UNLCK)
}

fn single_byte_lock(kind: i32, byte: i64) -> libc::flock {
    let (l_type, l_whence) = (kind as libc::c_short, libc::SEEK_SET as libc::c_short);
    // fcntl(2) requires `l_pid` to be 0 for open file description locks.
    libc::flock { l_type, l_whence, l_start: byte, l_len: 1, l_pid: 0 }
}
