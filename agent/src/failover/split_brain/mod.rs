//! Handles split brain, in which two sites have, or may have, diverged versions of a VM.
//!
//! - `divergence` notifies the other site and applies the operator's resolution;
//! - `old_copies` notifies former sites that still have an old copy of the VM;
//! - `rights` determines which site may run a VM after `cluster recover`.

pub(crate) mod divergence;
pub(super) mod old_copies;
pub mod rights;
