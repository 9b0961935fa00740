//! Receives data into a replica: stages, verifies and applies each change set, and lists its recovery point.

pub mod commit;
pub mod copy_sync;
mod index_realignment;
pub mod initial;
pub mod local_import;
pub(super) mod parts;
pub(super) mod rehash;
pub(super) mod renamed_disks;
pub(super) mod rewrite;
pub mod stage;

#[cfg(test)]
mod parts_tests;

#[cfg(test)]
mod copy_sync_tests;
#[cfg(test)]
mod head_tests;
#[cfg(test)]
mod initial_tests;
#[cfg(test)]
mod rehash_tests;
#[cfg(test)]
mod renamed_disks_tests;
#[cfg(test)]
mod rewrite_tests;
#[cfg(test)]
mod section_tests;
#[cfg(test)]
mod session_tests;
#[cfg(test)]
mod thin_tests;
