//! The *record* of a replica: what a site knows about it beyond the manifest. It is stored beside the replica's files,
//! so that a new installation can import them (invariant R24).
//!
//! These types are a file format. Never change a serialized name, and give each new field a default.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{ClusterName, DiskTarget, Epoch, Fqdn, MemberId, Position, StorageName, UnixMillis, VmId, VmName};
use crate::level::Since;
use crate::model::{
    Addresses, BehindReport, Divergence, Failover, FailoverId, Frequency, GuestNetwork, KnownDisk, Label, PointName,
    Provenance, ReportedRestore, RuleServers, Subnet, VmPlan, VmSpec,
};
use crate::unusual_change::{ChangeHold, Comparisons};

/// The content of a replica's `record` file. It holds no key or secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// The cluster ID of the site that wrote the record. `None` for defaults that stand in for a missing record.
    pub installation: Option<u128>,
    /// That site's settings and its terms for the home site, as `key=value`. They are shown, and never applied.
    pub settings: Vec<String>,
    /// Whether the folder was up to date when the record was written.
    pub standing: Standing,
    /// The replica's epoch, which orders the copies of one installation.
    pub epoch: Epoch,
    /// The VM.
    pub vm: VmSpec,
    /// The site that sends the VM.
    pub home: Fqdn,
    /// The display name of that site.
    pub home_name: Option<ClusterName>,
    /// The replication interval.
    pub frequency: Frequency,
    /// The number of older recovery points.
    pub recovery_points: u8,
    /// How the VM is started.
    pub start: StartRecord,
    /// The marks and ancestry of the recovery points.
    pub points: PointsRecord,
    /// The VM's earlier failovers.
    pub lineage: LineageRecord,
    /// The VM's failover to the site, if any.
    pub failover: Option<FailoverRecord>,
    /// The VM's three sites, if it has a third one.
    #[serde(default)]
    pub extension: Option<crate::extension::ExtensionRecord>,
}

/// Whether a replica's folder is up to date, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// The folder has all acknowledged data.
    Current,
    /// The replica continued on another host.
    Moved,
    /// The VM's replication was disabled.
    Ended,
    /// The VM became a VM of the site, by a reversal or by `site adopt`. It may still use the images of its failover.
    Local,
    /// The newest point was being made from the VM's old disks, which may be half written.
    Unfinished,
}

/// The boot order and network settings of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StartRecord {
    /// The boot order and resources.
    pub plan: Option<VmPlan>,
    /// The failover addresses, by adapter name.
    pub addresses: BTreeMap<String, Addresses>,
    /// The network configuration that the guest reported at its home site.
    pub guest_network: Option<GuestNetwork>,
    /// The subnet mapping rules for the home site.
    pub rules: Vec<MappingRule>,
    /// When the VM was deleted at its home site.
    pub gone_since: Option<UnixMillis>,
}

/// A subnet mapping rule with its gateways and DNS servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappingRule {
    /// The subnet at the home site.
    pub from: Subnet,
    /// The subnet at the replica site.
    pub to: Subnet,
    /// The servers in that subnet.
    pub servers: RuleServers,
}

/// What the committed state says about a replica's recovery points.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PointsRecord {
    /// Until when each point is retained, apart from its labels and holds.
    pub expiry: BTreeMap<u64, UnixMillis>,
    /// The daily and weekly points.
    pub kept: Vec<KeptRecord>,
    /// The labelled points.
    pub labels: Vec<Label>,
    /// The arrival times.
    pub dates: Vec<(PointName, UnixMillis)>,
    /// The periods in which the VM ran at the site, which determine the abandoned points.
    pub stays: Vec<Stay>,
    /// The latest fork.
    pub fork: Option<Fork>,
    /// The points of cancelled failovers: the first number, the number after the last, and the time of cancellation.
    pub cancelled: Vec<(u64, u64, UnixMillis)>,
    /// The identities of the disks, by the first point to which they apply.
    pub disks: BTreeMap<u64, Vec<KnownDisk>>,
    /// The retention of the rewind journal.
    pub rewind_seconds: Option<u64>,
    /// The branch that is newer than all points, after a failback without recovery points.
    pub last_images: Option<LastImagesRecord>,
    /// A restore that no recovery point has followed yet.
    pub restore: Option<ReportedRestore>,
    /// The home site's report that its disks are older than the replica.
    pub behind: Option<BehindReport>,
    /// The points that are held because an unusual change followed them.
    pub held: Vec<ChangeHold>,
    /// The points that lack writes to the VM's volumes, or may.
    pub comparisons: Since<10, Comparisons>,
}

/// A daily or weekly point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptRecord {
    /// The point.
    pub point: PointName,
    /// When it arrived.
    pub at: UnixMillis,
    /// The VM at that time, if it differs from the present one.
    pub vm: Option<VmSpec>,
}

/// A period in which a VM ran at this site without creating recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stay {
    /// The point from which the VM started.
    pub from: u64,
    /// The start time, or 0 if it is unknown or the VM has always run here.
    pub since: UnixMillis,
    /// The first point that descends from this stay, or `None` while the stay continues.
    pub next: Option<u64>,
}

impl Stay {
    /// Returns true if this stay abandoned `point`, so that the VM does not descend from it.
    pub fn abandons(&self, point: u64) -> bool {
        point > self.from && self.next.is_none_or(|next| point < next)
    }
}

