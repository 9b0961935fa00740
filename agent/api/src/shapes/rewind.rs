//! Types for the rewind journal (*trail*), its rewind points (*ticks*), labelled recovery points and restores.

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, NodeName, UnixMillis, VmId};
use landfall_proto::message::rewind::{ROWS_MAX, TrailListing, Which, Window};
use landfall_proto::model::{HeldPoint, HoldReason};
use serde::{Deserialize, Serialize};

use super::Utc;
use super::point::PointStatus;

/// The request of `point list --from --to`, which lists the rewind points in a period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct TrailQuery {
    /// The earliest arrival time to include. Defaults to the start of the journal.
    pub from: Option<Utc>,
    /// The latest arrival time to include. Defaults to the end of the journal.
    pub to: Option<Utc>,
    /// The maximum number of rows, 0 to 1,000 (the default). Rewind points are grouped to fit.
    pub rows: Option<u16>,
}

impl TrailQuery {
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
pub struct TrailStatus {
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
    pub ticks: u64,
    /// The disk space that the journal uses on each host that has a copy.
    pub stored_bytes: u64,
    /// The latest 100 gaps in the journal, oldest first.
    pub gaps: Vec<TrailGap>,
    /// The requested rewind points, oldest first.
    pub rows: Vec<TrailRow>,
    /// The recovery points, oldest first.
    pub points: Vec<PointStatus>,
    /// The labels of the recovery points.
    pub labels: Vec<PointLabel>,
}

/// A period that the rewind journal does not cover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TrailGap {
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
pub struct TrailRow {
    /// The number of the row's last rewind point, as accepted by `--point`.
    pub point: u64,
    /// When the row's last rewind point arrived.
    pub at: Utc,
    /// The number of rewind points in the row.
    pub ticks: u64,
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

impl TrailStatus {
    /// Converts the listing from the replica host at `site` (`None` for this site), dropping labels whose points no
    /// longer exist.
    pub fn of(uuid: VmId, site: Option<Fqdn>, listing: TrailListing) -> Self {
        let TrailListing { node, rewind_seconds, trail, points, mut labels } = listing;
        labels.retain(|label| {
            points.iter().any(|entry| (entry.sequence, entry.root) == (label.point.sequence, label.point.root))
        });
        let (first_at, last_at) = trail.span.map(|(first, last)| (Utc(first), Utc(last))).unzip();
        let gaps =
            trail.gaps.iter().map(|gap| TrailGap { from: Utc(gap.from), to: Utc(gap.to), is_damage: gap.is_damage });
        let rows = trail.rows.iter();
        let rows =
            rows.map(|row| TrailRow { point: row.sequence, at: Utc(row.at), ticks: row.ticks, bytes: row.bytes });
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
            ticks: trail.ticks,
            stored_bytes: trail.stored_bytes,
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
