//! Stores how much each replica's VM usually changes, and the points that are held because it changed much more.

use std::collections::BTreeMap;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::level::{Level, Since};
use landfall_proto::planted::{self, Bug};
use landfall_proto::unusual_change::{ChangeHold, ChangeStep, DataLoss, UnusualChange};
use landfall_proto::{Refusal, feature};
use serde::{Deserialize, Serialize};

use super::replaced_points::REPLACED_POINT_MS;
use super::{Entry, State};
use crate::limits;

/// For how many days a window counts as usual. They include a monthly update.
pub const CHANGE_HISTORY_DAYS: u64 = 35;

/// The maximum number of held points per VM.
const HELD_POINTS_MAX: usize = 2;

/// The same limit for a hold after the loss of a disk. It is higher, so that earlier warnings leave a slot for it.
const HELD_POINTS_AFTER_LOSS_MAX: usize = 4;

/// Returns the most points that the warnings about one VM can hold at `level`.
pub(super) fn held_points_max(level: Level) -> usize {
    if level >= feature::DESCENT { HELD_POINTS_AFTER_LOSS_MAX } else { HELD_POINTS_MAX }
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
    held: Vec<ChangeHold>,
    /// The warning about disks that have lost their data, until it is acknowledged.
    pub loss: Since<10, Option<DataLoss>>,
}

/// Returns what this site knows about the changes of `vm`, once its first window has ended or a hold
/// was imported.
pub fn change_history(state: &State, vm: VmId) -> Option<&ChangeHistory> {
    state.site.changes.get(&vm)
}

/// Returns the unexpired holds of `vm`, in the order of their warnings.
pub fn change_holds(state: &State, vm: VmId, now: UnixMillis) -> Vec<ChangeHold> {
    let held = change_history(state, vm).into_iter().flat_map(|history| &history.held);
    held.filter(|hold| now < hold.until).copied().collect()
}

impl ChangeHistory {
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
        if let Some((point, arrived_at)) = change.point {
            self.hold(ChangeHold { point, arrived_at, until: change.until }, HELD_POINTS_MAX, now);
        }
    }

    fn acknowledge(&mut self, now: UnixMillis) {
        (self.warning, self.loss) = (None, Since(None));
        for hold in self.held.iter_mut().filter(|hold| hold.until == ChangeHold::UNTIL_ACKNOWLEDGED) {
            hold.until = UnixMillis(now.0.saturating_add(REPLACED_POINT_MS));
        }
    }

    /// Like [`Self::hold`], but takes the slot of an acknowledged loss if none is free. The first slots may belong to
    /// warnings about the amount of change, whose holds a primary site must not be able to end.
    fn hold_for_loss(&mut self, new: ChangeHold, limit: usize, now: UnixMillis) {
        self.hold(new, limit, now);
        if self.held.iter().all(|hold| hold.point != new.point)
            && let Some(acknowledged) =
                (HELD_POINTS_MAX..self.held.len()).find(|slot| self.held[*slot].until != ChangeHold::UNTIL_ACKNOWLEDGED)
        {
            self.held.remove(acknowledged);
            self.held.push(new);
        }
    }

    /// Adds `new`, unless `limit` other points are held.
    fn hold(&mut self, new: ChangeHold, limit: usize, now: UnixMillis) {
        self.held.retain(|hold| now < hold.until);
        if planted::is(Bug::HoldDisplaced) && self.held.len() == HELD_POINTS_MAX {
            self.held.remove(0);
        }
        if let Some(hold) = self.held.iter_mut().find(|hold| hold.point == new.point) {
            hold.until = hold.until.max(new.until);
        } else if self.held.len() < limit {
            self.held.push(new);
        }
    }
}

impl State {
    /// Adds the holds of an imported folder to those that `vm` still has here. The folder does not say how much the VM
    /// usually changes, so the VM learns that again.
    pub(super) fn import_holds(&mut self, entry: Entry, vm: VmId, holds: impl Iterator<Item = ChangeHold>) {
        let loss = change_history(self, vm).map(|history| history.loss.clone()).unwrap_or_default();
        let mut history = ChangeHistory { held: change_holds(self, vm, entry.at), loss, ..ChangeHistory::default() };
        holds.for_each(|hold| history.hold(hold, held_points_max(self.level), entry.at));
        if !history.held.is_empty() {
            self.site.changes.put(vm, history);
        }
    }

    /// Raises the warning about `loss`, or adds its disks to the present one, which names the earlier point.
    pub(super) fn warn_of_loss(&mut self, entry: Entry, vm: VmId, mut loss: DataLoss, hold: ChangeHold) {
        let mut history = change_history(self, vm).cloned().unwrap_or_default();
        let is_repeated =
            history.loss.0.as_ref().is_some_and(|earlier| loss.disks.iter().all(|disk| earlier.disks.contains(disk)));
        // A scratch disk that is emptied again and again leaves a slot for the loss of another disk.
        history.hold_for_loss(hold, HELD_POINTS_AFTER_LOSS_MAX - usize::from(is_repeated), entry.at);
        if let Some(earlier) = history.loss.0.take() {
            loss.disks.retain(|disk| !earlier.disks.contains(disk));
            loss = DataLoss { disks: [earlier.disks, loss.disks].concat(), ..earlier };
        }
        loss.disks.truncate(limits::DISKS);
        self.site.changes.put(vm, ChangeHistory { loss: Since(Some(loss)), ..history });
    }

