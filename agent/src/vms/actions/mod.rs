//! Operator commands for a single VM. Each checks its preconditions, builds a plan and commits the change.

pub(crate) mod adjusting;
pub(crate) mod branches;
pub(crate) mod cancelling;
pub(crate) mod discarding;
pub(crate) mod exports;
pub(crate) mod failover;
pub(crate) mod lost_runs;
pub(crate) mod network;
pub(crate) mod old_copy;
pub(crate) mod pausing;
pub(crate) mod placing;
pub(crate) mod planned;
pub(crate) mod points;
pub(crate) mod power;
pub(crate) mod proofs;
pub(crate) mod reaching;
pub(crate) mod relationships;
pub(crate) mod resolving;
pub mod restarting;
pub mod rewinding;
pub(crate) mod rights;
pub(crate) mod seeds;
pub(crate) mod storage_checks;
pub(crate) mod unbarring;
