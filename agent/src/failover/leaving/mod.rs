//! A planned failover at the site that the VM leaves.

pub(super) mod departing;
pub mod remote_state;