    pub(super) fn apply_change_step(&mut self, entry: Entry, vm: VmId, step: &ChangeStep) -> Result<(), Refusal> {
        if let ChangeStep::Replace(_, replacement) = step {
            self.require_replica(vm)?;
            self.record_replacement(entry, vm, replacement);
        }
        if let ChangeStep::Measure { since, .. } | ChangeStep::Warn(UnusualChange { since, .. }) = step {
            self.require_replica(vm)?;
            let history = change_history(self, vm).cloned().unwrap_or_default();
            self.site.changes.put(vm, ChangeHistory { since: history.since.or(Some(*since)), ..history });
        }
        if let Some(history) = self.site.changes.edit(&vm) {
            match step {
                ChangeStep::Measure { day, bytes, .. } => history.measure(*day, *bytes),
                ChangeStep::Warn(change) => history.warn(*change, entry.at),
                ChangeStep::Acknowledge => history.acknowledge(entry.at),
                ChangeStep::Replace(..) => {}
                ChangeStep::Release(points) => history.held.retain(|hold| !points.contains(&hold.point)),
            }
        }
        self.forget_unreplicated_changes(entry.at);
        Ok(())
    }

    /// Deletes the rows of VMs that are no longer replicated and have no unexpired hold. A replica's files outlast its
    /// replication, and a held point must stay held in them.
    pub(super) fn forget_unreplicated_changes(&mut self, now: UnixMillis) {
        let is_unused = |vm: &VmId| self.replicated(*vm).is_none() && change_holds(self, *vm, now).is_empty();
        let unused: Vec<VmId> = self.site.changes.keys().copied().filter(is_unused).collect();
        for vm in unused {
            self.site.changes.take(&vm);
        }
        self.forget_expired_holds(now);
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;

    use landfall_proto::model::{Command, PointName, SiteChange};

    use super::super::fixture::{Bench, vm};
    use super::super::replica_record::replica_record;
    use super::*;

    const UNTIL: UnixMillis = UnixMillis(u64::MAX / 2);

    fn point(sequence: u64) -> PointName {
        PointName { sequence, root: Root([1; 32]) }
    }

    fn step(bench: &mut Bench, step: ChangeStep) {
        bench.ok(Command::Site(Box::new(SiteChange::Changes(vm(1).id, step))));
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
        bench.ok(Command::Raise(Level::OWN));
        bench.acknowledged(1, r1, &[r2]);
        bench
    }

    #[test]
    fn later_unusual_write_warning_does_not_evict_a_recovery_point_kept_by_an_earlier_one() {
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
    fn acknowledging_an_unusual_write_warning_keeps_the_preceding_recovery_point_protected() {
        let mut bench = with_replica();
        warn(&mut bench, 3);
        step(&mut bench, ChangeStep::Acknowledge);
        assert_eq!(change_history(&bench.state, vm(1).id).unwrap().warning, None);
        assert_eq!(held(&bench, UnixMillis(0)), [3]);
        let record = replica_record(&bench.state, vm(1).id, UnixMillis(0), 1000).unwrap();
        assert_eq!(record.points.held, [ChangeHold { point: point(3), arrived_at: UnixMillis(5), until: UNTIL }]);
    }

    #[test]
    fn retention_hold_on_a_recovery_point_survives_replica_removal() {
        let mut bench = with_replica();
        warn(&mut bench, 3);
        bench.ok(Command::RemoveReplica { vm: vm(1).id, primary: None });
        assert_eq!(held(&bench, UnixMillis(0)), [3]);
    }

    #[test]
    fn write_volume_history_of_a_removed_vm_is_deleted_once_its_retention_holds_expire() {
        let (mut bench, [r1, ..]) = Bench::ready();
        bench.ok(Command::Raise(Level::OWN));
        [1, 2].into_iter().for_each(|number| _ = bench.acknowledged(number, r1, &[]));
        warn(&mut bench, 3);
        let remove = |number| Command::RemoveReplica { vm: vm(number).id, primary: None };
        let changes = |number, step| Command::Site(Box::new(SiteChange::Changes(vm(number).id, step)));
        let measure = changes(2, ChangeStep::Measure { since: UnixMillis(9), day: 0, bytes: 1 });
        let has_row_after = |mut bench: Bench, at: u64, command: Command| {
            bench.at = at;
            bench.ok(command);
            change_history(&bench.state, vm(1).id).is_some()
        };
        assert!(has_row_after(bench.clone(), UNTIL.0, measure.clone()), "a replicated VM keeps its history");
        assert!(!has_row_after(bench.clone(), UNTIL.0, remove(1)));

        bench.ok(remove(1));
        for command in [measure, remove(2)] {
            assert!(has_row_after(bench.clone(), UNTIL.0 - 1, command.clone()));
            assert!(!has_row_after(bench.clone(), UNTIL.0, command));
        }
        assert!(!has_row_after(bench, UNTIL.0 - 1, changes(1, ChangeStep::Release(vec![point(3)]))));
    }

    #[test]
    fn write_volume_history_keeps_the_daily_maximum_for_recent_days() {
        let mut history = ChangeHistory::default();
        for day in 0..100 {
            history.measure(day, 7);
            history.measure(day, 2);
        }
        assert_eq!(history.maxima, (64..100).map(|day| (day, 7)).collect::<BTreeMap<u64, u64>>());
    }
}
