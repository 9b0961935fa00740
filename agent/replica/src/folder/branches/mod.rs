//! The writable images in a replica's folder: *runs* of failovers and tests, and the *branches* that they leave.

pub mod branch;
pub(super) mod branch_disks;
pub mod closing;
pub mod instance;
pub(super) mod own_disks;
pub mod removal;

use std::collections::BTreeMap;

use landfall_proto::model::FailoverId;

use self::instance::InstanceState;
use super::pins::BranchPin;

/// The runs and branches of a store, with the pins on their points. Methods perform blocking I/O.
#[derive(Debug, Default)]
pub(super) struct Branches {
    /// Failovers and tests that have images here.
    pub(super) runs: BTreeMap<FailoverId, InstanceState>,
    /// The saved versions of the VM's disks in this folder, each with a pin if it is based on a point.
    pub(super) saved: BTreeMap<FailoverId, Option<BranchPin>>,
}
