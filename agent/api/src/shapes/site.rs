//! Types for site-wide protection, status and readiness, and for per-guest details such as boot order, screenshots and
//! files. Estimates of bandwidth and disk space ignore compression.

use std::path::PathBuf;

use async_trait::async_trait;
use landfall_proto::Refusal;
use landfall_proto::id::{ClusterName, Fqdn, NodeName, VmId};
use landfall_proto::model::{Advice, Frequency};
use serde::{Deserialize, Serialize};

use super::display::{Headline, Tallies};
use super::doctor::Problem;
use super::event::{MonthQuery, MonthReport};
use super::failover::{
    BranchExport, BranchExported, BranchStatus, FailbackAllow, FailbackAllowed, LostHost, Restart, RestartedVm,
};
use super::failure::ErrorBody;
use super::next::Need;
use super::notice::{DeliveryReport, DeliveryStatus, HeartbeatDue, Silence};
use super::peer::{PeerLevel, PeerPurge, PeerPurged};
use super::point::{
    JournalQuery, JournalStatus, PointChoice, PointCreate, PointHolds, PointRemove, PointStatus, PointsRemoved,
    RestoreAs, RestoredAs, VmExports, VmRestore, VmUnbar, VmUnbarred,
};
use super::run::{
    ConnectionRequest, ConnectionStatus, NodeMemory, RunCancel, RunReport, RunRequest, RunSelector, RunStatus,
    RunSummary, SiteAdopt, SiteAdopted, SiteResolve, SiteResolved, SiteStart, SiteStarted,
};
use super::settings::{RetentionLoss, RetentionPreview, SettingDeclaration};
use super::storage::{
    StorageImport, StorageImported, StoragePurge, StorageRebuild, StorageRebuilt, StorageRemoved, StorageSpace,
    VmStorageMove, VmStorageMoved,
};
use super::table::site_operations;
use super::third_site::{ReplicaSites, VmExtend, VmExtended, VmHops};
use super::vm::{DiskSelection, RecoveryPoints, VmAcknowledged, VmDetail, VmPause, VmSelector, VmSummary};
use super::{Caller, Utc, point::RestoreStart, run::FailbackStart};

macro_rules! declare {
    ($($(#[doc = $doc:literal])* $method:ident $path:literal $(=> $command:literal)?
        $how:ident $name:ident($($kind:ident $argument:ident: $shape:ty),*) -> Result<$answer:ty, Refusal>;)*) => {
        /// The site-wide operations of an agent, which are part of [`Operations`](super::Operations).
        #[async_trait]
        pub trait SiteOperations: Send + Sync {
            $($(#[doc = $doc])* async fn $name(&self, $($argument: $shape),*) -> Result<$answer, Refusal>;)*
        }
    };
}

site_operations!(declare);

/// A site's protection and peers, as shown by `site status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteStatus {
    /// The protection rule that replicates every VM, or null if there is none.
    pub protection: Option<SiteRule>,
    /// This site's VMs that have no replica.
    pub unprotected: Vec<UnprotectedVm>,
    /// The other sites.
    pub peers: Vec<SitePeer>,
    /// The most urgent of the next steps.
    pub next: Option<SiteStep>,
    /// One verdict for each direction in which VMs replicate.
    #[serde(default)]
    pub readiness: Vec<Readiness>,
    /// The data at risk for VMs failed over to this site if one host fails. Null if there are no such VMs.
    #[serde(default)]
    pub host_loss: Option<Readiness>,
    /// What a user interface says first about this site and each peer, worst first.
    #[serde(default)]
    pub headlines: Vec<Headline>,
    /// The figures that a user interface shows beside the headlines.
    #[serde(default)]
    pub tallies: Tallies,
    /// The alerts that are held back. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silences: Vec<Silence>,
}

/// The protection rule that `site protect` sets, which replicates all current and future VMs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteRule {
    /// The replica site.
    pub to: Fqdn,
    /// The replication interval.
    pub frequency_seconds: Frequency,
    /// The number of older recovery points to keep.
    pub recovery_points: u8,
}

/// A VM without a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnprotectedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The total size of the VM's disks.
    pub bytes: u64,
    /// Whether the VM is exempt from the protection rule.
    pub is_exempt: bool,
    /// Why the VM cannot be replicated.
    pub fault: Option<ErrorBody>,
}

/// The state of replication and failover between this site and one peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SitePeer {
    /// The peer's display name.
    pub cluster: ClusterName,
    /// The peer's client access point (CAP).
    pub cap: Fqdn,
    /// When the peer became unreachable, or null if it is reachable.
    pub silent_since: Option<Utc>,
    /// The number of VMs replicated to the peer.
    pub sent: u32,
    /// The number of VMs replicated from the peer.
    pub received: u32,
    /// The number of VMs that have failed over to this site and have no replica at another site.
    pub failed_over: u32,
    /// The names of the peer's VMs that have no replica.
    pub unprotected: Vec<String>,
    /// The memory that the peer's VMs would need on each host of this site.
    pub memory: Vec<NodeMemory>,
    /// The names of the peer's VMs for which there would not be enough memory.
    pub without_memory: Vec<String>,
    /// The peer's use of its quota at this site. Omitted if it has no quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<super::peer::QuotaUse>,
    /// The names of the VMs that run at neither site since their failover was cancelled, in boot order.
    #[serde(default)]
    pub left_off: Vec<String>,
    /// The latest run that involved the peer.
    pub run: Option<RunStatus>,
    /// The latest drill that has a result.
    pub drill: Option<RunStatus>,
    /// When a scheduled drill was due, if none has run since.
    pub drill_overdue_since: Option<Utc>,
    /// The recommended next step.
    pub next: Option<SiteStep>,
}

