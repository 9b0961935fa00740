//! Virtual machines and their replication.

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

/// A VM by both its names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NamedVm {
    /// Its identity.
    pub uuid: VmId,
    /// Its name: data only.
    pub name: String,
}

/// How a VM's replication stands (Hyper-V's ReplicationState).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ReplicationState {
    /// Not replicated.
    Disabled,
    /// Enabled; the first copy has not begun.
    ReadyForInitialReplication,
    /// The first complete point is being made.
    InitialReplication,
    /// Points follow one another.
    Replicating,
    /// The replica is being handed to another node; points go on.
    Moving,
    /// No node with the acknowledged points is left: a new one is being filled.
    Seeding,
    /// The two sides' contents are being compared.
    Resynchronizing,
    /// They must be compared, and that waits for its window.
    WaitingToResynchronize,
    /// Paused by an operator.
    Suspended,
    /// Stopped: its authorization or its peer is gone.
    Stopped,
    /// It fails and is retried; the reasons say why.
    Error,
    /// At the primary: a planned failover has begun, and the VM is kept from being started.
    PreparedForFailover,
    /// At the replica: it runs here, and can still be taken back.
    FailedOverWaitingCompletion,
    /// At the replica: it runs here for good.
    FailedOver,
}

/// How well a VM or a peer is (Hyper-V's ReplicationHealth).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// Not replicated.
    NotApplicable,
    /// All is well.
    Normal,
    /// An operator should check this soon.
    Warning,
    /// An operator should check this now.
    Critical,
}

/// Why health is not normal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HealthDetail {
    /// The reason, one word that stays the same.
    pub code: String,
    /// How severe this reason alone is.
    pub severity: Health,
    /// A sentence.
    pub message: String,
    /// What to try first, at this cluster unless the sentence names the other one.
    pub command: String,
    /// What mends it, a sentence; null where the command alone does, or shows it.
    #[serde(default)]
    pub remedy: Option<String>,
}

/// A row of `vm list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmStatus {
    /// Its identity.
    pub uuid: VmId,
    /// Its name: data only.
    pub name: String,
    /// Its part in this cluster.
    pub role: VmRole,
    /// How its replication stands.
    pub state: ReplicationState,
    /// How well it is.
    pub health: Health,
    /// Why it is not normal, a sentence each.
    pub health_reasons: Vec<String>,
    /// The same reasons for scripts, in the same order.
    pub health_details: Vec<HealthDetail>,
    /// What the other side is addressed by: at the primary the replica's CAP or FQDN, at the replica the primary's.
    pub connection_point: Option<Fqdn>,
    /// The node on which it runs, or that sends it.
    pub primary_host: Option<String>,
    /// The CAP of the cluster that keeps the replica.
    pub replica_cluster: Option<Fqdn>,
    /// The node that receives the replica.
    pub replica_host: Option<String>,
    /// The nodes that have every acknowledged byte.
    pub in_sync: Vec<NodeName>,
    /// The replica's assignment.
    pub epoch: Option<Epoch>,
    /// What kind of instant the newest point is.
    pub consistency: Option<Consistency>,
    /// The instant of the newest acknowledged point, by the sender's clock.
    pub last_point_at: Option<Utc>,
    /// How long ago that was.
    pub lag_seconds: Option<u64>,
    /// How much of the VM's time would be lost if it were recovered now from what can be reached.
    pub recoverable_rpo_seconds: Option<u64>,
    /// At the primary: bytes of disk content sent since replication was enabled, before compression; zeroes count for
    /// none. At the replica: bytes of content received since its node's agent started.
    pub sent_bytes: u64,
    /// Bytes of all frames for them, both ways: content, hashes, questions and answers. QUIC adds about 3 %.
    pub wire_bytes: u64,
    /// The time between change sets.
    #[serde(default)]
    pub interval_seconds: Option<u32>,
    /// At the primary: how far the first copy is, while it is sent.
    #[serde(default)]
    pub copy: Option<CopyProgress>,
    /// At the primary: what its sender has counted.
    #[serde(default)]
    pub totals: Option<SenderTotals>,
    /// At the replica: when its last test failover began.
    #[serde(default)]
    pub last_tested_at: Option<Utc>,
    /// At the replica: when a point was last read back and found whole.
    #[serde(default)]
    pub last_verified_at: Option<Utc>,
    /// At the replica, while the primary's site is silent: the loss if that site is dead.
    #[serde(default)]
    pub loss_if_died: Option<super::loss::LossIfDied>,
    /// At the replica: when the oldest byte of its copies was last read back, or else written.
    #[serde(default)]
    pub read_back_at: Option<Utc>,
    /// When it starts in a site run: 1 first, 9 last.
    #[serde(default)]
    pub order: Option<u8>,
    /// The TCP port that shows that it is ready.
    #[serde(default)]
    pub port: Option<u16>,
    /// When it last booted in a drill.
    #[serde(default)]
    pub proven_at: Option<Utc>,
    /// Where it is; null from an agent of 0.1.0.
    #[serde(default)]
    pub phase: Option<Phase>,
    /// What comes next for it; null if nothing can be done now.
    #[serde(default)]
    pub next: Option<NextStep>,
}

