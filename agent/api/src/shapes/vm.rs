//! Types for the `vm` commands: VMs and their replication.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use landfall_proto::id::{DiskTarget, Epoch, Fqdn, NodeName, SenderEpoch, StorageName, TrustGroup, VmId};
use landfall_proto::message::control::{Compared, Consistency, Point, Statistics};
use landfall_proto::message::reading::{GuestFreeze, ReadingFigures};
use landfall_proto::model::Advice;
use landfall_proto::model::{Adapter, Bandwidth, Frequency};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::doctor::{Level, Problem};

use super::display::VmCondition;
use super::third_site::VmHops;
use crate::codes;
use crate::shapes::failure::ErrorBody;
use crate::shapes::next::{NextStep, Phase};
use crate::shapes::storage::{NodePath, SilentNode};
use crate::shapes::{Utc, WaitSeconds};

pub use landfall_proto::message::reading::{CopyProgress, DiskReading};
pub use landfall_vm::service::{VmRole, VmState};

/// A VM's UUID and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NamedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
}

/// The state of a VM's replication (Hyper-V's ReplicationState).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ReplicationState {
    /// Not replicated.
    Disabled,
    /// Replication is enabled, but the initial replication has not started.
    ReadyForInitialReplication,
    /// The initial replication is in progress.
    InitialReplication,
    /// Changes are being replicated normally.
    Replicating,
    /// The replica is moving to another host while replication continues.
    Moving,
    /// All hosts with the acknowledged points were lost, and a new replica host is being filled.
    Seeding,
    /// A resync is comparing the VM's disks with the replica.
    Resynchronizing,
    /// A resync is required and is waiting for its time window.
    WaitingToResynchronize,
    /// Paused by an operator.
    Suspended,
    /// Stopped because the authorization or the peer was removed.
    Stopped,
    /// Replication is failing and being retried. The health reasons have the details.
    Error,
    /// At the primary: a planned failover has started, and the VM is blocked from starting.
    PreparedForFailover,
    /// At the replica: the VM runs here, and the failover can still be cancelled.
    FailedOverWaitingCompletion,
    /// At the replica: the VM runs here, and the failover is final.
    FailedOver,
}

/// The health of a VM or peer (Hyper-V's ReplicationHealth).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// Not replicated.
    NotApplicable,
    /// There are no problems.
    Normal,
    /// An operator should check this soon.
    Warning,
    /// An operator should check this now.
    Critical,
}

/// One reason why a VM's health is not normal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HealthDetail {
    /// A stable identifier for the reason.
    pub code: String,
    /// The severity of this reason on its own.
    pub severity: Health,
    /// A description of the problem.
    pub message: String,
    /// The command to try first. Run it at this site unless `message` names the other site.
    pub command: String,
    /// How to fix the problem, or null if `command` is enough to fix or diagnose it.
    #[serde(default)]
    pub remedy: Option<String>,
    /// The command of `remedy` that fixes the problem, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<Advice>,
}

impl From<Level> for Health {
    fn from(level: Level) -> Self {
        match level {
            Level::Ok => Self::NotApplicable,
            Level::Warning => Self::Warning,
            Level::Critical => Self::Critical,
        }
    }
}

impl HealthDetail {
    /// Writes the problems of a VM in this shape.
    pub(super) fn serialize<S: Serializer>(problems: &[Problem], out: S) -> Result<S::Ok, S::Error> {
        out.collect_seq(problems.iter().cloned().map(|problem| {
            let remedy = problem.known_remedy().map(str::to_owned);
            let Problem { code, level, message, command, action, .. } = problem;
            Self { code, severity: level.into(), message, command, remedy, action }
        }))
    }

    /// Reads the problems of a VM in this shape.
    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Problem>, D::Error> {
        let problem = |Self { code, severity, message, command, remedy, action }| {
            let level = [Level::Critical, Level::Warning].into_iter().find(|level| severity == (*level).into());
            let problem = Problem::new(level.unwrap_or(Level::Ok), code, "", message, remedy.unwrap_or_default());
            Problem { command, action, ..problem }
        };
        Ok(Vec::<Self>::deserialize(input)?.into_iter().map(problem).collect())
    }
}

