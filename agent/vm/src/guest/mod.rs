//! A synthetic guest workload that verifies whether its disks were read at a single point in time.
//!
//! The guest writes numbered, checksummed 4 KiB records to its `n` disks in turn. Record `k` goes to disk `(k - 1) mod
//! n`, slot `((k - 1) / n) mod slots`. One process writes sequentially, so at any time the slots hold exactly the
//! newest records up to some `k`. [`check`] can therefore detect a mixture of different times, even after the ring
//! wraps.
//!
//! The workload does not model a file system, and ignores the bytes outside its regions.

mod command;
mod record;
mod ring;

pub use command::command;
pub use record::RECORD;
pub use ring::{Guest, ReadAt, Region, check};
