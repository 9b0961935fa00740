//! Stores how much each replica's VM usually changes, and the points that are held because it changed much more.

use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::internal::{ChangeStep, UnusualChange};
use landfall_proto::model::PointName;
use landfall_proto::planted::{self, Bug};
use serde::{Deserialize, Serialize};

use super::{Entry, State};

/// For how many days a window counts as usual. They include a monthly update.
pub const CHANGE_HISTORY_DAYS: u64 = 35;

/// The maximum number of held points per VM.
const HELD_POINTS_MAX: usize = 2;

/// What this site knows about the changes of one VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeHistory {
    /// When the first window began.
    pub since: UnixMillis,
    /// The size of each day's largest window, by the number of the day.
    pub maxima: BTreeMap<u64, u64>,
    /// The latest warning, until it is acknowledged.
    pub warning: Option<UnusualChange>,
    /// The held points, in the order of their warnings. Some may have expired.
    held: Vec<ChangeHold>,
}

/// A recovery point that is held because an unusual change followed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeHold {
    /// The point.
    pub point: PointName,
    /// When it arrived at this site.
    pub arrived_at: UnixMillis,
    /// When the hold expires.
    pub until: UnixMillis,
}

/// Returns what this site knows about the changes of `vm`, once its first window has ended.
pub fn change_history(state: &State, vm: VmId) -> Option<&ChangeHistory> {
    state.site.changes.get(&vm)
}

/// Returns the unexpired holds of `vm`, in the order of their warnings.
pub fn change_holds(state: &State, vm: VmId, now: UnixMillis) -> Vec<ChangeHold> {
    let held = change_history(state, vm).into_iter().flat_map(|history| &history.held);
    held.filter(|hold| now < hold.until).copied().collect()
}

impl ChangeHistory {
    pub(super) fn holds_nothing(&self) -> bool {
        self.held.is_empty()
    }

    fn measure(&mut self, day: u64, bytes: u64) {
        let maximum = self.maxima.entry(day).or_default();
        *maximum = bytes.max(*maximum);
        // Bounded by count and not by age, so that a clock that jumps ahead does not erase the history.
        if self.maxima.len() as u64 > CHANGE_HISTORY_DAYS + 1 {
            self.maxima.pop_first();
        }
    }

    fn warn(&mut self, change: UnusualChange, now: UnixMillis) {
        self.warning = Some(change);
        self.held.retain(|hold| now < hold.until);
        let Some((point, arrived_at)) = change.point else { return };
        if planted::is(Bug::HoldDisplaced) && self.held.len() == HELD_POINTS_MAX {
            self.held.remove(0);
        }
        if let Some(hold) = self.held.iter_mut().find(|hold| hold.point == point) {
            hold.until = hold.until.max(change.until);
        } else if self.held.len() < HELD_POINTS_MAX {
            self.held.push(ChangeHold { point, arrived_at, until: change.until });
        }
    }
}

impl State {
    pub(super) fn apply_change_step(&mut self, entry: Entry, vm: VmId, step: &ChangeStep) -> Result<(), Refusal> {
        if let ChangeStep::Measure { since, .. } | ChangeStep::Warn(UnusualChange { since, .. }) = step {
            self.require_replica(vm)?;
            if !self.site.changes.contains(&vm) {
                self.site.changes.put(vm, ChangeHistory { since: *since, ..ChangeHistory::default() });
            }
        }
        if let Some(history) = self.site.changes.edit(&vm) {
            match step {
                ChangeStep::Measure { day, bytes, .. } => history.measure(*day, *bytes),
                ChangeStep::Warn(change) => history.warn(*change, entry.at),
                ChangeStep::Acknowledge => history.warning = None,
                ChangeStep::Release(points) => history.held.retain(|hold| !points.contains(&hold.point)),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;
    use landfall_proto::level::{Form, Level};
    use landfall_proto::model::{Command, SiteChange};

    use super::super::fixture::{Bench, vm};
    use super::super::replica_record::replica_record;
    use super::*;

    const UNTIL: UnixMillis = UnixMillis(u64::MAX / 2);

    fn point(sequence: u64) -> PointName {
        PointName { sequence, root: Root([1; 32]) }
    }

    fn step(bench: &mut Bench, step: ChangeStep) {
        bench.ok(Command::Site(Form, Box::new(SiteChange::Changes(Form, vm(1).id, step))));
    }

    fn warn(bench: &mut Bench, sequence: u64) {
        let (since, point) = (UnixMillis(9), Some((point(sequence), UnixMillis(5))));
        step(bench, ChangeStep::Warn(UnusualChange { since, bytes: 9, previous_maximum: 1, point, until: UNTIL }));
    }

    fn held(bench: &Bench, now: UnixMillis) -> Vec<u64> {
        change_holds(&bench.state, vm(1).id, now).iter().map(|hold| hold.point.sequence).collect()
    }

    fn with_replica() -> Bench {
        let (mut bench, [r1, r2, _]) = Bench::ready();
        bench.ok(Command::Raise(Form, Level::OWN));
        bench.acknowledged(1, r1, &[r2]);
        bench
    }

    #[test]
    fn a_later_warning_displaces_no_hold() {
        let mut bench = with_replica();
        for sequence in [3, 3, 4, 5] {
            warn(&mut bench, sequence);
        }
        assert_eq!(held(&bench, UnixMillis(0)), [3, 4], "a hold was displaced");
        step(&mut bench, ChangeStep::Release(vec![point(3)]));
        warn(&mut bench, 6);
        assert_eq!(held(&bench, UnixMillis(0)), [4, 6]);
        assert!(held(&bench, UNTIL).is_empty());
    }

    #[test]
    fn an_acknowledged_warning_keeps_its_hold_also_in_the_record_for_an_import() {
        let mut bench = with_replica();
        warn(&mut bench, 3);
        step(&mut bench, ChangeStep::Acknowledge);
        assert_eq!(change_history(&bench.state, vm(1).id).unwrap().warning, None);
        assert_eq!(held(&bench, UnixMillis(0)), [3]);
        let record = replica_record(&bench.state, vm(1).id, UnixMillis(0), 1000).unwrap();
        assert_eq!(record.points.expiry.get(&3), Some(&UNTIL));
    }

    #[test]
    fn a_hold_outlasts_the_removal_of_its_replica() {
        let mut bench = with_replica();
        warn(&mut bench, 3);
        bench.ok(Command::RemoveReplica { vm: vm(1).id, primary: None });
        assert_eq!(held(&bench, UnixMillis(0)), [3]);
    }

    #[test]
    fn the_history_keeps_the_largest_window_of_each_recent_day() {
        let mut history = ChangeHistory::default();
        for day in 0..100 {
            history.measure(day, 7);
            history.measure(day, 2);
        }
        assert_eq!(history.maxima, (64..100).map(|day| (day, 7)).collect::<BTreeMap<u64, u64>>());
    }
}
