//! Reverses the direction of replication after a failover. `Failover` runs both sides: `new_primary` at the site that
//! now runs the VM, and `new_replica` at the site that the VM left.

pub(super) mod current_host;
pub(super) mod former_host;
