//! A VM of which both sites have a version, or may have: notifying the other site, and carrying out the choice.

pub mod branches;
pub(crate) mod divergence;
pub(super) mod old_copies;
pub mod rights;
pub(crate) mod takeover;
