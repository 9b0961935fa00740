//! What protecting this site would take of the line and of each host. All figures are estimates, without compression.

use landfall_proto::id::{Fqdn, NodeName, VmId};
use serde::{Deserialize, Serialize};

use super::vm::RecoveryPoints;

/// What `site protect --dry-run` asks beside its plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct EstimateRequest {
    /// The other site. Without one, its room is that of a host which keeps all replicas.
    pub to: Option<Fqdn>,
    /// Older points to keep; by default as the rule has it, or 12.
    pub recovery_points: Option<RecoveryPoints>,
    /// VMs that do not count, by name or UUID.
    pub except: Vec<String>,
    /// The line to the other site, in kbit/s; by default the site's bandwidth limit.
    pub line_kbit: Option<u32>,
}

/// The answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteEstimate {
    /// The VMs that are protected, or would be.
    pub vms: Vec<VmEstimate>,
    /// Their data together.
    pub data_bytes: u64,
    /// What they write in a day, as far as that is known.
    pub daily_bytes: u64,
    /// The line that carries those writes on average.
    pub needed_kbit: u64,
    /// The line that was given, or the site's bandwidth limit.
    pub line_kbit: Option<u64>,
    /// The data of the VMs that have no replica yet.
    pub first_copy_bytes: u64,
    /// How long that takes beside the daily writes; null without a line, or if the line is too slow for those.
    pub first_copy_seconds: Option<u64>,
    /// The hosts of this site, then those of the other.
    pub hosts: Vec<HostEstimate>,
    /// What follows from that, a sentence each.
    pub notes: Vec<String>,
}

/// One VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmEstimate {
    /// Its identity.
    pub uuid: VmId,
    /// Its name: data only.
    pub name: String,
    /// The data on its disks. A volume counts as full.
    pub data_bytes: u64,
    /// What it writes in a day; null if nothing has counted that, as while it is off.
    pub daily_bytes: Option<u64>,
    /// For how long that was counted.
    pub observed_seconds: Option<u64>,
    /// Whether that is what its cycles have sent. Otherwise it is from QEMU's counters, and may be too high.
    pub is_measured: bool,
}

/// The room on one host, beside what Landfall has there already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HostEstimate {
    /// Whether it belongs to this site.
    pub is_here: bool,
    /// The host; null if the other site's hosts are not known.
    pub node: Option<NodeName>,
    /// Here for indexes and spools, there for replicas and their recovery points.
    pub needed_bytes: u64,
    /// More for each day of `rewind`.
    pub rewind_day_bytes: u64,
    /// More for an outage of a week: here for the log of a failback, there for the VMs' writes and points.
    pub outage_week_bytes: u64,
    /// What is free for Landfall.
    pub free_bytes: Option<u64>,
}
