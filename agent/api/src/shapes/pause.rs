//! `vm pause` with its options.

use serde::{Deserialize, Serialize};

use super::WaitSeconds;

/// `vm pause --for --wait`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct VmPause {
    /// After this time the replication resumes by itself. It never shortens a pause that the VM has already.
    pub for_seconds: Option<WaitSeconds>,
    /// Removes Landfall's bitmaps from the VM's images, so that the VM can be reverted to an internal snapshot. Its disks
    /// are compared afterwards.
    pub drop_bitmaps: bool,
    /// Wait until Landfall has stopped reading the VM. With `drop_bitmaps`, two minutes by default.
    pub wait_seconds: Option<WaitSeconds>,
}

impl VmPause {
    /// The usual wait: libvirt may take a minute to end a job.
    pub const WAIT_SECONDS: u64 = 120;

    /// How long the request waits, if it does.
    pub fn wait(&self) -> Option<WaitSeconds> {
        self.wait_seconds.or(WaitSeconds::try_from(Self::WAIT_SECONDS).ok().filter(|_| self.drop_bitmaps))
    }
}