impl VmStatus {
    /// How many seconds of it would be lost if its site were lost now: `u64::MAX` without a recovery point that can be
    /// reached. `None` if it is not replicated, or is being failed over.
    pub fn exposure(&self) -> Option<u64> {
        use ReplicationState::{Disabled, FailedOver, FailedOverWaitingCompletion, PreparedForFailover};
        let counts = !matches!(self.state, Disabled | PreparedForFailover | FailedOverWaitingCompletion | FailedOver)
            && !matches!(self.phase, Some(Phase::Branched | Phase::Left));
        counts.then(|| self.recoverable_rpo_seconds.unwrap_or(u64::MAX))
    }
}

/// `vm start` and `vm stop`: how a VM is now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmPower {
    /// Its identity.
    pub uuid: VmId,
    /// Its name.
    pub name: String,
    /// Its node.
    pub node: NodeName,
    /// Whether it runs.
    pub vm_state: VmState,
}

/// `vm show`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmDetail {
    /// What `vm list` shows.
    #[serde(flatten)]
    pub status: VmStatus,
    /// Whether its process runs, where that is known.
    pub vm_state: Option<VmState>,
    /// The change set interval.
    pub frequency_seconds: Option<Frequency>,
    /// The interval really used, where the node's file shortens it for a test.
    pub testing_interval_ms: Option<u64>,
    /// How many older points are retained besides the newest.
    pub recovery_points: Option<u8>,
    /// Where the replica is stored.
    pub storage: Option<StorageName>,
    /// The trust group the replica was created under.
    pub trust_group: Option<TrustGroup>,
    /// The sender's epoch, in the primary's cluster.
    pub sender_epoch: Option<SenderEpoch>,
    /// Its disks.
    pub disks: Vec<DiskStatus>,
    /// Its adapters.
    pub adapters: Vec<Adapter>,
    /// What the sender is doing, one word.
    pub activity: Option<String>,
    /// How the last instant was frozen.
    pub freeze: Option<String>,
    /// For how long the VM stood still for it, in microseconds.
    pub frozen_micros: Option<u64>,
    /// Where the last changes came from.
    pub source: Option<String>,
    /// Cycles that were late.
    pub missed_cycles: Option<u64>,
    /// The last failure, while it lasts.
    pub fault: Option<ErrorBody>,
    /// The node that the replica is being handed to.
    pub moving_to: Option<NodeName>,
    /// On how many nodes the replica is to be; `in_sync` says on which it is.
    pub copies_wanted: Option<usize>,
    /// The node that copies the replica, to be one of them.
    pub copying_to: Option<NodeName>,
    /// The newest point that was sent, or is on its way.
    pub sent_point: Option<PointMark>,
    /// The newest point that was acknowledged: it is on the disk of every node of the in-sync set.
    pub durable_point: Option<PointMark>,
    /// The newest point that was acknowledged by a holder that was sure to be the holder, its content proven against
    /// its root before.
    pub verified_point: Option<PointMark>,
    /// Bytes of the change set that is captured and not acknowledged yet.
    pub pending_bytes: Option<u64>,
    /// How far the other site's clock is ahead, in milliseconds, where the sender has asked.
    pub clock_skew_ms: Option<i64>,
    /// How the sender reaches the holder: `listed`, `outside`, `heard` or `tcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<landfall_proto::routes::Route>,
    /// What the sender has counted in this monitoring window.
    pub statistics: Option<ReplicationStatistics>,
    /// At the replica: when its last test failover began.
    pub tested_at: Option<Utc>,
    /// Since when it is paused at this side.
    pub paused_since: Option<Utc>,
    /// When its initial copy starts, if it was scheduled.
    pub starts_at: Option<Utc>,
    /// What its sender may take of the line, in Mbit/s, where it has a limit of its own.
    pub bandwidth_limit: Option<Bandwidth>,
    /// Kilobits a second that its sender may take now, by its own limit and its node's part of the cluster's.
    pub limited_to_kbit: Option<u64>,
    /// Its disks that are not replicated, as its primary's cluster knows.
    pub excluded_disks: Vec<DiskTarget>,
    /// The last comparison of both sides by the present sender, and why.
    pub compared: Option<Comparison>,
    /// At the primary: how its disks and its guest are read.
    #[serde(default)]
    pub reading: Option<Reading>,
    /// Nodes that claim to run it while another has not released it.
    pub rivals: Vec<NodeName>,
    /// Why each other node was not taken when the replica was last placed, as far as it is still known.
    pub passed_over: Vec<PassedOver>,
    /// The folder of its replica's files on the node that answers; null where that keeps none.
    #[serde(default)]
    pub replica_folder: Option<PathBuf>,
    /// Images on the node that answers that the VM had before it ran elsewhere, and that nothing uses any more.
    #[serde(default)]
    pub stale_disks: Vec<PathBuf>,
    /// The folder of its replica's files on each node that keeps them.
    #[serde(default)]
    pub replica_folders: Vec<NodePath>,
    /// Images on any node that the VM had before it ran elsewhere, and that nothing uses any more.
    #[serde(default)]
    pub stale_images: Vec<NodePath>,
    /// Nodes that do not say which files of the VM they have.
    #[serde(default)]
    pub silent_nodes: Vec<SilentNode>,
    /// What to know of it before a failover, a sentence each.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// A point by its number and instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointMark {
    /// Its sequence number.
    pub point: u64,
    /// The instant, by the sender's clock.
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
    /// Its place in the VM.
    pub target: DiskTarget,
    /// Its size as the guest sees it.
    pub bytes: u64,
    /// Its image on the node that has the VM; null where that does not say.
    #[serde(default)]
    pub path: Option<PathBuf>,
    /// That node.
    #[serde(default)]
    pub node: Option<NodeName>,
}

