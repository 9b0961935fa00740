//! A disk that forgets what was not synced when its power is cut.
//!
//! [`PowerDisk`] is an in-memory FUSE file system, mounted on a temporary folder. It keeps two versions of everything:
//! the visible one and the durable one. `fsync` and `fdatasync` of a file make its data and size durable; `fsync` of a
//! folder makes its created, renamed and removed entries durable. It guarantees no more than POSIX does: a synced file
//! is lost if its folder was not synced. `sync_file_range`, `flush` and `close` have no effect.
//!
//! At a cut, a seeded random generator decides what happens to unsynced changes: each page of 4 KiB is kept, dropped or
//! torn at a 512-byte boundary, a new size is kept or dropped, and each folder keeps a prefix of its changes. As on
//! Linux, a failed sync marks its pages clean without writing them, so a second sync succeeds and saves nothing.
//!
//! Not modelled: `O_DIRECT` beyond what the kernel does with it by itself, writes through shared memory maps, extended
//! attributes, symbolic links.
//!
//! With [`Medium::Ext4`] programs see an ext4 instead, on a loop device on one file of that disk: what survives a cut
//! goes through its journal first.
//!
//! [`PowerCuts`] runs a [`Workload`] under many cuts and checks that acknowledged data survives.

mod child;
mod disk;
mod ext4;
mod fuse;
mod mount;
mod names;
mod pages;
mod workload;

pub use child::{rerun, role};
pub use disk::{Toll, Unsynced};
pub use mount::{Medium, PowerDisk};
pub use workload::{PowerCuts, Survived, Workload};

#[cfg(test)]
mod tests;