/// A row of `vm list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmStatus {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The CAP of the site that the VM belongs to. Present only in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Fqdn>,
    /// The name of that site, as in `Acme/db`. Present only in lists that have the VMs of several sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_name: Option<String>,
    /// The VM's role at this site.
    pub role: VmRole,
    /// The state of the VM's replication.
    pub state: ReplicationState,
    /// The health of the VM's replication.
    pub health: Health,
    /// Human-readable reasons why `health` is not normal.
    pub health_reasons: Vec<String>,
    /// The structured form of `health_reasons`, in the same order.
    #[serde(with = "HealthDetail")]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<HealthDetail>"))]
    pub health_details: Vec<Problem>,
    /// The CAP or FQDN of the other site: the replica site for a primary, and the primary site for a replica.
    pub connection_point: Option<Fqdn>,
    /// The host that runs or sends the VM.
    pub primary_host: Option<String>,
    /// The CAP of the cluster that keeps the replica.
    pub replica_cluster: Option<Fqdn>,
    /// The node that receives the replica.
    pub replica_host: Option<String>,
    /// The hosts that have all acknowledged data.
    pub in_sync: Vec<NodeName>,
    /// The epoch at which the replica host was assigned.
    pub epoch: Option<Epoch>,
    /// The consistency of the newest recovery point.
    pub consistency: Option<Consistency>,
    /// When the newest acknowledged recovery point was taken, by the sender's clock.
    pub last_point_at: Option<Utc>,
    /// The age of the newest acknowledged recovery point.
    pub lag_seconds: Option<u64>,
    /// How many seconds of writes would be lost if the VM were recovered now from a reachable point.
    pub recoverable_rpo_seconds: Option<u64>,
    /// Whether the newest usable point is dated in the future, so that a clock is wrong. Its age is then null.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub age_unknown: bool,
    /// At the primary: the disk content sent since replication was enabled, before compression and excluding zeroes. At
    /// the replica: the content received since the host's agent started.
    pub sent_bytes: u64,
    /// The protocol traffic in both directions, including content, hashes and requests. QUIC adds about 3 %.
    pub wire_bytes: u64,
    /// The time between change sets.
    #[serde(default)]
    pub interval_seconds: Option<u32>,
    /// At the primary: the progress of the current bulk transfer, such as the initial replication.
    #[serde(default)]
    pub copy: Option<CopyProgress>,
    /// At the primary: the sender's counters.
    #[serde(default)]
    pub totals: Option<SenderTotals>,
    /// At the replica: when the last test failover started.
    #[serde(default)]
    pub last_tested_at: Option<Utc>,
    /// At the replica: when a recovery point was last read back and verified.
    #[serde(default)]
    pub last_verified_at: Option<Utc>,
    /// At the replica, while the primary site is unreachable: the data loss if that site has failed.
    #[serde(default)]
    pub loss_if_died: Option<super::failover::LossIfDied>,
    /// At the replica: the time since which all data in its copies has been written or read back.
    #[serde(default)]
    pub read_back_at: Option<Utc>,
    /// The VM's boot order in a site-wide run, from 1 (first) to 9 (last).
    #[serde(default)]
    pub order: Option<u8>,
    /// The TCP port that indicates that the guest is ready.
    #[serde(default)]
    pub port: Option<u16>,
    /// When the VM last booted in a drill.
    #[serde(default)]
    pub proven_at: Option<Utc>,
    /// The VM's phase.
    #[serde(default)]
    pub phase: Option<Phase>,
    /// The VM's next step, or null if no action is possible now.
    #[serde(default)]
    pub next: Option<NextStep>,
}

impl VmStatus {
    /// Returns true if the VM has a problem with this `code`.
    pub fn has_problem(&self, code: &str) -> bool {
        self.health_details.iter().any(|problem| problem.code == code)
    }

    /// Returns true if a failover has a recovery point to start from.
    pub fn has_usable_point(&self) -> bool {
        self.recoverable_rpo_seconds.is_some() || self.age_unknown
    }

