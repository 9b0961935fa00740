//! The committed records of a VM's replication: [`Primary`] in the sending cluster and [`Replica`] in the receiving
//! cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{
    DiskFormat, DiskTarget, Epoch, Fqdn, MemberId, Position, SenderEpoch, StorageName, TrustGroup, UnixMillis, VmId,
};
use crate::level::Since;
use crate::model::{Bandwidth, Command, SiteChange, VmSpec};
use crate::refusal::Refusal;

/// The interval between change sets, encoded in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(with = "u32", extend("enum" = [5, 15, 30, 300, 900])))]
pub enum Frequency {
    /// Every 30 seconds.
    HalfMinute,
    /// Every five minutes, Hyper-V's default.
    FiveMinutes,
    /// Every quarter of an hour.
    QuarterHour,
    /// Every five seconds.
    FiveSeconds,
    /// Every 15 seconds.
    QuarterMinute,
}

impl TryFrom<u32> for Frequency {
    type Error = Refusal;
    fn try_from(seconds: u32) -> Result<Self, Refusal> {
        match seconds {
            5 => Ok(Self::FiveSeconds),
            15 => Ok(Self::QuarterMinute),
            30 => Ok(Self::HalfMinute),
            300 => Ok(Self::FiveMinutes),
            900 => Ok(Self::QuarterHour),
            other => Err(Refusal::invalid("frequency", &other.to_string(), "use 5, 15, 30, 300 or 900 seconds")),
        }
    }
}

impl From<Frequency> for u32 {
    fn from(frequency: Frequency) -> Self {
        match frequency {
            Frequency::FiveSeconds => 5,
            Frequency::QuarterMinute => 15,
            Frequency::HalfMinute => 30,
            Frequency::FiveMinutes => 300,
            Frequency::QuarterHour => 900,
        }
    }
}

/// The reason why a replication is stopped, although it still exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stop {
    /// The authorization entry that allowed the replication was removed.
    AuthorizationRemoved,
    /// The paired cluster was removed.
    PeerRemoved,
}

/// A hand-over of a replica to another node of the same cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The node that will hold the replica.
    pub to: MemberId,
    /// The time of the request.
    pub since: UnixMillis,
    /// The log entry that started the hand-over. `Command::Admit` must name it.
    pub begun: Position,
}

/// A node that copies a replica to join its in-sync set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joiner {
    /// The node.
    pub member: MemberId,
    /// The log entry that started the copy. `Command::Admit` must name it, so a stale command cannot admit a node that
    /// has restarted its copy.
    pub begun: Position,
}

/// A replica that this cluster keeps for a primary elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The VM.
    pub vm: VmSpec,
    /// The primary's client access point, or CAP (or its FQDN, where it is a standalone server).
    pub primary: Fqdn,
    /// Data is accepted only from primaries whose entry has this trust group.
    pub trust_group: TrustGroup,
    /// The storage location of the replica's files on every node.
    pub storage: StorageName,
    /// The change set interval that the primary chose.
    pub frequency: Frequency,
    /// The number of points retained in addition to the newest, 0-24.
    pub recovery_points: u8,
    /// The replica host, which receives the change sets.
    pub host: MemberId,
    /// The nodes that have every acknowledged byte. Includes the replica host once it has a complete point.
    pub in_sync: BTreeSet<MemberId>,
    /// The log position at which the replica host was assigned. Data for any other epoch is rejected.
    pub epoch: Epoch,
    /// The node on which the replica is being rebuilt, because no in-sync node was alive.
    pub seeding: Option<MemberId>,
    /// Whether any point was ever acknowledged.
    pub acknowledged: bool,
    /// The hand-over in progress, if any.
    pub handover: Option<Handover>,
    /// The node that is making an additional copy. `None` during a hand-over or seeding.
    pub joiner: Option<Joiner>,
    /// Why replication is stopped, if it is.
    pub stopped: Option<Stop>,
    /// The creation time.
    pub created_at: UnixMillis,
    /// When an operator paused replication. A pause only stops new change sets from being accepted.
    pub paused: Option<UnixMillis>,
    /// The start time of the last test failover.
    pub tested_at: Option<UnixMillis>,
    /// The replica's disk usage: first the primary's estimate, then, from the first point on, the replica host's
    /// measurement. `None` if neither was reported.
    pub allocated: Since<2, Option<u64>>,
}

impl Replica {
    /// Returns the node that the primary should send to: the node that rebuilds the replica, if any, or else the
    /// replica host.
    pub fn receiver(&self) -> MemberId {
        self.seeding.unwrap_or(self.host)
    }

    /// Returns true if `member` receives the replica or is in its in-sync set.
    pub fn is_kept_at(&self, member: MemberId) -> bool {
        self.receiver() == member || self.in_sync.contains(&member)
    }

    /// Returns the log position at which `member` was assigned to copy the replica, as a joiner or for a hand-over.
    pub fn copying_since(&self, member: MemberId) -> Option<Position> {
        let join_position = self.joiner.filter(|joiner| joiner.member == member).map(|joiner| joiner.begun);
        let handover_position =
            self.handover.as_ref().filter(|handover| handover.to == member).map(|handover| handover.begun);
        join_position.or(handover_position)
    }
}

/// A VM of this cluster that is replicated elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Primary {
    /// The VM.
    pub vm: VmSpec,
    /// The destination's CAP name (or FQDN).
    pub to: Fqdn,
    /// The change set interval.
    pub frequency: Frequency,
    /// The number of points retained in addition to the newest, 0-24.
    pub recovery_points: u8,
    /// The node that sends, once one has claimed the role.
    pub sender: Option<MemberId>,
    /// The log position of the sender's claim. The replica host rejects lower epochs.
    pub sender_epoch: SenderEpoch,
    /// Nodes that claim the VM although the sender has not released it. Nothing is sent while any rival exists.
    pub rivals: BTreeSet<MemberId>,
    /// Why replication is stopped, if it is.
    pub stopped: Option<Stop>,
    /// When replication was enabled.
    pub created_at: UnixMillis,
    /// When an operator paused replication. The VM keeps running, but no change sets are captured.
    pub paused: Option<UnixMillis>,
    /// The log position of the last resync request. The sender must carry it out before sending more changes.
    pub resync: Option<Position>,
    /// The scheduled start of the initial replication, if it was deferred.
    pub starts_at: Option<UnixMillis>,
    /// The sender's bandwidth limit.
    pub limit: Option<Bandwidth>,
    /// The disks excluded from replication. Both `vm` and the replica omit them.
    pub excluded: Vec<DiskTarget>,
    /// Each image's format when its disk was first replicated. Later senders use this instead of probing the image
    /// header, which a guest can forge.
    pub formats: Since<2, BTreeMap<DiskTarget, DiskFormat>>,
}

/// Whether senders compress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Compress if a sample of the data shrinks.
    Auto,
    /// Never compress.
    Off,
}

/// A step of moving a replica to another storage location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageStep {
    /// Asks every host with a copy to move it to this location.
    Request(StorageName),
    /// This host's files are in this location.
    Arrived(MemberId, StorageName),
    /// A host has given up moving its files.
    Failed {
        /// The host that reports.
        host: MemberId,
        /// The location that it was moving them to.
        location: StorageName,
        /// Why it gave up.
        reason: String,
    },
}

impl StorageStep {
    /// Returns the command that commits this step for `vm`.
    pub fn command(self, vm: VmId) -> Command {
        Command::Site(Box::new(SiteChange::Storage(vm, self)))
    }
}
