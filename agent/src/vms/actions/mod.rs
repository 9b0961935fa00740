//! Operator commands for a single VM. Each checks its preconditions, builds a plan and commits the change.

pub(crate) mod branches;
pub(crate) mod destination;
pub(crate) mod exports;
pub(crate) mod failover;
pub mod host_change;
pub(crate) mod initial_placement;
pub(crate) mod lost_instances;
pub(crate) mod network;
pub(crate) mod old_copy;
pub(crate) mod points;
pub(crate) mod port_check;
pub(crate) mod power;
pub(crate) mod relationships;
pub(crate) mod replication_control;
pub(crate) mod restore_as;
pub mod rewind_points;
pub(crate) mod seeds;
pub(crate) mod selftest;
pub(crate) mod storage_checks;
pub(crate) mod storage_move;
pub(crate) mod unbar;
pub(crate) mod verification;