    /// Returns the seconds of writes that would be lost if the VM's site failed now, or `u64::MAX` if no recovery point
    /// of a known age is reachable. Returns `None` if the VM is not replicated or is in a failover.
    pub fn rpo(&self) -> Option<u64> {
        use ReplicationState::{Disabled, FailedOver, FailedOverWaitingCompletion, PreparedForFailover};
        let has_data_at_risk =
            !matches!(self.state, Disabled | PreparedForFailover | FailedOverWaitingCompletion | FailedOver)
                && !matches!(self.phase, Some(Phase::Branched | Phase::Left));
        has_data_at_risk.then(|| self.recoverable_rpo_seconds.unwrap_or(u64::MAX))
    }
}

/// The request of `vm start`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VmStart {
    /// Starts the VM even if another host or site may be running it.
    pub force: bool,
}

/// A VM's power state after `vm start` or `vm stop`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmPower {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name.
    pub name: String,
    /// The VM's host.
    pub node: NodeName,
    /// Whether the VM is running.
    pub vm_state: VmState,
}

/// The response to `vm show`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmDetail {
    /// The fields that `vm list` also shows.
    #[serde(flatten)]
    pub status: VmStatus,
    /// Whether the VM is running, if known.
    pub vm_state: Option<VmState>,
    /// The replication interval.
    pub frequency_seconds: Option<Frequency>,
    /// The interval actually used, if the configuration file overrides it for testing.
    pub testing_interval_ms: Option<u64>,
    /// How many older points are retained besides the newest.
    pub recovery_points: Option<u8>,
    /// Where the replica is stored.
    pub storage: Option<StorageName>,
    /// The trust group the replica was created under.
    pub trust_group: Option<TrustGroup>,
    /// The sender's epoch, in the primary's cluster.
    pub sender_epoch: Option<SenderEpoch>,
    /// The VM's disks.
    pub disks: Vec<DiskStatus>,
    /// The VM's network adapters.
    pub adapters: Vec<Adapter>,
    /// The sender's current activity, such as `sending`.
    pub activity: Option<String>,
    /// How the VM was frozen for the last recovery point.
    pub freeze: Option<String>,
    /// How long the VM was frozen for the last recovery point, in microseconds.
    pub frozen_micros: Option<u64>,
    /// How the last changes were detected.
    pub source: Option<String>,
    /// The number of missed replication cycles.
    pub missed_cycles: Option<u64>,
    /// The current error, if any.
    pub fault: Option<ErrorBody>,
    /// The host to which the replica is moving.
    pub moving_to: Option<NodeName>,
    /// The number of hosts that should have a copy of the replica. `in_sync` lists those that do.
    pub copies_wanted: Option<usize>,
    /// The host that is copying the replica in order to join the in-sync set.
    pub copying_to: Option<NodeName>,
    /// The newest point that was sent or is being sent.
    pub sent_point: Option<PointMark>,
    /// The newest acknowledged point, which is on disk on every host of the in-sync set.
    pub durable_point: Option<PointMark>,
    /// The newest point that was checked against its root hash and acknowledged by a confirmed replica host.
    pub verified_point: Option<PointMark>,
    /// Bytes of the change set that is captured and not acknowledged yet.
    pub pending_bytes: Option<u64>,
    /// How far the other site's clock is ahead, in milliseconds, if the sender has measured it.
    pub clock_skew_ms: Option<i64>,
    /// How the sender reaches the replica host: `listed`, `outside`, `heard` or `tcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<landfall_proto::calls::routes::Route>,
    /// The sender's statistics for the current monitoring window.
    pub statistics: Option<ReplicationStatistics>,
    /// At the replica: when the last test failover started.
    pub tested_at: Option<Utc>,
    /// When replication was paused at this site.
    pub paused_since: Option<Utc>,
    /// When the initial replication starts, if it is scheduled.
    pub starts_at: Option<Utc>,
    /// The VM's own bandwidth limit in Mbit/s, if any.
    pub bandwidth_limit: Option<Bandwidth>,
    /// The effective bandwidth limit in kbit/s, from the VM's limit and its host's share of the site's limit.
    pub limited_to_kbit: Option<u64>,
    /// The disks that are excluded from replication, as recorded at the primary site.
    pub excluded_disks: Vec<DiskTarget>,
    /// The current sender's last resync and its cause.
    pub compared: Option<Comparison>,
    /// At the primary: statistics on disk reads and guest freezes.
    #[serde(default)]
    pub reading: Option<Reading>,
    /// Hosts that claim to run the VM although another host has not released it.
    pub rivals: Vec<NodeName>,
    /// Why each other host was not chosen when the replica was last placed, if still known.
    pub passed_over: Vec<PassedOver>,
    /// The replica's directory on the responding host, or null if that host has none.
    #[serde(default)]
    pub replica_folder: Option<PathBuf>,
    /// The VM's images on the responding host that are unused because the VM has since run elsewhere.
    #[serde(default)]
    pub stale_disks: Vec<PathBuf>,
    /// The replica's directory on each host that has a copy.
    #[serde(default)]
    pub replica_folders: Vec<NodePath>,
    /// The VM's images on any host that are unused because the VM has since run elsewhere.
    #[serde(default)]
    pub stale_images: Vec<NodePath>,
    /// Hosts that did not report which of the VM's files they have.
    #[serde(default)]
    pub silent_nodes: Vec<SilentNode>,
    /// Notes about the VM to consider before a failover.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// The number and time of a recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointMark {
    /// The point's sequence number.
    pub point: u64,
    /// When the point was taken, by the sender's clock.
    pub taken_at: Utc,
}

