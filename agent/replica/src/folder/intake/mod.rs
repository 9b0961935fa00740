//! The state of the data that a replica is receiving.

mod index_realignment;
mod renamed_disks;
