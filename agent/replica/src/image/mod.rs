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
//! Every function that takes a path, a file or a [`Readable`] performs blocking I/O. [`tree`] performs
//! none, and [`skip`] reads only metadata. This module is independent of connections, VM states and recovery points.

pub mod align;
pub mod allocation;
pub(crate) mod baseline;
pub(crate) mod block_hashes;
pub(crate) mod block_on;
mod blocks;
pub mod change_set;
pub(crate) mod clusters;
pub(crate) mod coalescer;
pub mod compressed;
pub mod damage;
pub(crate) mod digest;
mod direct;
pub mod durable;
pub(crate) mod entry;
pub mod extent;
mod file;
pub mod file_system;
pub(crate) mod hash_log;
mod hashes;
pub(crate) mod holes;
pub mod hung_mounts;
pub mod index;
mod index_conversion;
pub(crate) mod index_folder;
mod index_parts;
mod index_patches;
mod index_update;
mod index_writer;
pub mod indirect;
mod layers;
pub(crate) mod leaves;
pub mod links;
pub mod mounts;
pub mod nbd;
mod nbd_handshake;
mod nbd_reply;
mod part;
pub(crate) mod pieces;
pub mod probe;
pub mod qcow2;
pub mod qemu;
pub(crate) mod question;
pub(crate) mod ranges;
pub(crate) mod regions;
pub mod relocation;
pub mod restore;
pub mod room;
pub mod scan;
mod similarity;
pub mod skip;
pub mod source;
pub mod tree;
mod truncation;
pub mod unchanged;
mod unpack;
pub mod zeroes;

#[cfg(test)]
mod change_set_tests;
#[cfg(test)]
mod index_update_tests;
#[cfg(test)]
mod layers_tests;
#[cfg(test)]
mod nbd_tests;
#[cfg(test)]
mod regions_tests;
#[cfg(test)]
mod relocation_tests;
#[cfg(test)]
pub(crate) mod test_disk;
#[cfg(test)]
mod tests;

pub use blocks::Blocks;
pub use change_set::{ChangeSetReader, ChangeSetWriter, Inspection, inspect};
pub use direct::DirectFile;
pub use entry::IndexForm;
pub use file::{Image, ImageFormat};
pub use index::{HashIndex, IndexWriter};
pub use index_folder::IndexFolder;
pub use index_update::IndexUpdate;
pub use nbd::Export;
pub use part::{Budget, scan_part};
pub use question::Question;
pub use ranges::Ranges;
pub use regions::{data_bytes, index_bytes};
pub use scan::{Baseline, Delta, ExtentSink, Proven, ScanReport, scan, scan_ranges, search_range};
pub use skip::{FileStamp, LastScan, may_skip};
pub use source::{Readable, Source, Stretch};
pub use tree::{BLOCK_BYTES, Hash, LEAF_BYTES, MAX_DISK_BYTES, MAX_DISKS, MIN_DISK_BYTES, content_root};
pub use truncation::cut_end_outside;
