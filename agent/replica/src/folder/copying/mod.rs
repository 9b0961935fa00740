//! Copies a replica's files to another node. `copy` is the source side and `import` the destination side.
//! `relocation` uses both to move a replica within a host.

pub mod alike;
mod branch_files;
pub(super) mod check;
pub mod copy;
pub mod import;
pub mod relocation;

#[cfg(test)]
mod import_tests;
