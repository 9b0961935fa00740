//! The site as a whole: which VMs are protected, whether it could take over, and what it knows of single guests.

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
use super::disks::DiskSelection;
use super::estimate::{EstimateRequest, SiteEstimate};
use super::failure::ErrorBody;
use super::next::Need;
use super::operations::not_supported;
use super::pause::VmPause;
use super::point::{PointRemove, PointStatus, PointsRemoved};
use super::readiness::SiteOverview;
use super::recovery::{FailbackStart, RestoreStart, RunDetail};
use super::restart::{LostHost, Restart, RestartedVm};
use super::rewind::{PointChoice, PointCreate, PointHolds, TrailQuery, TrailStatus, VmRestore, VmUnbar, VmUnbarred};
use super::run::{NodeMemory, RunCancel, RunReport, RunRequest, RunSelector, RunStart, RunStatus};
use super::seed::VmExports;
use super::table::site_operations;
use super::vm::{RecoveryPoints, VmDetail, VmSelector};
use super::{Caller, Utc};

macro_rules! declare {
    ($this:ident; $($(#[doc = $doc:literal])* $method:ident $path:literal $(=> $command:literal)?
        $how:ident $name:ident($($kind:ident $argument:ident: $shape:ty),*) -> Result<$answer:ty, Refusal> $default:tt)*) => {
        /// What an agent can do for a whole site. [`Operations::site`](super::Operations::site) leads here.
        #[async_trait]
        #[allow(unused_variables, reason = "a default does not read its arguments")]
        pub trait SiteOperations: Send + Sync {
            $($(#[doc = $doc])* async fn $name(&$this, $($argument: $shape),*) -> Result<$answer, Refusal> $default)*

            /// [`Self::site_overview`] without the verdicts.
            async fn site_status(&self) -> Result<SiteStatus, Refusal>;
            /// [`Self::run_detail`] without the downtime.
            async fn run_status(&self, run: RunSelector) -> Result<RunStatus, Refusal>;
            /// [`Self::run_start`] without its further options.
            async fn run_begin(&self, request: RunRequest, caller: Caller) -> Result<RunStatus, Refusal>;
        }
    };
}

site_operations!(declare);

/// `site status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteStatus {
    /// The rule that every VM is replicated; null if there is none.
    pub protection: Option<SiteRule>,
    /// This site's VMs that have no replica.
    pub unprotected: Vec<UnprotectedVm>,
    /// The other sites.
    pub peers: Vec<SitePeer>,
    /// The most urgent of the next steps.
    pub next: Option<SiteStep>,
}

/// How `site protect` replicates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteRule {
    /// The other site.
    pub to: Fqdn,
    /// The change set interval.
    pub frequency_seconds: Frequency,
    /// Older points to keep.
    pub recovery_points: u8,
}

/// A VM without a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnprotectedVm {
    /// Its identity.
    pub uuid: VmId,
    /// Its name: data only.
    pub name: String,
    /// The size of its disks.
    pub bytes: u64,
    /// Whether the rule leaves it alone.
    pub is_exempt: bool,
    /// Why it cannot be replicated.
    pub fault: Option<ErrorBody>,
}

/// This site and another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SitePeer {
    /// Its name.
    pub cluster: ClusterName,
    /// Its CAP.
    pub cap: Fqdn,
    /// Since when it gives no sign of life.
    pub silent_since: Option<Utc>,
    /// How many VMs replicate to it.
    pub sent: u32,
    /// How many VMs it replicates to this site.
    pub received: u32,
    /// How many VMs are failed over to this site, and have no replica.
    pub failed_over: u32,
    /// The names of its VMs that have no replica.
    pub unprotected: Vec<String>,
    /// What its VMs would take of the nodes here.
    pub memory: Vec<NodeMemory>,
    /// The names of those that would not fit.
    pub without_memory: Vec<String>,
    /// The latest run with it.
    pub run: Option<RunStatus>,
    /// The latest drill that has its result.
    pub drill: Option<RunStatus>,
    /// When a drill should have begun, if none has run since.
    pub drill_overdue_since: Option<Utc>,
    /// What comes next.
    pub next: Option<SiteStep>,
}

