//! Types for the `vm` commands: VMs and their replication.

use std::net::SocketAddr;
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Epoch, Fqdn, NodeName, SenderEpoch, StorageName, TrustGroup, VmId};
use landfall_proto::message::control::{Consistency, Point};
use landfall_proto::model::{Adapter, Bandwidth, Frequency};
use serde::{Deserialize, Serialize};

use crate::shapes::failure::ErrorBody;
use crate::shapes::next::{NextStep, Phase};
use crate::shapes::places::{NodePath, SilentNode};
pub use crate::shapes::reading::{Comparison, Reading};
pub use crate::shapes::recovery_points::RecoveryPoints;
pub use crate::shapes::selector::{AMBIGUOUS_NAME, VmSelector};
pub use crate::shapes::statistics::{ReplicationStatistics, SenderTotals};
use crate::shapes::{Utc, WaitSeconds};
pub use landfall_proto::message::reading::CopyProgress;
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
}

/// A row of `vm list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmStatus {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The VM's role at this site.
    pub role: VmRole,
    /// The state of the VM's replication.
    pub state: ReplicationState,
    /// The health of the VM's replication.
    pub health: Health,
    /// Human-readable reasons why `health` is not normal.
    pub health_reasons: Vec<String>,
    /// The structured form of `health_reasons`, in the same order.
    pub health_details: Vec<HealthDetail>,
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
    pub loss_if_died: Option<super::loss::LossIfDied>,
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
    /// Returns true if a failover has a recovery point to start from.
    pub fn has_usable_point(&self) -> bool {
        self.recoverable_rpo_seconds.is_some() || self.age_unknown
    }

    /// Returns the seconds of writes that would be lost if the VM's site failed now, or `u64::MAX` if no recovery point
    /// of a known age is reachable. Returns `None` if the VM is not replicated or is in a failover.
    pub fn exposure(&self) -> Option<u64> {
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
    pub route: Option<landfall_proto::routes::Route>,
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

fn deserialize_target<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Fqdn, D::Error> {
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
