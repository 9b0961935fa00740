//! The values of the facts that only the committed state defines. Those that hosts exchange are in `landfall_proto`.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::Refusal;
use landfall_proto::extension::{Cascade, FailoverReport, OutageMark};
use landfall_proto::id::{
    ClusterName, DiskTarget, Epoch, Fingerprint, Fqdn, MemberId, Position, StorageName, UnixMillis, VmId, VmName,
};
use landfall_proto::level::Since;
use landfall_proto::model::{
    Bandwidth, Boot, FailoverId, Frequency, HomeContent, LaunchImage, OldCopy, PointName, Primary, Rewind, Rival,
};
use landfall_proto::replica_record::{MappingRule, Resumption};
use landfall_proto::unusual_change::{ChangeHold, DataLoss, UnusualChange};
use serde::{Deserialize, Serialize};

/// The options of a primary that a replica record cannot store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedSendOptions {
    pub(crate) limit: Option<Bandwidth>,
    pub(crate) excluded: Vec<DiskTarget>,
    /// The failover that brought the VM home, and the excluded disks that it reattached.
    pub(crate) regained: Since<5, Option<(FailoverId, Vec<DiskTarget>)>>,
}

/// Where a VM has come from, and what it has left behind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub(crate) home: Option<Fqdn>,
    /// The home site's CA when it was unpaired. A site with the same name but another CA was reinitialized.
    pub(crate) home_ca: Option<Fingerprint>,
    pub(crate) old_copies: Vec<OldCopy>,
    /// A failover and the site that it will replicate to, overriding the site that the VM came from.
    pub(crate) destination: Option<(FailoverId, Fqdn)>,
    /// The previous replica site. Its replica remains until the VM leaves or its replication is disabled.
    pub(crate) spare: Option<Fqdn>,
    /// The lineage of a VM whose replication is disabled here.
    pub(crate) lineage: Since<6, Option<FailoverId>>,
    /// The failover by which the VM left this site, its home.
    pub(crate) left_by: Since<6, Option<FailoverId>>,
}

/// The options of a replication that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerOptions {
    /// The VM's boot order and readiness port.
    pub boot: Boot,
    /// How many older points were kept.
    pub recovery_points: u8,
    /// The VM's bandwidth limit.
    pub limit: Option<Bandwidth>,
    /// The disks that were not replicated.
    pub excluded: Vec<DiskTarget>,
}

/// A pending notice that a VM's replication was disabled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisableNotice {
    /// The VM's name, for information only.
    pub name: VmName,
    /// The log position of the disable command, which identifies this notice.
    pub at: Position,
}

/// A pause with an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimedPause {
    /// Distinguishes this pause from a later one, in case a failover or failback ended it early.
    pub(crate) since: UnixMillis,
    pub(crate) until: UnixMillis,
}

/// What this site knows about the third site of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extension {
    /// The three sites.
    pub cascade: Cascade,
    /// When `cascade` last changed here.
    pub since: UnixMillis,
    /// At Home: the failovers at those replica sites that are not the destination. They block starts, but replication
    /// continues.
    pub bars: Vec<Rival>,
    /// The failovers that have lost a choice at Home, or whose mark a choice or a failback has cleared at Far.
    pub(crate) overruled: Vec<FailoverId>,
    /// At Home: the last departures and rivals.
    pub(crate) known: Vec<FailoverId>,
    /// At Home: whether an unfinished failback came from a site that is no longer the destination.
    pub(crate) has_foreign_rounds: bool,
    /// At Home: the failback that has found the disks overwritten by one from the other replica site.
    pub(crate) overwritten_before: Option<FailoverId>,
    /// At Near: the failovers with which it may have marked Far.
    pub(crate) marked: Vec<FailoverId>,
    /// At Near: the last points that it began to forward, as long as its newest point descends from them.
    pub(crate) forwarded: Vec<PointName>,
    /// At Near: how often the replica has returned to older data.
    pub breaks: u32,
    /// At Far: the outage mark.
    pub mark: Option<OutageMark>,
    /// At Far: the points up to this number may have come from Near. [`ALL_POINTS`] while that includes the next one.
    pub(crate) forwarded_up_to: u64,
    /// At Near or Far: the failover that has lost to the other replica site, until Home has made a choice too.
    pub yielded: Option<FailoverReport>,
    /// At Near or Far: the failover that Home has chosen, and the position of its log at that time.
    pub(crate) fence: Option<(FailoverId, Position)>,
}

