//! The writable images in a replica's folder: *runs* of failovers and tests, and the *branches* that they leave.

pub mod branch;
pub(super) mod branch_disks;
pub mod closing;
pub(super) mod own_disks;
pub mod removal;
pub mod run;

use std::collections::BTreeMap;

use landfall_proto::model::PromotionId;

use self::run::RunState;
use super::pins::BranchPin;

/// The runs and branches of a store, with the pins on their points. Methods perform blocking I/O.
#[derive(Debug, Default)]
pub(super) struct Branches {
    /// Failovers and tests that have images here.
    pub(super) runs: BTreeMap<PromotionId, RunState>,
    /// The saved versions of the VM's disks in this folder, each with a pin if it is based on a point.
    pub(super) saved: BTreeMap<PromotionId, Option<BranchPin>>,
}