impl From<&Point> for PointMark {
    fn from(point: &Point) -> Self {
        Self { point: point.sequence, taken_at: point.taken_at.into() }
    }
}

/// A disk of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiskStatus {
    /// The disk's target name, such as `vda`.
    pub target: DiskTarget,
    /// The disk's size as seen by the guest.
    pub bytes: u64,
    /// The path of the image on the VM's host, or null if the host did not report it.
    #[serde(default)]
    pub path: Option<PathBuf>,
    /// The host that has the image.
    #[serde(default)]
    pub node: Option<NodeName>,
}

/// A host that was not chosen for a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PassedOver {
    /// The host's name.
    pub node: NodeName,
    /// Why the host was not chosen.
    pub reason: String,
}

/// A VM's replica host. The response to `vm locate` and `vm move`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmLocation {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The replica host.
    pub node: NodeName,
    /// The replica host's data address.
    pub address: SocketAddr,
    /// The epoch of the assignment. If two responses differ, the one with the higher epoch is current.
    pub epoch: Epoch,
}

/// The request of `vm enable`, which starts replicating a VM of this site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmEnable {
    /// The CAP or FQDN to replicate to. IP addresses are not accepted.
    #[serde(deserialize_with = "deserialize_target")]
    pub to: Fqdn,
    /// The replication interval: 5, 15, 30, 300 or 900. Defaults to 300, as in Hyper-V.
    #[serde(default = "five_minutes")]
    pub frequency_seconds: Frequency,
    /// The number of older recovery points to keep. Defaults to 12. If omitted or 0, an existing replica keeps its
    /// current number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_points: Option<RecoveryPoints>,
    /// When the initial replication starts, at most seven days from now. Defaults to immediately.
    #[serde(default)]
    pub start_at: Option<Utc>,
    /// The VM's bandwidth limit in Mbit/s, optionally with a schedule.
    #[serde(default)]
    pub limit: Option<Bandwidth>,
    /// The targets of disks to exclude. The replica will not contain these disks at all.
    #[serde(default)]
    pub exclude: Vec<DiskTarget>,
    /// Takes over an existing replica of this UUID from another primary site, after the VM has moved here.
    #[serde(default)]
    pub take_over: bool,
    /// Accepts large raw disks of a libvirt VM that are read in full for each point. Requires a frequency of 900.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub untracked: bool,
    /// Accepts disks that QEMU encrypts. Their replica, spool and scratch files are not encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub decrypted: bool,
    /// How long to wait for the first recovery point to be acknowledged.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// Parses the name of a replica site. Rejects IP addresses, which can look like DNS names but never appear in
/// certificates. Hyper-V has the same restriction.
pub fn replication_target(text: &str) -> Result<Fqdn, Refusal> {
    if text.parse::<std::net::IpAddr>().is_ok() {
        let remedy = "specify the other site's DNS name (CAP), such as r-broker-cap.contoso.com, because certificates \
             prove names, not IP addresses";
        return Err(Refusal::invalid("to", text, remedy));
    }
    text.parse::<Fqdn>().map_err(|refusal| refusal.field("to"))
}

