//! Chooses the recovery point from which a VM starts.

use landfall_api::shapes::Utc;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::replica_host::{arrival_times, reported_restores};

/// The points of a replica.
#[derive(Clone, Debug, Default)]
pub struct Points {
    /// The listed points, oldest first.
    pub listed: Vec<Point>,
    /// The damage that the replica host reports.
    pub damage: Option<String>,
    /// Whether the second copy has listed them, because the replica host does not answer.
    pub is_from_copy: bool,
    /// With `--before`: the newest number that the replica host had seen by that time.
    pub seen: Option<u64>,
    /// With `--before`: the rewind point of that time.
    pub rewind: Option<Point>,
}

/// The newest point that a VM may start from.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cutoff {
    /// The time by which it must have arrived.
    pub before: Option<UnixMillis>,
    /// Its highest number.
    pub up_to: Option<u64>,
}

impl Cutoff {
    fn admits(self, point: &Point) -> bool {
        self.up_to.is_none_or(|up_to| point.sequence <= up_to)
    }
}

impl Points {
    /// Returns the target of a restore at the primary site, if `vm` starts from that instead of from a later point.
    pub fn restored(&self, state: &State, vm: VmId, cutoff: Cutoff) -> Option<&Point> {
        reported_restores::preferred_point(state, vm, &self.listed, cutoff.before).filter(|point| cutoff.admits(point))
    }

    /// Returns the recovery or rewind point from which `vm` starts unless the command names one.
    pub fn newest(&self, state: &State, vm: VmId, mut cutoff: Cutoff) -> Result<Option<Point>, Refusal> {
        cutoff.before.take_if(|_| planted::is(Bug::BeforeIgnored));
        if let Some(restored) = self.restored(state, vm, cutoff) {
            return Ok(Some(restored.clone()));
        }
        let points: Vec<Point> = self.listed.iter().filter(|point| cutoff.admits(point)).cloned().collect();
        let listed = arrival_times::newest_before(state, vm, &points, cutoff.before, self.seen);
        let rewind = self.rewind.iter().filter(|point| cutoff.admits(point));
        let chosen = rewind.chain(listed).max_by_key(|point| point.sequence);
        if let Some((time, point)) = cutoff.before.zip(chosen) {
            arrival_times::check_not_undone(state, vm, &points, time, point)?;
        }
        Ok(chosen.cloned())
    }
}

pub(super) fn reachable(points: &[Point]) -> impl Iterator<Item = &Point> {
    points.iter().filter(|point| point.state != PointState::Unreachable)
}

/// Returns the error for a VM of a run that has no point, or none from `before` that time.
pub fn no_point_error(before: Option<UnixMillis>) -> Refusal {
    let message = before.map_or("the VM has no recovery point yet".to_owned(), |time| {
        format!("the VM has no recovery point from before {}", Utc(time))
    });
    Refusal::new(Class::Refused, codes::NO_POINT, message)
        .remedy("run `landfall point list VM` to see the VM's recovery points")
}

/// Returns the error for a command whose `requested` point, by default the newest, is not among `points`.
pub fn point_not_found_error(points: &[Point], requested: Option<u64>) -> Refusal {
    let listed: Vec<String> = reachable(points).map(|point| point.sequence.to_string()).collect();
    let requested = requested.map_or_else(|| "newest".to_owned(), |point| point.to_string());
    Refusal::not_found("point", &requested).remedy(match listed.is_empty() {
        true => "wait for the initial replication to finish; there is no recovery point yet".to_owned(),
        false => format!("choose one of these recovery points: {}", listed.join(", ")),
    })
}
