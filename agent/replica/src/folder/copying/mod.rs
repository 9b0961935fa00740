//! Copies a replica's files to another node. `copy` is the source side and `import` the destination side.

pub(super) mod check;
pub mod chunk_reuse;
pub mod copy;
pub mod import;

#[cfg(test)]
mod import_tests;