fn deserialize_target<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Fqdn, D::Error> {
    let text = String::deserialize(deserializer)?;
    replication_target(&text).map_err(serde::de::Error::custom)
}

const fn five_minutes() -> Frequency {
    Frequency::FiveMinutes
}

/// The request of `vm move`, which moves a VM's replica to another host of this site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmMove {
    /// The new replica host.
    pub to: NodeName,
    /// How long to wait for the move. Without a wait, the response may still name the old host.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// Identifies a VM by its UUID, a unique name, `SITE/NAME`, or a UUID prefix of at least eight characters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct VmSelector(String);

/// The error code for a name that matches several VMs.
pub const AMBIGUOUS_NAME: &str = codes::AMBIGUOUS_NAME;

/// The maximum length of a selector in bytes. A name has at most 100 characters of up to four bytes each.
const SELECTOR_MAX: usize = 400;
/// The minimum length of a UUID prefix. A shorter string could be a mistyped name.
const UUID_PREFIX_MIN: usize = 8;

impl FromStr for VmSelector {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        if text.is_empty() || text.len() > SELECTOR_MAX {
            return Err(Refusal::invalid("vm", text, "specify the VM's UUID or name"));
        }
        Ok(Self(text.to_owned()))
    }
}

impl From<VmId> for VmSelector {
    fn from(vm: VmId) -> Self {
        Self(vm.to_string())
    }
}

impl fmt::Display for VmSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl VmSelector {
    /// Finds the selected VM among `(id, name)` pairs. UUIDs take precedence, so a VM named after another VM's UUID
    /// cannot shadow it. Fails if no VM or several VMs match, listing their UUIDs in the latter case.
    pub fn resolve<'a>(&self, vms: impl IntoIterator<Item = (VmId, &'a str)>) -> Result<VmId, Refusal> {
        let vms: Vec<(VmId, &str)> = vms.into_iter().collect();
        let id = self.0.parse::<VmId>().ok();
        let mut matching_vms = Vec::new();
        for &(vm, name) in &vms {
            if Some(vm) == id {
                return Ok(vm);
            }
            if name == self.0 {
                matching_vms.push(vm);
            }
        }
        if matching_vms.is_empty() && self.0.len() >= UUID_PREFIX_MIN {
            matching_vms.extend(vms.iter().map(|(vm, _)| *vm).filter(|vm| self.is_prefix_of(*vm)));
        }
        matching_vms.sort_unstable();
        matching_vms.dedup();
        match matching_vms.as_slice() {
            [] => Err(self.not_found_error(&vms)),
            [only] => Ok(*only),
            candidates => Err(self.ambiguous_error(candidates)),
        }
    }

    fn is_prefix_of(&self, vm: VmId) -> bool {
        vm.to_string().starts_with(&self.0.to_ascii_lowercase())
    }

    /// Returns a not-found error that suggests the closest match. Commands never act on such a guess.
    fn not_found_error(&self, vms: &[(VmId, &str)]) -> Refusal {
        let selector = self.0.to_lowercase();
        let distance = |(vm, name): &(VmId, &str)| {
            let name = name.to_lowercase();
            let edits = strsim::osa_distance(&selector, &name);
            let is_substring = selector.len() >= 3 && (name.contains(&selector) || self.is_prefix_of(*vm));
            (is_substring || edits <= selector.len().div_ceil(3)).then_some(edits)
        };
        let nearest = vms.iter().filter_map(|vm| Some((distance(vm)?, vm))).min();
        let guess = nearest
            .map(|(_, (vm, name))| format!("did you mean {} ({:.UUID_PREFIX_MIN$})? ", quoted(name), vm.to_string()));
        let remedy = guess.unwrap_or_default() + "run `landfall vm list` to see the VMs at this site";
        Refusal::not_found("vm", &self.0).remedy(remedy)
    }

    fn ambiguous_error(&self, candidates: &[VmId]) -> Refusal {
        /// The maximum number of UUIDs in the message. `vm list` shows them all.
        const UUIDS_SHOWN_MAX: usize = 16;
        let mut uuids = candidates.iter().take(UUIDS_SHOWN_MAX).map(ToString::to_string).collect::<Vec<_>>().join(", ");
        if candidates.len() > UUIDS_SHOWN_MAX {
            uuids.push_str(", ...");
        }
        let message = format!("{} VMs have the name {}: {uuids}", candidates.len(), quoted(&self.0));
        Refusal::new(Class::Usage, AMBIGUOUS_NAME, message)
            .field("vm")
            .remedy("specify the VM's UUID instead of its name")
    }
}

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
    /// The VM's state in words, and its possible actions.
    #[serde(default)]
    pub condition: VmCondition,
}

