//! Going back in time: a VM's trail, labelled points, and restores.

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, NodeName, UnixMillis, VmId};
use landfall_proto::message::rewind::{ROWS_MAX, TrailListing, Which, Window};
use landfall_proto::model::{HeldPoint, HoldReason};
use serde::{Deserialize, Serialize};

use super::Utc;
use super::point::PointStatus;

/// `point list --from --to`: which ticks are to be listed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct TrailQuery {
    /// The earliest arrival; by default the trail's beginning.
    pub from: Option<Utc>,
    /// The latest; by default its end.
    pub to: Option<Utc>,
    /// The most rows, 0 to 1,000, which is the default. If there are more ticks, a row stands for several.
    pub rows: Option<u16>,
}

impl TrailQuery {
    /// Refused if it ends before it begins.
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

/// The past of a VM, as the holder of its replica has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TrailStatus {
    /// The VM.
    pub uuid: VmId,
    /// The site of the replica, unless it is this one.
    pub site: Option<Fqdn>,
    /// The holder.
    pub node: NodeName,
    /// The setting `rewind` there; null if it is off.
    pub rewind_seconds: Option<u64>,
    /// When the oldest tick arrived.
    pub first_at: Option<Utc>,
    /// When the newest one did.
    pub last_at: Option<Utc>,
    /// How many ticks there are.
    pub ticks: u64,
    /// The room that they take on each node with a copy.
    pub stored_bytes: u64,
    /// The latest 100 times without a tick, oldest first.
    pub gaps: Vec<TrailGap>,
    /// The ticks that were asked for, oldest first.
    pub rows: Vec<TrailRow>,
    /// The recovery points, oldest first.
    pub points: Vec<PointStatus>,
    /// Their labels.
    pub labels: Vec<PointLabel>,
}

/// A time that a trail does not reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TrailGap {
    /// The last tick before it.
    pub from: Utc,
    /// The first one after it, or the trail's end.
    pub to: Utc,
    /// Whether damage is the cause.
    pub is_damage: bool,
}

/// One tick, or several in a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TrailRow {
    /// The number of the last of them, as `--point` takes it.
    pub point: u64,
    /// When that arrived.
    pub at: Utc,
    /// How many they are.
    pub ticks: u64,
    /// The bytes that they changed. Trimmed and zeroed blocks do not count.
    pub bytes: u64,
}

/// What keeps a point for a time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointLabel {
    /// The point.
    pub point: u64,
    /// What it is called.
    pub label: String,
    /// When it goes.
    pub until: Utc,
    /// Whether it undoes a restore.
    pub undoes: bool,
}

impl TrailStatus {
    /// What the holder at `site` has answered.
    pub fn of(uuid: VmId, site: Option<Fqdn>, listing: TrailListing) -> Self {
        let TrailListing { node, rewind_seconds, trail, points, mut labels } = listing;
        labels.retain(|label| {
            points.iter().any(|one| (one.sequence, one.root) == (label.point.sequence, label.point.root))
        });
        let (first_at, last_at) = trail.span.map(|(first, last)| (Utc(first), Utc(last))).unzip();
        let gaps =
            trail.gaps.iter().map(|gap| TrailGap { from: Utc(gap.from), to: Utc(gap.to), is_damage: gap.is_damage });
        let rows = trail.rows.iter();
        let rows =
            rows.map(|row| TrailRow { point: row.sequence, at: Utc(row.at), ticks: row.ticks, bytes: row.bytes });
        let labels = labels.into_iter().map(|one| PointLabel {
            point: one.point.sequence,
            label: one.text,
            until: Utc(one.until),
            undoes: one.undoes,
        });
        Self {
            uuid,
            site,
            node,
            rewind_seconds,
            first_at,
            last_at,
            ticks: trail.ticks,
            stored_bytes: trail.stored_bytes,
            gaps: gaps.collect(),
            rows: rows.collect(),
            points: points.into_iter().map(Into::into).collect(),
            labels: labels.collect(),
        }
    }
}

/// Why a point stays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PointHolds {
    /// The other site, if the point is there.
    pub site: Option<Fqdn>,
    /// Its number.
    pub point: u64,
    /// Whether a failover has left it behind, so that the VM does not descend from it.
    pub is_abandoned: bool,
    /// The reasons.
    pub holds: Vec<HoldStatus>,
}

/// One reason for which a point stays.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct HoldStatus {
    /// The reason.
    pub reason: HoldReason,
    /// When it ends at the latest, if it has a date.
    pub until: Option<Utc>,
}

impl PointHolds {
    /// What the holder at `site` has answered.
    pub fn of(site: Option<Fqdn>, held: HeldPoint) -> Self {
        let holds = held.holds.into_iter().map(|hold| HoldStatus { reason: hold.reason, until: hold.until.map(Utc) });
        Self { site, point: held.point, is_abandoned: held.is_abandoned, holds: holds.collect() }
    }
}

/// `vm unbar`: gives up images that a restore or a failback has left half written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VmUnbar {
    /// Confirms it.
    pub yes: bool,
}

/// The answer of `vm unbar`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmUnbarred {
    /// The VM.
    pub uuid: VmId,
    /// What has become of its images.
    pub summary: String,
}

/// A point or a tick, by one of two ways.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PointChoice {
    /// The newest that had arrived by this time.
    pub before: Option<Utc>,
    /// The one with this number.
    pub point: Option<u64>,
}

impl PointChoice {
    /// Refused unless exactly one is given.
    pub fn which(&self) -> Result<Which, Refusal> {
        match (self.before, self.point) {
            (Some(time), None) => Ok(Which::Before(time.0)),
            (None, Some(number)) => Ok(Which::Number(number)),
            _ => Err(Refusal::invalid("before", "", "specify exactly one of 'before' (a time) and 'point' (a number)")),
        }
    }
}

/// `point create`: a point of this moment, which stays for a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PointCreate {
    /// What it is called.
    pub label: String,
    /// For how long it stays; by default a week.
    pub keep_seconds: Option<u64>,
}

/// `vm restore`: gives a VM an older state, wherever it runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct VmRestore {
    /// The newest point or tick that had arrived by this time.
    pub before: Option<Utc>,
    /// Instead: the one with this number. Together with `before`, that time only says which site has the point.
    pub point: Option<u64>,
    /// The VM's name, as a confirmation.
    pub name: Option<String>,
    /// Confirms without it.
    pub yes: bool,
    /// Only says what would be done.
    pub dry_run: bool,
}
