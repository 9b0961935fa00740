//! Knowing what a VM has written since an earlier instant.

pub(super) mod change_over;
pub(super) mod checkpoints;
pub(super) mod covered;
pub(super) mod endings;
pub(super) mod first_start;
pub(super) mod last_writes;
pub(super) mod marks;
pub(super) mod memory;
pub(super) mod untouched;
