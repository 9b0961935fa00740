//! All that writes into a VM's own images.
//!
//! - `failback` gives them what the VM has written at the other site, by `writing`;
//! - `moving_in` does that for a VM that was failed over to its home;
//! - `restore` gives them an older state;
//! - `choice` and `new_images` decide which image each disk gets, for the plan and for the run;
//! - `volumes` has the other hosts bar the disks that they can reach.

pub(super) mod choice;
pub(super) mod failback;
pub(super) mod moving_in;
pub(super) mod new_images;
pub(super) mod restore;
pub(super) mod volumes;
pub(super) mod writing;