/// The latest rebuild of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuild {
    /// The epoch that the rebuild has started.
    pub(crate) epoch: Epoch,
    /// The points that were kept or labelled at that time.
    pub(crate) lost: Vec<PointName>,
}

/// A move of a replica to another storage location, in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageMove {
    /// The destination.
    pub to: StorageName,
    /// Where the files are on the hosts that have moved them. On other hosts, they are in the replica's location.
    pub locations: BTreeMap<MemberId, StorageName>,
    /// Why hosts have given up. They try again when the move is requested again.
    pub failures: BTreeMap<MemberId, String>,
}

/// What remains of a replica's import.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Imported {
    /// The installation that wrote the folder, if it was recorded.
    pub installation: Option<u128>,
    /// The folder's epoch at that installation.
    pub epoch: Epoch,
    /// The number of the newest imported point.
    pub newest: u64,
    /// The display name of the home site, which is used while that site is not paired.
    pub home_name: Option<ClusterName>,
    /// Whether the VM's lineage is that of its home site.
    pub is_lineage_known: bool,
    /// Whether the definition in the imported points is trusted.
    pub is_trusted: bool,
    /// Until when each imported point is retained.
    pub expiry: BTreeMap<u64, UnixMillis>,
    /// The retention of the imported rewind journal in seconds, and when that journal ends.
    pub(crate) journal: Option<(u64, UnixMillis)>,
    pub(crate) rules: Vec<MappingRule>,
    /// Set while the VM's failover waits for an operator to start it.
    pub(crate) awaited_start: Option<Resumption>,
    /// Whether the replica has the trust group of its home site's authorization.
    pub(crate) has_trust_group: bool,
}

/// A pending start of a VM that Landfall has shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PendingStart {
    /// The operation that shut the VM down.
    pub by: FailoverId,
    /// The host that requested the shutdown.
    pub host: MemberId,
    /// When the shutdown was requested.
    pub since: UnixMillis,
}

/// The replication settings and power state of a failed-over VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedOver {
    /// Read this through `VmRecord::sending`, which fills in the sender from the current run.
    pub(crate) sending: Primary,
    pub(crate) stays_off: bool,
    /// Set if the VM's last move was rolled back: the error with which the target host failed to start it.
    pub(crate) given_back: Option<Refusal>,
    /// The replica's frequency before the failover. It is restored, with `replica_points`, on cancel.
    pub(crate) replica_frequency: Frequency,
    pub(crate) replica_points: u8,
}

/// One run of a failed-over VM: its overlay images on one host, based on one recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Instance {
    /// The ID of the run. The first run uses the failover's ID.
    pub id: FailoverId,
    /// The point that backs the images, or `None` until the host has reported its newest point.
    pub point: Option<PointName>,
    /// The previous host, if it handed the VM over with all of its writes.
    pub handed_over_by: Option<MemberId>,
    /// Whether the VM was off when it was handed over, or off on purpose when its host was lost.
    pub stays_off: bool,
}

/// A planned move of a failed-over VM to another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PlannedRestart {
    /// The ID of the run on the target host.
    pub id: FailoverId,
    /// The target host.
    pub to: MemberId,
}

/// Why a run has ended on its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum InstanceEnd {
    /// The host handed the VM over with all of its writes.
    HandedOver,
    /// An operator declared the run lost.
    Lost,
    /// `cluster recover` removed the host, and no operator has decided about the run yet.
    Undecided,
}