impl VmSummary {
    /// Creates a row whose other fields are empty.
    pub fn new(status: VmStatus, protection: VmProtection) -> Self {
        let condition = VmCondition::default();
        Self { status, protection, bytes: 0, host: None, vm_state: None, unusual_change: None, hops: None, condition }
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
    /// The copy of a test failover, the VM of a self-test, or a replica whose replication has been disabled.
    NotApplicable,
    /// The host or site that knows does not answer. Values from newer versions also map to this.
    #[serde(other)]
    Unknown,
}

/// The number of recovery points to keep in addition to the newest, 0 to 24 (Hyper-V: RecoveryHistory).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "u64", into = "u64")]
pub struct RecoveryPoints(u8);

impl RecoveryPoints {
    /// The maximum. A longer chain of overlays is three times slower to read than its base image.
    pub const MAX: u8 = 24;

    /// The number that `vm enable` and `site protect` keep unless they are given another.
    pub const STANDARD: Self = Self(12);

    /// Returns the number of points.
    pub const fn get(self) -> u8 {
        self.0
    }
}

impl TryFrom<u64> for RecoveryPoints {
    type Error = Refusal;
    fn try_from(points: u64) -> Result<Self, Refusal> {
        match u8::try_from(points) {
            Ok(points @ 0..=Self::MAX) => Ok(Self(points)),
            _ => Err(Refusal::invalid("recovery_points", &points.to_string(), "specify 0 to 24 older recovery points")),
        }
    }
}

impl From<RecoveryPoints> for u64 {
    fn from(points: RecoveryPoints) -> Self {
        points.0.into()
    }
}

/// The statistics of one monitoring window, as in Hyper-V. The initial replication does not count as a cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReplicationStatistics {
    /// When counting started, by the sender's clock. This can be later than the start of the window.
    pub since: Utc,
    /// When the window ends and the counters are reset.
    pub until: Utc,
    /// The number of acknowledged change sets.
    pub cycles: u64,
    /// The number of cycles skipped because the previous cycle was still running.
    pub missed: u64,
    /// The number of failed attempts.
    pub failures: u64,
    /// The number of failures caused by an unreachable replica host or a lost connection.
    pub network_failures: u64,
    /// Bytes of disk content sent.
    pub sent_bytes: u64,
    /// The size of the largest change set.
    pub sent_bytes_max: u64,
    /// The average size of a change set, or null if there were none.
    pub sent_bytes_average: Option<u64>,
    /// The longest time from when a change set was due until it was acknowledged.
    pub latency_max_ms: u64,
    /// The average latency of a change set, or null if there were none.
    pub latency_average_ms: Option<u64>,
}

impl From<Statistics> for ReplicationStatistics {
    fn from(stats: Statistics) -> Self {
        Self {
            since: stats.since.into(),
            until: stats.until.into(),
            cycles: stats.cycles,
            missed: stats.missed,
            failures: stats.failures,
            network_failures: stats.network_failures,
            sent_bytes: stats.bytes,
            sent_bytes_max: stats.bytes_max,
            sent_bytes_average: stats.bytes.checked_div(stats.cycles),
            latency_max_ms: stats.latency_max_ms,
            latency_average_ms: stats.latency_ms.checked_div(stats.cycles),
        }
    }
}

/// A sender's counters since it started on its current host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SenderTotals {
    /// The number of intervals in which no cycle could start.
    pub missed_cycles: u64,
    /// The number of failed attempts.
    pub failures: u64,
    /// The total time for which the VM or its file systems were frozen.
    pub frozen_micros: u64,
    /// The size of the change set that has not been acknowledged yet.
    pub pending_bytes: u64,
}

