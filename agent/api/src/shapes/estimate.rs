//! Estimates of the bandwidth and disk space needed to protect this site. All figures ignore compression.

use landfall_proto::id::{Fqdn, NodeName, VmId};
use serde::{Deserialize, Serialize};

use super::vm::RecoveryPoints;

/// The request for the estimate that `site protect --dry-run` prints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct EstimateRequest {
    /// The replica site. If omitted, the estimate assumes a single host that stores all replicas.
    pub to: Option<Fqdn>,
    /// The number of older recovery points to keep. Defaults to the value in the site's protection rule, or 12.
    pub recovery_points: Option<RecoveryPoints>,
    /// VMs to exclude, by name or UUID.
    pub except: Vec<String>,
    /// The bandwidth to the other site in kbit/s. Defaults to the site's bandwidth limit.
    pub line_kbit: Option<u32>,
}

/// The estimated bandwidth and disk space for protecting a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteEstimate {
    /// The VMs that are protected, or would be.
    pub vms: Vec<VmEstimate>,
    /// The total amount of data on the VMs' disks.
    pub data_bytes: u64,
    /// The total daily writes of the VMs whose write rate is known.
    pub daily_bytes: u64,
    /// The average bandwidth needed to replicate the daily writes, in kbit/s.
    pub needed_kbit: u64,
    /// The available bandwidth in kbit/s, from the request or the site's bandwidth limit.
    pub line_kbit: Option<u64>,
    /// The size of the initial replication: the data of all VMs that have no replica yet.
    pub first_copy_bytes: u64,
    /// The duration of the initial replication. Null if the bandwidth is unknown or used up by the daily writes.
    pub first_copy_seconds: Option<u64>,
    /// The other site's `keep_days`, or the default if that site does not report it.
    #[serde(default)]
    pub keep_days: u64,
    /// The space that the daily and weekly points of all VMs reach, per copy.
    #[serde(default)]
    pub kept_bytes: u64,
    /// The disk space estimates for this site's hosts, followed by those of the other site.
    pub hosts: Vec<HostEstimate>,
    /// Human-readable remarks on the estimate.
    pub notes: Vec<String>,
}

/// Returns the space for `keep_days` of a VM's points: one a day for a week, then one a week. No point is larger than
/// the VM's disks.
pub fn kept_bytes(keep_days: u64, daily_bytes: u64, disk_bytes: u64) -> u64 {
    let point = |days: u64| daily_bytes.saturating_mul(days).min(disk_bytes);
    let (daily, older) = (keep_days.min(7), keep_days.saturating_sub(7));
    point(1).saturating_mul(daily).saturating_add(point(7).saturating_mul(older / 7)).saturating_add(point(older % 7))
}

/// The estimate for one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmEstimate {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The amount of data on the VM's disks. A block volume counts at its full size.
    pub data_bytes: u64,
    /// The VM's daily writes, or null if unknown, for example because the VM is off.
    pub daily_bytes: Option<u64>,
    /// The period over which the writes were observed.
    pub observed_seconds: Option<u64>,
    /// Whether `daily_bytes` comes from actual replication. If not, it comes from QEMU and may be too high.
    pub is_measured: bool,
}

/// The disk space needed on one host, in addition to what Landfall already uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HostEstimate {
    /// Whether the host belongs to this site.
    pub is_here: bool,
    /// The host; null if the other site's hosts are not known.
    pub node: Option<NodeName>,
    /// The space for indexes and spools at this site, or for replicas and recovery points at the other site.
    pub needed_bytes: u64,
    /// The additional space for each day of rewind journal.
    pub rewind_day_bytes: u64,
    /// The additional space for a one-week outage: the failback log at this site, or writes and points at the other.
    pub outage_week_bytes: u64,
    /// The free space available to Landfall.
    pub free_bytes: Option<u64>,
}