/// A node that a placement did not take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PassedOver {
    /// The node.
    pub node: NodeName,
    /// Why.
    pub reason: String,
}

/// `vm locate`: where the replica is received. Also the answer of `vm move`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmLocation {
    /// The VM.
    pub uuid: VmId,
    /// The node.
    pub node: NodeName,
    /// Its data address.
    pub address: SocketAddr,
    /// The assignment: of two answers the one with the higher epoch is true.
    pub epoch: Epoch,
}

/// `vm enable`: replicates a VM of this cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmEnable {
    /// The CAP or FQDN to replicate to: a name, never an address.
    #[serde(deserialize_with = "deserialize_target")]
    pub to: Fqdn,
    /// The change set interval: 5, 15, 30, 300 or 900; Hyper-V's default of 300 where none is given.
    #[serde(default = "five_minutes")]
    pub frequency_seconds: Frequency,
    /// Older points to keep. With 0, a VM that was replicated before keeps as many as its replica has.
    #[serde(default)]
    pub recovery_points: RecoveryPoints,
    /// When the initial copy starts, at most seven days from now; by default immediately.
    #[serde(default)]
    pub start_at: Option<Utc>,
    /// What its sender may take of the line, in Mbit/s, perhaps by a calendar.
    #[serde(default)]
    pub limit: Option<Bandwidth>,
    /// Disks that are not replicated, by target: they are in no form at the replica. None where none are given.
    #[serde(default)]
    pub exclude: Vec<DiskTarget>,
    /// Takes the replica over that another cluster has of a VM with this UUID, because the VM has moved here.
    #[serde(default)]
    pub take_over: bool,
    /// Accepts large raw disks of a libvirt VM, which are read whole for each point. Needs a frequency of 900.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub untracked: bool,
    /// Accepts disks that QEMU encrypts. Their replica, spool and scratch files are plain.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub decrypted: bool,
    /// Wait until the first complete point is acknowledged.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The name to replicate to. An IPv4 address would pass for a name by its letters, but no certificate names one
/// (as in Hyper-V: names only, never addresses).
pub fn replication_target(text: &str) -> Result<Fqdn, Refusal> {
    if text.parse::<std::net::IpAddr>().is_ok() {
        let remedy = "specify the other site's DNS name (CAP), such as r-broker-cap.contoso.com, because certificates \
             prove names, not IP addresses";
        return Err(Refusal::invalid("to", text, remedy));
    }
    text.parse::<Fqdn>().map_err(|refusal| refusal.field("to"))
}

fn deserialize_target<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Fqdn, D::Error> {
    let text = String::deserialize(from)?;
    replication_target(&text).map_err(serde::de::Error::custom)
}

const fn five_minutes() -> Frequency {
    Frequency::FiveMinutes
}

/// `vm move`: hands the replica of a VM to another node of this cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmMove {
    /// The node.
    pub to: NodeName,
    /// Wait until that node holds the replica; the answer is then where it is, else where it still is.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}
