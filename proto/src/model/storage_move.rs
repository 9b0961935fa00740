//! Moves of a replica to another storage location.

use serde::{Deserialize, Serialize};

use super::{Command, SiteChange};
use crate::id::{MemberId, StorageName, VmId};

/// A step of moving a replica to another storage location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageStep {
    /// Asks every host with a copy to move it to this location.
    Request(StorageName),
    /// This host's files are in this location.
    Arrived(MemberId, StorageName),
    /// A host has given up moving its files.
    Failed {
        /// The host that reports.
        host: MemberId,
        /// The location that it was moving them to.
        location: StorageName,
        /// Why it gave up.
        reason: String,
    },
}

impl StorageStep {
    /// Returns the command that commits this step for `vm`.
    pub fn command(self, vm: VmId) -> Command {
        Command::Site(Box::new(SiteChange::Storage(vm, self)))
    }
}
