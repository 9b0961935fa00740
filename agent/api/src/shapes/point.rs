//! Types for recovery points, the rewind journal (*rewind journal*) and its rewind points (*ticks*), restores, exports
//! and seeds. A seed is an initial replication carried on a drive instead of the network.

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Fqdn, NodeName, UnixMillis, VmId, VmName};
use landfall_proto::message::control::{Consistency, Point, PointState};
use landfall_proto::message::rewind::{JournalListing, ROWS_MAX, Which, Window};
use landfall_proto::model::{Advice, HeldPoint, HoldReason};
use serde::{Deserialize, Serialize};

use crate::shapes::values::RootHex;
use crate::shapes::{Utc, WaitSeconds};

/// The request of `point remove`, which deletes points from all hosts of this site, including kept points.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PointRemove {
    /// The numbers of the points to remove.
    pub points: Vec<u64>,
    /// Instead of `points`, removes all points at least this old, except the newest and any that a VM runs from.
    pub older_than_seconds: Option<u64>,
    /// Reports which points would be removed, without removing them.
    pub dry_run: bool,
}

/// The response to `point remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointsRemoved {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The removed points.
    pub points: Vec<u64>,
    /// The removed points that were retained by `keep_days`.
    pub kept: Vec<u64>,
    /// The disk space freed on each host.
    pub freed_bytes: BTreeMap<NodeName, u64>,
    /// Replica hosts that were unreachable and therefore still have the points.
    pub silent: Vec<NodeName>,
}

/// A recovery point, as listed by `point list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointStatus {
    /// The sequence number, which orders points and is the value of `--point`.
    pub point: u64,
    /// When the point was taken, by the sender's clock.
    pub taken_at: Utc,
    /// The point's consistency: `crash`, `application` or `off`.
    pub consistency: Consistency,
    /// The size of the changes in this point, excluding trimmed and zeroed blocks.
    pub bytes: u64,
    /// The root hash of the content of all disks.
    pub root: RootHex,
    /// The hosts believed to have an intact copy of the point.
    pub copies: Vec<NodeName>,
    /// The hosts on which the point is damaged.
    pub damaged_at: Vec<NodeName>,
    /// When the point was last read back and checked against its root hash, or null if never.
    pub verified_at: Option<Utc>,
    /// Whether the point can be restored: `listed`, `unconfirmed`, `unreachable` or `damaged`. A lost point is still
    /// shown until its retention expires.
    pub state: PointState,
    /// Whether the point is retained when a newer one arrives. If not, it is merged into the next point.
    pub stays: bool,
    /// For a kept point, which the primary cannot remove: when this site received it, by this site's clock.
    #[serde(default)]
    pub kept_at: Option<Utc>,
}

impl From<Point> for PointStatus {
    fn from(point: Point) -> Self {
        let Point { sequence, taken_at, consistency, bytes, root, copies, state, stays, verified_at, .. } = point;
        let (taken_at, root, verified_at) = (taken_at.into(), root.into(), verified_at.map(Utc::from));
        let (damaged_at, kept_at) = (Vec::new(), None);
        Self {
            point: sequence,
            taken_at,
            consistency,
            bytes,
            root,
            copies,
            damaged_at,
            verified_at,
            state,
            stays,
            kept_at,
        }
    }
}

/// The request of `point diff`, which finds the byte ranges that differ between two recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PointDiff {
    /// The first point to compare.
    pub from: u64,
    /// The second point to compare.
    pub to: u64,
    /// The maximum number of ranges to list across all disks.
    #[serde(default = "default_range_limit")]
    pub limit: u32,
}

/// The default number of ranges that `point diff` lists, about one or two screens.
pub const RANGES_LISTED: u32 = 100;

fn default_range_limit() -> u32 {
    RANGES_LISTED
}

/// The response to `point diff`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointDifference {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The first point compared.
    pub from: u64,
    /// The second point compared.
    pub to: u64,
    /// The disks that exist in either point, sorted by target.
    pub disks: Vec<DiskDifference>,
}

/// The differences on one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiskDifference {
    /// The disk.
    pub target: DiskTarget,
    /// The disk's size in the `from` point, or 0 if it is absent.
    pub from_bytes: u64,
    /// The disk's size in the `to` point, or 0 if it is absent.
    pub to_bytes: u64,
    /// The total size of the 4 KiB blocks that differ.
    pub differing_bytes: u64,
    /// The ranges that differ, in ascending order.
    pub ranges: Vec<ByteRange>,
    /// The number of ranges beyond the limit. They still count toward `differing_bytes`.
    pub left_out: u64,
}

