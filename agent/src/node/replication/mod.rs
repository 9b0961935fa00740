//! What the sending end, the receiving end and failovers share about a VM's data.

pub mod assignment;
pub mod exports;
pub(crate) mod half_written;
pub(crate) mod replaced_images;
pub(crate) mod rewind;
pub mod zeroes;