/// The recommended next step for a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteStep {
    /// Whether an operator must act.
    pub need: Need,
    /// The `site` subcommand to run.
    pub action: SiteAction,
    /// Human-readable instructions, including the command.
    pub sentence: String,
    /// The command of `sentence`, if it can be run now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<Advice>,
}

/// A `site` subcommand. The variants are in order of decreasing urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SiteAction {
    /// `site failover`.
    Failover,
    /// `site start`.
    Start,
    /// `site failback`.
    Failback,
    /// `site status`, because a run is in progress.
    Status,
    /// `site protect`.
    Protect,
    /// `site drill`.
    Drill,
    /// A subcommand introduced by a newer version.
    #[serde(other)]
    Other,
}

/// The request of `site protect`. Omitted options keep their values from the existing rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SiteProtect {
    /// The replica site. May be omitted if there is only one peer.
    pub to: Option<Fqdn>,
    /// The replication interval. Defaults to 300.
    pub frequency_seconds: Option<Frequency>,
    /// The number of older recovery points to keep. Defaults to 12.
    pub recovery_points: Option<RecoveryPoints>,
    /// VMs to exempt from the rule, by name or UUID.
    pub except: Vec<String>,
    /// Reports what would be done, without changing anything.
    pub dry_run: bool,
}

/// The response to `site protect`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteProtected {
    /// The resulting protection rule.
    pub protection: SiteRule,
    /// The VMs for which replication was, or would be, enabled.
    pub enabled: Vec<UnprotectedVm>,
    /// The number of VMs that were already replicated.
    pub replicated: u32,
    /// The VMs that stay without a replica.
    pub unprotected: Vec<UnprotectedVm>,
    /// Warnings about anything else that full protection requires.
    pub warnings: Vec<String>,
    /// The third site of the protection rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub third_site: Option<Fqdn>,
    /// The names of the VMs whose third site was, or would be, set or removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extended: Vec<String>,
    /// The VMs whose third site could not be changed, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_extended: Vec<UnprotectedVm>,
    /// The VMs that keep their present replica site because they could not be moved, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_moved: Vec<UnprotectedVm>,
}

/// The request of `vm set --order --port`. Omitted fields are left unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct BootSet {
    /// The boot order, from 1 (first) to 9 (last).
    pub order: Option<u8>,
    /// The TCP port that indicates that the guest is ready, or 0 to remove the check.
    pub port: Option<u16>,
}

/// A VM's boot options for site-wide failovers and drills.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmBoot {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The VM's boot order.
    pub order: u8,
    /// The TCP port that indicates that the guest is ready.
    pub port: Option<u16>,
}

/// Whether the guest of a test failover has booted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestStatus {
    /// Whether the VM has a channel for a guest agent.
    pub has_agent: bool,
    /// The evidence that the guest booted, if any.
    pub proof: Option<String>,
    /// Instructions for opening the VM's console.
    pub console: Option<String>,
}

/// A screenshot of a VM's console.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Screenshot {
    /// The run during which the screenshot was taken.
    pub run: u64,
    /// When the VM started in that run.
    pub started_at: Utc,
    /// A PNG file, in base64.
    pub png: String,
}

/// A VM's replication statistics for a ten-minute period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HistorySample {
    /// The start of the period.
    pub at: Utc,
    /// The highest replication lag observed in the period.
    pub lag_seconds: u64,
    /// The amount of disk content transferred in the period.
    pub bytes: u64,
}

/// The request of `point files`, which lists or extracts a guest's files from a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PointFiles {
    /// The path in the guest.
    pub path: String,
    /// The point; by default the newest.
    #[serde(default)]
    pub point: Option<u64>,
    /// The file system that contains `path`, such as `/dev/sdb1`. Defaults to the guest's root.
    #[serde(default)]
    pub file_system: Option<String>,
    /// The directory on the replica host into which to extract `path`. If omitted, `path` is listed instead.
    #[serde(default)]
    pub dir: Option<PathBuf>,
}

/// The response to `point files`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestFiles {
    /// The recovery point that was read.
    pub point: u64,
    /// The host that read the point.
    pub node: NodeName,
    /// The listing in the format of `ls -l`, or notes about the extracted file.
    pub lines: Vec<String>,
    /// The number of lines omitted from the listing.
    pub left_out: u64,
    /// The path of the extracted file on `node`. A directory is extracted as a tar archive.
    pub file: Option<PathBuf>,
    /// The size of the extracted file.
    pub bytes: Option<u64>,
}

/// Whether site `to` could run the VMs of site `from`. Only `to` knows its memory, disk space and host capabilities.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Readiness {
    /// The site that runs the VMs.
    pub from: Fqdn,
    /// The site that stores the replicas.
    pub to: Fqdn,
    /// The machine-readable verdict.
    pub verdict: Verdict,
    /// The human-readable verdict.
    pub sentence: String,
    /// Why the site is not ready, worst first. A critical finding means `not_ready`, and a warning `unproven`.
    pub reasons: Vec<Problem>,
}

/// How ready a site is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Nothing is missing, and every VM has booted in a drill.
    Ready,
    /// No problem is known, but no drill has confirmed readiness.
    Unproven,
    /// A VM would be missing, out of date or broken. Unknown verdicts from newer versions also map to this.
    #[serde(other)]
    NotReady,
}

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
