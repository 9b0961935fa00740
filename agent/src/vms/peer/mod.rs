//! Handles a paired site's requests about the failovers of a VM.

pub mod release;
pub mod split_brain;
