//! The request type of `vm pause`.

use serde::{Deserialize, Serialize};

use super::WaitSeconds;

/// The options of `vm pause`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VmPause {
    /// Resumes replication automatically after this time. Never shortens an existing pause.
    pub for_seconds: Option<WaitSeconds>,
    /// Removes Landfall's dirty bitmaps from the VM's images, so that the VM can be reverted to an internal snapshot. A
    /// resync follows.
    pub drop_bitmaps: bool,
    /// How long to wait for Landfall to stop reading the VM's disks. Defaults to two minutes with `drop_bitmaps`.
    pub wait_seconds: Option<WaitSeconds>,
}

impl VmPause {
    /// The default wait. libvirt can take a minute to stop a job.
    pub const WAIT_SECONDS: u64 = 120;

    /// Returns how long the request waits, or `None` if it returns immediately.
    pub fn wait(&self) -> Option<WaitSeconds> {
        self.wait_seconds.or(WaitSeconds::try_from(Self::WAIT_SECONDS).ok().filter(|_| self.drop_bitmaps))
    }
}
