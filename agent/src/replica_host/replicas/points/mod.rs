//! Operations on the recovery points of this node's replicas: listing, comparing, exporting, forking and rewinding.

pub mod difference;
pub(crate) mod disk_identity;
pub(super) mod forks;
pub(super) mod history;
pub(super) mod replay;
pub(super) mod restore_targets;
pub(super) mod trails;
