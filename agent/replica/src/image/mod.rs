//! Reads a primary's disks at a point in time, finds the changes, and spools them until they are acknowledged.
//!
//! ```text
//!   Image --open--> Source --scan--> HashIndex (named after the disk's root hash)
//!                              |
//!                              +---> Extents --> ChangeSetWriter (spool) --> the connection
//!   HashIndex + dirty ranges --scan_ranges--> IndexUpdate, Extents
//!   HashIndex + the replica's hashes --Alignment--> Blocks --scan_part--> IndexUpdate, Extents
//! ```
//!
//! A *node* is an aligned range in a disk's hash tree. The named sizes are the *block* (4 KiB), the *leaf* (64 KiB),
//! the *region* (4 MiB) and the *section* (1 GiB). The *root* is the hash of the whole disk.
//!
//! Every function that takes a path, a file or a [`Readable`] performs blocking I/O. [`tree`] performs none, and
//! [`skip`](scan::skip) reads only metadata. This module is independent of connections, VM states and recovery points.

pub(crate) mod block_hashes;
mod blocks;
pub mod change_set;
pub mod damage;
pub mod durable;
pub mod extent;
mod file;
pub mod file_system;
pub mod index;
pub mod indirect;
pub mod links;
pub mod nbd;
pub mod qcow2;
pub mod qemu;
pub(crate) mod ranges;
pub mod restore;
pub mod scan;
pub mod source;
pub mod space;
pub mod tree;
pub mod unchanged;
pub mod zeroes;

#[cfg(test)]
mod nbd_tests;
#[cfg(test)]
pub(crate) mod test_disk;
#[cfg(test)]
mod tests;

pub use blocks::Blocks;
pub use change_set::{ChangeSetReader, ChangeSetWriter, Inspection, inspect};
pub use file::{Image, ImageFormat};
pub use index::align::Question;
pub use index::entry::IndexForm;
pub use index::folder::IndexFolder;
pub use index::regions::{data_bytes, index_bytes};
pub use index::update::IndexUpdate;
pub use index::{HashIndex, IndexWriter};
pub use nbd::Export;
pub use ranges::Ranges;
pub use scan::part::{Budget, scan_part};
pub use scan::skip::{FileStamp, LastScan, may_skip};
pub use scan::truncation::cut_end_outside;
pub use scan::{Baseline, Delta, ExtentSink, Proven, ScanReport, scan, scan_ranges, search_range};
pub use source::direct::DirectFile;
pub use source::{Readable, Source, Stretch};
pub use tree::{BLOCK_BYTES, Hash, LEAF_BYTES, MAX_DISK_BYTES, MAX_DISKS, MIN_DISK_BYTES, content_root};
