//! Types for site-wide protection and status, and for per-guest details such as boot order, screenshots and files.

use std::path::PathBuf;

use async_trait::async_trait;
use landfall_proto::Refusal;
use landfall_proto::id::{ClusterName, Fqdn, NodeName, VmId};
use landfall_proto::model::Frequency;
use serde::{Deserialize, Serialize};

use super::adoption::{SiteAdopt, SiteAdopted};
use super::branch::{BranchExport, BranchExported, BranchStatus};
use super::connection::{ConnectionRequest, ConnectionStatus};
use super::consent::{FailbackAllow, FailbackAllowed};
use super::delivery::{DeliveryReport, DeliveryStatus, HeartbeatDue};
use super::disks::DiskSelection;
use super::estimate::{EstimateRequest, SiteEstimate};
use super::failure::ErrorBody;
use super::hops::VmHops;
use super::next::Need;
use super::pause::VmPause;
use super::peer::PeerLevel;
use super::point::{PointRemove, PointStatus, PointsRemoved};
use super::readiness::Readiness;
use super::rebuild::{StorageRebuild, StorageRebuilt};
use super::recovery::{FailbackStart, RestoreStart};
use super::resolution::{SiteResolve, SiteResolved};
use super::restart::{LostHost, Restart, RestartedVm};
use super::retention::{RetentionLoss, RetentionPreview};
use super::rewind::{PointChoice, PointCreate, PointHolds, TrailQuery, TrailStatus, VmRestore, VmUnbar, VmUnbarred};
use super::run::RunRequest;
use super::run::{NodeMemory, RunCancel, RunReport, RunSelector, RunStatus, RunSummary};
use super::seed::VmExports;
use super::settings::SettingDeclaration;
use super::storage::StorageRemoved;
use super::storage::{StoragePurge, StorageSpace};
use super::storage_import::{StorageImport, StorageImported};
use super::storage_move::{VmStorageMove, VmStorageMoved};
use super::table::site_operations;
use super::third_site::{ReplicaSites, VmExtend, VmExtended};
use super::unusual_change::VmAcknowledged;
use super::vm::{RecoveryPoints, VmDetail, VmSelector};
use super::vm_summary::VmSummary;
use super::{Caller, Utc};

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
}

/// A `site` subcommand. The variants are in order of decreasing urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SiteAction {
    /// `site failover`.
    Failover,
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