/// A byte range of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ByteRange {
    /// The offset of the first byte.
    pub offset: u64,
    /// The length of the range.
    pub bytes: u64,
}

/// The request of `point export`, which writes each disk of a point as a raw image on the replica host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PointExport {
    /// The recovery point, by default the newest.
    #[serde(default)]
    pub point: Option<u64>,
    /// The absolute path of the output directory, which is created if needed. Existing images are never overwritten.
    pub dir: PathBuf,
    /// The maximum time to wait, after which the export continues in the background. Unlimited by default.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `point export`, sent once all images are on disk and verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointExported {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The exported recovery point.
    pub point: u64,
    /// The root hash against which the images were verified.
    pub root: RootHex,
    /// The replica host on which the images were written.
    #[serde(default)]
    pub node: Option<NodeName>,
    /// The images, in the order of the VM's disks.
    pub files: Vec<ExportedFile>,
}

/// The request of `point verify`, which reads back every copy of a point and checks it against its hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PointVerify {
    /// The recovery point, by default the newest.
    #[serde(default)]
    pub point: Option<u64>,
    /// How long to wait for the verification. Without a wait, each request returns the current progress.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `point verify`. A damaged point instead gives a `damaged` error with the host, disk and range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointProof {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The recovery point being verified.
    pub point: u64,
    /// The expected root hash.
    pub root: RootHex,
    /// The total size of the point's disks.
    pub bytes: u64,
    /// The number of bytes read so far on the replica host.
    pub read_bytes: u64,
    /// When the point was verified on the replica host, or null while verification is in progress.
    pub verified_at: Option<Utc>,
    /// The damage repaired on the replica host and the copies used, or null if there was none.
    pub repaired: Option<String>,
    /// The result for each host that has a copy, starting with the replica host.
    pub copies: Vec<CopyProof>,
}

/// The verification result for one host's copy of a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyProof {
    /// The host's name.
    pub node: NodeName,
    /// The number of bytes read so far.
    pub read_bytes: u64,
    /// When the copy was verified. Null if verification is in progress or not possible.
    pub verified_at: Option<Utc>,
    /// The damage repaired and the copies used, or null if there was none.
    pub repaired: Option<String>,
    /// Why the copy could not be read, if so.
    pub fault: Option<String>,
}

/// One exported disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ExportedFile {
    /// The disk.
    pub target: DiskTarget,
    /// The path of the raw image.
    pub path: PathBuf,
    /// The size of the image.
    pub bytes: u64,
    /// The BLAKE3 hash of the image, as `b3sum` prints it.
    pub root: RootHex,
}

/// The request of `point list --from --to`, which lists the rewind points in a period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(rename = "TrailQuery"))]
pub struct JournalQuery {
    /// The earliest arrival time to include. Defaults to the start of the journal.
    pub from: Option<Utc>,
    /// The latest arrival time to include. Defaults to the end of the journal.
    pub to: Option<Utc>,
    /// The maximum number of rows, 0 to 1,000 (the default). Rewind points are grouped to fit.
    pub rows: Option<u16>,
}

impl JournalQuery {
    /// Returns the period to list. Fails if it ends before it starts, or if `rows` is too large.
    pub fn window(&self) -> Result<Window, Refusal> {
        let (from, to) = (self.from.map_or(UnixMillis(0), |at| at.0), self.to.map_or(UnixMillis(u64::MAX), |at| at.0));
        match self.rows.unwrap_or(ROWS_MAX) {
            _ if to < from => {
                Err(Refusal::invalid("to", &Utc(to).to_string(), &format!("specify a time after {}", Utc(from))))
            }
            rows @ ..=ROWS_MAX => Ok(Window { from, to, rows }),
            rows => Err(Refusal::invalid("rows", &rows.to_string(), "request at most 1000 rows")),
        }
    }
}

/// A VM's rewind journal and recovery points, as reported by its replica host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "TrailStatus"))]
pub struct JournalStatus {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The site that stores the replica, or null for this site.
    pub site: Option<Fqdn>,
    /// The replica host.
    pub node: NodeName,
    /// The replica site's `rewind` setting, or null if rewind is off.
    pub rewind_seconds: Option<u64>,
    /// When the oldest rewind point arrived.
    pub first_at: Option<Utc>,
    /// When the newest rewind point arrived.
    pub last_at: Option<Utc>,
    /// The number of rewind points.
    #[serde(rename = "ticks")]
    pub rewind_points: u64,
    /// The disk space that the journal uses on each host that has a copy.
    pub stored_bytes: u64,
    /// The latest 100 gaps in the journal, oldest first.
    pub gaps: Vec<JournalGap>,
    /// The requested rewind points, oldest first.
    pub rows: Vec<JournalRow>,
    /// The recovery points, oldest first.
    pub points: Vec<PointStatus>,
    /// The labels of the recovery points.
    pub labels: Vec<PointLabel>,
    /// If `site` is set, the commands that test the VM and fail it over there. Each accepts `--point`.
    #[serde(default)]
    pub advice: Vec<Advice>,
}

