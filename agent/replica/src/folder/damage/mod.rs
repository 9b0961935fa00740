//! Detects damage in a replica's files and repairs it from another copy.

pub mod overwritten;
pub mod proofs;
pub mod sweep;
pub(super) mod verify;

#[cfg(test)]
mod verify_tests;