/// An instance of a failed-over VM that its host must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EndedInstance {
    /// The ID of the run.
    pub id: FailoverId,
    /// Why the run ended.
    pub end: InstanceEnd,
    pub(crate) since: UnixMillis,
}

/// The stage of a failback at the VM's home site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum InboundStage {
    /// The disks receive rounds from the other site whenever a failback is running.
    Following,
    /// The host is replacing the VM's definition. This stage cannot be cancelled.
    Defining,
    /// The VM failed to start here. It remains blocked, so that the other site can start it again.
    Refused,
}

/// The home site's record of a VM whose disks a failback is writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Inbound {
    /// The ID of the host's local record of the disks. It does not change when the failback is retried.
    pub id: FailoverId,
    /// The token (the ID that both sites share) of the latest site run that used the disks.
    pub token: FailoverId,
    /// The host that writes the disks.
    pub host: MemberId,
    /// The current content of the disks.
    pub content: HomeContent,
    /// The stage of the failback.
    pub stage: InboundStage,
}

/// The failback of one failed-over VM. It ends with its site run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Outbound {
    /// The token (the ID that both sites share) of the site run that performs the failback.
    pub token: FailoverId,
    /// The VM instance being failed back. Another instance may have writes that the last point lacks.
    pub(crate) run: FailoverId,
    /// The point that the home site is fetching, which must not be pruned.
    pub point: Option<PointName>,
    /// Whether `point` is final: the VM is off and blocked from starting, and the point has all of its writes.
    pub is_last: bool,
}

/// The disk images that a VM left here after a failback without recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastImages {
    /// The branch that contains the images.
    pub branch: FailoverId,
    /// The host that stores the branch.
    pub host: MemberId,
    /// The recovery point on which the images are based.
    pub base: PointName,
    /// The images are newer than all points up to this number.
    pub newer_than: u64,
    /// When the VM left.
    pub at: UnixMillis,
    /// The failover that starts from the images, if any.
    pub resumed_by: Option<FailoverId>,
}

/// The state of a rewind in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRewind {
    /// The failover that begins once the VM has stopped.
    pub(crate) next: Option<Rewind>,
    /// The failover ID (lineage) under which the other site stores the VM's replica. Set if the VM was a primary here,
    /// or was becoming one. This site keeps the right to run the VM, and the other site sees only changed data.
    pub(crate) under: Option<FailoverId>,
}

/// A start block on the old volumes of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeBar {
    /// The host that writes the volumes.
    pub by: MemberId,
    /// The failover by which the VM left the volumes, or the token of its restore.
    pub left_by: FailoverId,
    /// The blocked volumes.
    pub volumes: Vec<LaunchImage>,
    /// The responses of the other hosts: `None` if the host has blocked the volumes, or else its error.
    pub answers: BTreeMap<MemberId, Option<Refusal>>,
}

/// What this site knows about the changes of one VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeHistory {
    /// When the first window began. `None` after an import, until a window has ended.
    pub since: Option<UnixMillis>,
    /// The size of each day's largest window, by the number of the day.
    pub maxima: BTreeMap<u64, u64>,
    /// The latest warning, until it is acknowledged.
    pub warning: Option<UnusualChange>,
    /// The held points, in the order of their warnings. Some may have expired.
    pub(crate) held: Vec<ChangeHold>,
    /// The warning about disks that have lost their data, until it is acknowledged.
    pub loss: Since<10, Option<DataLoss>>,
}

/// The range of recovery points created during a failover that was later cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CancelledPoints {
    pub(crate) first: u64,
    /// The exclusive end of the range.
    pub(crate) end: u64,
    pub(crate) at: UnixMillis,
}

/// The node from which the cluster is recovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// The node's member ID.
    pub member: MemberId,
    /// The VMs for which the node has a complete recovery point.
    pub points: BTreeSet<VmId>,
    /// The node's current time.
    pub at: UnixMillis,
}
