//! Reverses the direction of replication after a failover. `Reversals` runs both sides: `current_host` at the site
//! that now runs the VM, and `former_host` at the site that the VM left.

pub(super) mod current_host;
pub(super) mod former_host;
