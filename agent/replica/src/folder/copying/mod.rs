//! Copies a replica's files to another node. `copy` is the source side and `import` the destination side.

pub mod alike;
pub(super) mod check;
pub mod copy;
pub mod import;

#[cfg(test)]
mod import_tests;
