//! Copying a replica's files to another node.

pub mod alike;
pub(super) mod check;
pub mod copy;
pub mod import;

#[cfg(test)]
mod import_tests;