/// Statistics on a sender's disk reads and guest freezes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Reading {
    /// The reads of each disk in the last replication cycle.
    pub disks: Vec<DiskReading>,
    /// The last full read of disks with change tracking. The code is `tracking_lost` or `weekly_check`.
    pub read_whole: Option<Comparison>,
    /// The last freezes of the guest's file systems, oldest first.
    pub guest_freezes: Vec<FreezeStatus>,
}

/// One request to a guest to freeze its file systems.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FreezeStatus {
    /// When the freeze was requested, by the sender's clock.
    pub at: Utc,
    /// The time from the freeze request until the guest was thawed, or 0 if the freeze failed.
    pub micros: u64,
    /// Why the freeze failed, leaving the point only crash-consistent.
    pub failure: Option<String>,
}

impl From<ReadingFigures> for Reading {
    fn from(stats: ReadingFigures) -> Self {
        let status = |GuestFreeze { at, micros, failure }| FreezeStatus { at: at.into(), micros, failure };
        let guest_freezes = stats.guest_freezes.into_iter().map(status).collect();
        Self { disks: stats.disks, read_whole: stats.read_whole.map(Into::into), guest_freezes }
    }
}

/// A resync, which compares a VM's disks with its replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Comparison {
    /// The cause: `asked`, `new_sender`, `sent_elsewhere`, `unfinished`, `doubted`, `reshaped`, `new_home`,
    /// `index_lost` or `diverged`.
    pub code: String,
    /// A human-readable description of the cause.
    pub message: String,
    /// When the resync started, by the sender's clock.
    pub at: Utc,
}

impl From<Compared> for Comparison {
    fn from(compared: Compared) -> Self {
        Self { code: compared.code, message: compared.message, at: compared.at.into() }
    }
}

/// The request of `vm set`, which changes the options of a replicated VM. Omitted fields are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmSet {
    /// The replication interval: 5, 15, 30, 300 or 900.
    #[serde(default)]
    pub frequency_seconds: Option<Frequency>,
    /// The number of older recovery points to keep. The replica site prunes any excess.
    #[serde(default)]
    pub recovery_points: Option<RecoveryPoints>,
    /// The VM's bandwidth limit in Mbit/s, optionally with a schedule. `unlimited` removes the limit.
    #[serde(default)]
    pub limit: Option<Bandwidth>,
}

/// Changes which disks of a VM are replicated. Disks that are not named stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DiskSelection {
    /// The disks that new recovery points no longer contain.
    pub exclude: Vec<DiskTarget>,
    /// Excluded disks that are replicated again.
    pub include: Vec<DiskTarget>,
}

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

/// A VM whose replication was disabled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmDisabled {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// Why the other site still has the replica, if it could not be notified, refused, or retains points.
    pub replica_left: Option<String>,
    /// Whether the other site is notified automatically when it reconnects. If not, run `vm disable` there too.
    pub ends_by_itself: bool,
}

/// A warning that is neither acknowledged nor expired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnusualChangeStatus {
    /// The start of the period in which the data changed.
    pub since: Utc,
    /// The data that had changed when the warning was raised.
    pub bytes: u64,
    /// The most that had changed in an earlier period.
    pub previous_maximum_bytes: u64,
    /// The recovery point from before the change, or null if none is held.
    pub point: Option<u64>,
    /// When the warning expires. One about emptied disks does not, and this is the earliest end of its hold.
    pub until: Utc,
    /// The disks that have lost almost all their data. If there are any, both amounts are 0.
    #[serde(default)]
    pub emptied_disks: Vec<DiskTarget>,
}

impl UnusualChangeStatus {
    /// Creates a warning without a held point.
    pub fn new(since: Utc, bytes: u64, previous_maximum_bytes: u64, until: Utc) -> Self {
        Self { since, bytes, previous_maximum_bytes, point: None, until, emptied_disks: Vec::new() }
    }
}

/// The response to `vm acknowledge`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmAcknowledged {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The recovery points that remain held.
    pub held_points: Vec<u64>,
}

impl VmAcknowledged {
    /// Creates the response.
    pub fn new(uuid: VmId, held_points: Vec<u64>) -> Self {
        Self { uuid, held_points }
    }
}
