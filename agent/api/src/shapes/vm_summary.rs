//! Types for a table of all VMs that needs no further request for each row.

use serde::{Deserialize, Serialize};

use super::hops::VmHops;
use super::unusual_change::UnusualChangeStatus;
use super::vm::{VmState, VmStatus};

/// A [`VmStatus`] with the VM's size and protection. In JSON, all fields are in one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmSummary {
    /// The fields that `vm list` also shows.
    #[serde(flatten)]
    pub status: VmStatus,
    /// Whether the VM's data would survive a failure.
    pub protection: VmProtection,
    /// The total size of the VM's disks, as seen by the guest.
    pub bytes: u64,
    /// The host of this site that has the VM or receives its replica.
    pub host: Option<String>,
    /// Whether the VM is running at this site. Null if no host reports it, as for a replica.
    pub vm_state: Option<VmState>,
    /// The warning about an unusual change. Only the site that has measured the change knows of it.
    pub unusual_change: Option<UnusualChangeStatus>,
    /// Both hops of a VM that has a third site. Omitted for other VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hops: Option<VmHops>,
}

impl VmSummary {
    /// Creates a row whose other fields are empty.
    pub fn new(status: VmStatus, protection: VmProtection) -> Self {
        Self { status, protection, bytes: 0, host: None, vm_state: None, unusual_change: None, hops: None }
    }
}

/// How a VM's data is protected, as far as the responding site knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum VmProtection {
    /// The replica site has a recovery point, and replication continues.
    Protected,
    /// The replica site has a recovery point, but replication is paused, late or failing.
    Stale,
    /// The VM is failed over to this site, and a second host here has its current recovery points.
    Local,
    /// The VM will be protected once its initial replication or its reversal completes.
    Pending,
    /// No usable copy has the VM's current data.
    Unprotected,
    /// A planned failover or a cancellation is moving the VM between the sites.
    Moving,
    /// The other site runs the VM and knows its protection. This site has only the old copy.
    Elsewhere,
    /// The VM is temporary: the copy of a test failover, or the VM of a self-test.
    NotApplicable,
    /// The host or site that knows does not answer. Values from newer versions also map to this.
    #[serde(other)]
    Unknown,
}