/// A period that the rewind journal does not cover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "TrailGap"))]
pub struct JournalGap {
    /// The time of the last rewind point before the gap.
    pub from: Utc,
    /// The time of the first rewind point after the gap, or the end of the journal.
    pub to: Utc,
    /// Whether the gap was caused by damaged data.
    pub is_damage: bool,
}

/// One rewind point, or a group of consecutive rewind points.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "TrailRow"))]
pub struct JournalRow {
    /// The number of the row's last rewind point, as accepted by `--point`.
    pub point: u64,
    /// When the row's last rewind point arrived.
    pub at: Utc,
    /// The number of rewind points in the row.
    #[serde(rename = "ticks")]
    pub rewind_points: u64,
    /// The size of the row's changes, excluding trimmed and zeroed blocks.
    pub bytes: u64,
}

/// A label that retains a recovery point for a limited time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointLabel {
    /// The labelled recovery point.
    pub point: u64,
    /// The text of the label.
    pub label: String,
    /// When the label expires.
    pub until: Utc,
    /// Whether the point was saved so that a restore can be undone.
    pub undoes: bool,
}

impl JournalStatus {
    /// Converts the listing from the replica host at `site` (`None` for this site), dropping labels whose points no
    /// longer exist.
    pub fn of(uuid: VmId, site: Option<Fqdn>, listing: JournalListing) -> Self {
        let JournalListing { node, rewind_seconds, journal, points, mut labels } = listing;
        labels.retain(|label| {
            points.iter().any(|entry| (entry.sequence, entry.root) == (label.point.sequence, label.point.root))
        });
        let (first_at, last_at) = journal.span.map(|(first, last)| (Utc(first), Utc(last))).unzip();
        let gaps = journal.gaps.iter().map(|gap| JournalGap {
            from: Utc(gap.from),
            to: Utc(gap.to),
            is_damage: gap.is_damage,
        });
        let rows = journal.rows.iter();
        let rows = rows.map(|row| JournalRow {
            point: row.sequence,
            at: Utc(row.at),
            rewind_points: row.rewind_points,
            bytes: row.bytes,
        });
        let labels = labels.into_iter().map(|entry| PointLabel {
            point: entry.point.sequence,
            label: entry.text,
            until: Utc(entry.until),
            undoes: entry.undoes,
        });
        Self {
            uuid,
            site,
            node,
            rewind_seconds,
            first_at,
            last_at,
            rewind_points: journal.rewind_points,
            stored_bytes: journal.stored_bytes,
            advice: Vec::new(),
            gaps: gaps.collect(),
            rows: rows.collect(),
            points: points.into_iter().map(Into::into).collect(),
            labels: labels.collect(),
        }
    }
}

/// The reasons why a recovery point is retained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointHolds {
    /// The site that stores the point, or null for this site.
    pub site: Option<Fqdn>,
    /// The point's number.
    pub point: u64,
    /// Whether a failover abandoned the point, so that the VM no longer descends from it.
    pub is_abandoned: bool,
    /// The reasons.
    pub holds: Vec<HoldStatus>,
}

/// One reason why a recovery point is retained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HoldStatus {
    /// The reason.
    pub reason: HoldReason,
    /// The latest time until which the reason applies, if it expires.
    pub until: Option<Utc>,
}

impl PointHolds {
    /// Converts the report from the replica host at `site` (`None` for this site).
    pub fn of(site: Option<Fqdn>, held: HeldPoint) -> Self {
        let holds = held.holds.into_iter().map(|hold| HoldStatus { reason: hold.reason, until: hold.until.map(Utc) });
        Self { site, point: held.point, is_abandoned: held.is_abandoned, holds: holds.collect() }
    }
}

/// The request of `vm unbar`, which abandons images that a restore or failback left partly written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VmUnbar {
    /// Confirms the request.
    pub yes: bool,
}

/// The response to `vm unbar`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmUnbarred {
    /// The VM's UUID.
    pub uuid: VmId,
    /// A description of what happened to the VM's images.
    pub summary: String,
}

/// Selects a recovery point or rewind point, either by time or by number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PointChoice {
    /// Selects the newest point that had arrived by this time.
    pub before: Option<Utc>,
    /// Selects the point with this number.
    pub point: Option<u64>,
}