/// What comes next for a whole site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteStep {
    /// Who has to act.
    pub need: Need,
    /// The verb of `site`.
    pub action: SiteAction,
    /// The step for people, with its command.
    pub sentence: String,
}

/// A verb of `site`, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SiteAction {
    /// `site failover`.
    Failover,
    /// `site failback`.
    Failback,
    /// `site status`: a run is under way.
    Status,
    /// `site protect`.
    Protect,
    /// `site drill`.
    Drill,
    /// A verb of a newer version.
    #[serde(other)]
    Other,
}

/// `site protect`. What is not given stays as the rule has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SiteProtect {
    /// The other site; by default the only peer.
    pub to: Option<Fqdn>,
    /// The change set interval; by default 300.
    pub frequency_seconds: Option<Frequency>,
    /// Older points to keep; by default 12.
    pub recovery_points: Option<RecoveryPoints>,
    /// VMs that the rule leaves alone, by name or UUID.
    pub except: Vec<String>,
    /// Only says what would be done.
    pub dry_run: bool,
}

/// The answer of `site protect`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteProtected {
    /// The rule.
    pub protection: SiteRule,
    /// The VMs whose replication has begun, or would.
    pub enabled: Vec<UnprotectedVm>,
    /// How many were replicated before.
    pub replicated: u32,
    /// The VMs that stay without a replica.
    pub unprotected: Vec<UnprotectedVm>,
    /// What else is missing.
    pub warnings: Vec<String>,
}

/// `vm set --order --port`. What is not given stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct BootSet {
    /// 1 starts first, 9 last.
    pub order: Option<u8>,
    /// The TCP port that shows that it is ready; 0 removes it.
    pub port: Option<u16>,
}

/// A VM in the plan of its site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmBoot {
    /// Its identity.
    pub uuid: VmId,
    /// Its name: data only.
    pub name: String,
    /// Its boot order.
    pub order: u8,
    /// Its port.
    pub port: Option<u16>,
}

/// Whether the guest of a test failover has booted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestStatus {
    /// Whether the VM has a channel for a guest agent.
    pub has_agent: bool,
    /// What has answered.
    pub proof: Option<String>,
    /// How to reach its console.
    pub console: Option<String>,
}

/// A picture of a VM's screen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Screenshot {
    /// The run in which it was taken.
    pub run: u64,
    /// When the VM started in it.
    pub started_at: Utc,
    /// A PNG file, in base64.
    pub png: String,
}

/// Ten minutes of a VM's replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HistorySample {
    /// When they began.
    pub at: Utc,
    /// The greatest age of the newest point that was seen in them.
    pub lag_seconds: u64,
    /// The content that was transferred in them.
    pub bytes: u64,
}

/// `point files`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PointFiles {
    /// The path in the guest.
    pub path: String,
    /// The point; by default the newest.
    #[serde(default)]
    pub point: Option<u64>,
    /// The file system that `path` begins at, such as `/dev/sdb1`; by default the guest's root.
    #[serde(default)]
    pub file_system: Option<String>,
    /// The folder of the holder to copy it into; without one it is listed.
    #[serde(default)]
    pub dir: Option<PathBuf>,
}

/// The answer of `point files`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestFiles {
    /// The point.
    pub point: u64,
    /// The node that has read it.
    pub node: NodeName,
    /// The listing, as `ls -l` writes it; for a copy, what to know of it.
    pub lines: Vec<String>,
    /// How many more lines there are.
    pub left_out: u64,
    /// The copy on that node; a folder becomes a tar archive.
    pub file: Option<PathBuf>,
    /// Its size.
    pub bytes: Option<u64>,
}