/// A fork of a replica: an existing recovery point that is listed again as the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The point that is listed once more.
    pub from: PointName,
    /// The new number of the point.
    pub number: u64,
    /// The instance of the failed-over VM whose points follow the fork, or `None` if the primary's points do.
    pub run: Option<FailoverId>,
    /// The point number of the first fork since the primary last sent a change set.
    pub first: u64,
    /// When the fork was committed.
    pub at: UnixMillis,
}

/// The images that a failback without recovery points left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastImagesRecord {
    /// The branch that contains the images.
    pub branch: FailoverId,
    /// The point on which they are based.
    pub base: PointName,
    /// The images are newer than all points up to this number.
    pub newer_than: u64,
    /// When the VM left.
    pub at: UnixMillis,
    /// The failover that has started from the images.
    pub resumed_by: Option<FailoverId>,
}

/// What the home site must recognize when the sites meet again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LineageRecord {
    /// False until the home site has confirmed `descends_from`, which folders of earlier versions do not record.
    pub is_known: bool,
    /// The failover from which the home site's version of the VM descends.
    pub descends_from: Option<FailoverId>,
    /// The VM's original home and old copies, if a third site is involved.
    pub provenance: Option<Provenance>,
    /// The last planned failover that was accepted or declined, as a position in the home site's log.
    pub last_handover: Option<Position>,
}

/// A failover to the site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverRecord {
    /// The failover.
    #[serde(rename = "promotion")]
    pub row: Failover,
    /// The VM's current run, whose images are in `run-<id>`.
    pub run: FailoverId,
    /// The point that backs those images.
    pub run_point: Option<PointName>,
    /// The VM as it runs, once that differs from the VM at its home site.
    pub vm: Option<VmSpec>,
    /// The disks that are not replicated.
    pub excluded: Vec<DiskTarget>,
    /// Whether the VM was stopped on purpose.
    pub stays_off: bool,
    /// Whether the home site may be compromised.
    pub is_home_suspect: bool,
    /// Whether a failback was about to hand the VM back. The record may then have missed that it did.
    pub is_leaving: bool,
    /// What is known about the version at the home site.
    pub divergence: Option<Divergence>,
    /// The run during which the home site started the VM too, and when.
    pub taken_over: Option<(FailoverId, UnixMillis)>,
    /// The branch with the home site's old copy, if a failback has overwritten that.
    pub overwritten: Option<FailoverId>,
}

/// How an imported failover continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resumption {
    /// The VM is still running.
    Running,
    /// The VM starts from the images of its run, which have its newest writes.
    Images,
    /// The images are missing or outdated, so the VM starts from the point with this number and capture time.
    Point(u64, UnixMillis),
}

/// A replica's folder that becomes a replica of this site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderImport {
    /// The host that has the folder.
    pub host: MemberId,
    /// The folder's storage location.
    pub storage: StorageName,
    /// The folder's record, adapted to what the folder contains.
    pub record: ReplicaRecord,
    /// The number of the newest point.
    pub newest: u64,
    /// Whether the definition or start command in the folder is trusted.
    pub is_trusted: bool,
    /// How the recorded failover continues.
    pub resumption: Option<Resumption>,
    /// The ID of the new run, should the VM have to start from a point.
    pub next_instance: FailoverId,
}

/// A committed step of `storage import`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportStep {
    /// Creates the replica.
    Import(Box<FolderImport>),
    /// Trusts the imported definition.
    Trust,
    /// Names the home site of a folder that did not record one.
    Home(Fqdn),
    /// Records the home site and its lineage, as that site has reported them.
    Confirm(Fqdn, Option<FailoverId>),
}

/// A summary of a replica's folder on a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundFolder {
    /// The VM's ID.
    pub vm: VmId,
    /// The VM's name, if it is recorded.
    pub name: Option<VmName>,
    /// The storage location.
    pub storage: StorageName,
    /// The folder's path.
    pub path: String,
    /// The installation that last used the folder, if it is recorded.
    pub installation: Option<u128>,
    /// The VM's home site, if it is recorded.
    pub home: Option<Fqdn>,
    /// Whether the folder is up to date.
    pub standing: Standing,
    /// The replica's epoch at that installation.
    pub epoch: Epoch,
    /// The number and capture time of the newest point, or why the points cannot be listed.
    pub newest: Result<(u64, UnixMillis), String>,
    /// Whether the folder has the images of a failover.
    pub has_images: bool,
}

/// One page of a host's replica folders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundFolders {
    /// The folders, sorted by VM.
    pub folders: Vec<FoundFolder>,
    /// Whether another page follows.
    pub has_more: bool,
    /// Why storage locations could not be listed.
    pub unlisted: Vec<String>,
}

/// A request to a host to import one of its folders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRequest {
    /// The VM.
    pub vm: VmId,
    /// The folder's storage location.
    pub storage: StorageName,
    /// The home site, for a folder that does not record one.
    pub home: Option<Fqdn>,
    /// The VM as its home site describes it, which replaces the start command in the folder, and the failover from
    /// which that site's version descends.
    pub placed: Option<(VmSpec, Option<FailoverId>)>,
    /// Whether the operator trusts the folder.
    pub is_trusted: bool,
    /// Whether to check the folder without importing it.
    pub dry_run: bool,
}

/// The result of an [`ImportRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportReport {
    /// Whether the VM is failed over.
    pub is_failed_over: bool,
    /// What the operator should know about the VM.
    pub notes: Vec<String>,
    /// The settings of the installation that wrote the folder.
    pub settings: Vec<String>,
}