impl PointChoice {
    /// Returns the selection. Fails unless exactly one of `before` and `point` is set.
    pub fn which(&self) -> Result<Which, Refusal> {
        match (self.before, self.point) {
            (Some(time), None) => Ok(Which::Before(time.0)),
            (None, Some(number)) => Ok(Which::Number(number)),
            _ => Err(Refusal::invalid("before", "", "specify exactly one of 'before' (a time) and 'point' (a number)")),
        }
    }
}

/// The request of `point create`, which takes a recovery point now and retains it for a given time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PointCreate {
    /// The point's label.
    pub label: String,
    /// How long to retain the point. Defaults to one week.
    pub keep_seconds: Option<u64>,
}

/// The request of `vm restore`, which reverts a VM's disks to an earlier point, wherever the VM runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VmRestore {
    /// Restores the newest recovery point or rewind point that had arrived by this time.
    pub before: Option<Utc>,
    /// Restores the point with this number. If `before` is also set, it only determines which site has the point.
    pub point: Option<u64>,
    /// The VM's name, as a confirmation.
    pub name: Option<String>,
    /// Confirms the request without `name`.
    pub yes: bool,
    /// Reports what would be done, without changing anything.
    pub dry_run: bool,
}

/// The request of `vm restore`, with all options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RestoreStart {
    /// The point and the confirmation.
    pub restore: VmRestore,
    /// Writes the differences in batches if there is not enough disk space to log them all first.
    pub in_place: bool,
    /// Skips saving the VM's current state, so the restore cannot be undone.
    pub no_undo: bool,
    /// Deletes damaged images, to free space for the new ones.
    pub discard_damaged: bool,
    /// The folder on the VM's host for the images that replace damaged ones.
    pub image_dir: Option<PathBuf>,
    /// The disks to overwrite although other disks had their names at that point.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overwrite: Vec<DiskTarget>,
}

/// The request of `vm restore --as`, which makes a point into a new VM and leaves the original alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RestoreAs {
    /// The new VM's name, which no VM of this site may have.
    pub name: VmName,
    /// The point.
    pub from: PointChoice,
    /// The absolute path of the directory in which the new VM gets its own. Defaults to that of the original's images,
    /// or else of libvirt's default pool.
    #[serde(default)]
    pub image_dir: Option<PathBuf>,
    /// Returns the plan, without making the VM.
    #[serde(default)]
    pub dry_run: bool,
}

/// The response to `vm restore --as`, sent once the new VM is defined and its images are verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RestoredAs {
    /// The new VM's UUID, or `None` after a dry run.
    pub uuid: Option<VmId>,
    /// The new VM's name.
    pub name: VmName,
    /// The new VM's host.
    pub node: NodeName,
    /// The recovery point.
    pub point: u64,
    /// When the point was taken.
    pub taken_at: Utc,
    /// The directory of the new VM's files.
    pub dir: PathBuf,
    /// The estimated disk space of its images.
    pub needed_bytes: u64,
    /// What the operator should know, such as the devices that the new VM lacks.
    pub notes: Vec<String>,
}

/// Whether to export or import a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SeedAction {
    /// Writes a seed. Run at the primary site.
    Export,
    /// Loads a seed into the replica. Run at the replica site.
    Import,
}

/// The request of `vm seed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SeedRequest {
    /// Whether to export or import.
    pub action: SeedAction,
    /// The absolute path of the seed's directory on the VM's host or replica host. An export creates the directory and
    /// never overwrites files.
    pub dir: PathBuf,
    /// The maximum time to wait, after which the work continues in the background. Unlimited by default.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `vm seed`, sent once all data is on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Seeded {
    /// The VM's UUID.
    pub uuid: VmId,
    /// Whether the seed was exported or imported.
    pub action: SeedAction,
    /// The host that has the seed's directory.
    pub node: NodeName,
    /// When the disks were captured, by the exporting host's clock.
    pub taken_at: Utc,
    /// The images, in the order of the VM's disks.
    pub files: Vec<ExportedFile>,
}

/// The response to `vm exports`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmExports {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's exports and seeds that are in progress, or that this request stopped.
    pub exports: Vec<ExportStatus>,
    /// The hosts that are unreachable.
    pub silent: Vec<NodeName>,
}

/// An export or seed in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ExportStatus {
    /// The host that has the directory.
    pub node: NodeName,
    /// The command that started the operation, such as `vm seed import`.
    pub command: String,
    /// The directory being written or read.
    pub dir: PathBuf,
    /// When the operation started.
    pub started_at: Utc,
    /// The number of bytes processed, including holes.
    pub done_bytes: u64,
    /// The total size of the disks, or 0 until it is known.
    pub total_bytes: u64,
}
