//! Receives data into a replica: stages, verifies and applies each change set, and lists its recovery point.

pub mod agreed;
mod external_changes;
pub mod fill;
pub mod landing;
pub mod local;
pub(super) mod parts;
pub(super) mod rehash;
pub(super) mod rewrite;
mod session;
pub mod stage;

#[cfg(test)]
mod parts_tests;

#[cfg(test)]
mod agreed_tests;
#[cfg(test)]
mod direct_tests;
#[cfg(test)]
mod fill_tests;
#[cfg(test)]
mod hash_log_tests;
#[cfg(test)]
mod head_tests;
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
