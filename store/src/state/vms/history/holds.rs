//! Holds recovery points whose successors may have lost or damaged data.
//!
//! The newest point is held for a week when content that may not descend from it takes its place (invariant R26): after a
//! resync that found differences, from another primary site, or from another version of the VM at a third site. A point is
//! also held if the VM then changed much more than usual. Disabling and enabling a VM loses no hold.

use landfall_proto::id::{DiskTarget, UnixMillis, VmId};
use landfall_proto::level::{Level, Since};
use landfall_proto::model::{KnownDisk, SeenDisk};
use landfall_proto::planted::{self, Bug};
use landfall_proto::unusual_change::{ChangeHold, ChangeStep, DataLoss, Replacement, UnusualChange};
use landfall_proto::{Refusal, feature};

use crate::limits;
use crate::state::vms::record::{VmEditor, VmRecord};
use crate::state::vms::values::ChangeHistory;

pub(super) const DAY_MS: u64 = 86_400_000;

/// How long a replaced point is retained. Its operator should notice within a week, and it uses space.
pub const REPLACED_POINT_MS: u64 = 7 * DAY_MS;

/// How many of a VM's latest holds remain, besides the first of each day. Volumes are resynced after each start, so a
/// VM that restarts in a loop would otherwise fill its replica.
pub const LATEST_HOLDS: usize = 3;

fn is_current(since: UnixMillis, now: UnixMillis) -> bool {
    now.0 < since.0.saturating_add(REPLACED_POINT_MS)
}

/// For how many days a window counts as usual. They include a monthly update.
pub const CHANGE_HISTORY_DAYS: u64 = 35;

/// The maximum number of held points per VM.
const HELD_POINTS_MAX: usize = 2;

/// The same limit for a hold after the loss of a disk. It is higher, so that earlier warnings leave a slot for it.
const HELD_POINTS_AFTER_LOSS_MAX: usize = 4;

/// Returns the most points that the warnings about one VM can hold at `level`.
pub(crate) fn held_points_max(level: Level) -> usize {
    if level >= feature::DESCENT { HELD_POINTS_AFTER_LOSS_MAX } else { HELD_POINTS_MAX }
}

impl ChangeHistory {
    pub(super) fn measure(&mut self, day: u64, bytes: u64) {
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

impl VmRecord<'_> {
    /// Returns the unexpired holds on replaced points of the VM: each point's number, and when its hold began.
    pub fn replaced_holds(self, now: UnixMillis) -> Vec<(u64, UnixMillis)> {
        self.replaced_points().into_iter().flatten().copied().filter(|(_, since)| is_current(*since, now)).collect()
    }

    /// Returns the unexpired holds of the VM, in the order of their warnings.
    pub fn change_holds(self, now: UnixMillis) -> Vec<ChangeHold> {
        let held = self.change_history().into_iter().flat_map(|history| &history.held);
        held.filter(|hold| now < hold.until).copied().collect()
    }
}

impl VmEditor<'_> {
    /// Holds the point numbered `point`. Never fails, because a hold must not stall replication.
    pub(crate) fn hold_replaced_point(&mut self, vm: VmId, point: u64) {
        let mut held = self.vm(vm).replaced_holds(self.entry.at);
        // The week starts again, because the point is still the newest if an earlier transfer has failed.
        held.pop_if(|(number, _)| *number == point);
        if held.iter().all(|(number, _)| *number != point) {
            held.push((point, self.entry.at));
        }
        let day = |position: usize| held[position].1.0 / DAY_MS;
        let stays = |position: &usize| {
            position + LATEST_HOLDS >= held.len() || (0..*position).all(|earlier| day(earlier) != day(*position))
        };
        self.vms.replaced.put(vm, (0..held.len()).filter(stays).map(|position| held[position]).collect());
    }

    fn record_replacement(&mut self, vm: VmId, replacement: &Replacement) {
        let Replacement { point, arrived_at, next, emptied } = replacement;
        self.hold_replaced_point(vm, point.sequence);
        self.break_forwarded_history(vm, 0);
        let disks_at = |point: u64| self.vm(vm).disks_at(point).map_or(Vec::new(), |row| row.disks.to_vec());
        let (before, after) = (disks_at(point.sequence), next.map(disks_at).unwrap_or_default());
        let id_before = |target: &DiskTarget| before.iter().find(|disk| disk.target == *target).map(|disk| disk.id);
        // Disks that have swapped their names have lost nothing.
        let is_renamed =
            |target: &DiskTarget| after.iter().any(|disk| Some(disk.id) == id_before(target) && disk.target != *target);
        let disks: Vec<DiskTarget> = emptied.iter().filter(|target| !is_renamed(target)).cloned().collect();
        if disks.is_empty() {
            return;
        }
        let is_other_disk = |disk: &KnownDisk| disks.contains(&disk.target) && Some(disk.id) == id_before(&disk.target);
        if let Some(next) = next.filter(|_| after.iter().any(is_other_disk)) {
            let identify = |disk: &KnownDisk| SeenDisk {
                target: disk.target.clone(),
                image: disk.image.filter(|_| !is_other_disk(disk)),
                keeps_data: !is_other_disk(disk),
            };
            self.record_disks(vm, next, next, &Vec::from_iter(after.iter().map(identify)));
        }
        let hold = ChangeHold { point: *point, arrived_at: *arrived_at, until: ChangeHold::UNTIL_ACKNOWLEDGED };
        self.warn_of_loss(vm, DataLoss { since: self.entry.at, point: *point, disks }, hold);
    }

    /// Deletes the rows whose holds have all expired.
    fn forget_expired_holds(&mut self, now: UnixMillis) {
        if self.site.level >= feature::DESCENT {
            self.vms.replaced.remove_where(|_, held| !held.iter().any(|(_, since)| is_current(*since, now)));
        }
    }

    /// Adds the holds of an imported folder to those that `vm` still has here. The folder does not say how much the VM
    /// usually changes, so the VM learns that again.
    pub(crate) fn import_holds(&mut self, vm: VmId, holds: impl Iterator<Item = ChangeHold>) {
        let loss = self.vm(vm).change_history().map(|history| history.loss.clone()).unwrap_or_default();
        let mut history =
            ChangeHistory { held: self.vm(vm).change_holds(self.entry.at), loss, ..ChangeHistory::default() };
        holds.for_each(|hold| history.hold(hold, held_points_max(self.site.level), self.entry.at));
        if !history.held.is_empty() {
            self.vms.changes.put(vm, history);
        }
    }

    /// Raises the warning about `loss`, or adds its disks to the present one, which names the earlier point.
    fn warn_of_loss(&mut self, vm: VmId, mut loss: DataLoss, hold: ChangeHold) {
        let mut history = self.vm(vm).change_history().cloned().unwrap_or_default();
        let is_repeated =
            history.loss.0.as_ref().is_some_and(|earlier| loss.disks.iter().all(|disk| earlier.disks.contains(disk)));
        // A scratch disk that is emptied again and again leaves a slot for the loss of another disk.
        history.hold_for_loss(hold, HELD_POINTS_AFTER_LOSS_MAX - usize::from(is_repeated), self.entry.at);
        if let Some(earlier) = history.loss.0.take() {
            loss.disks.retain(|disk| !earlier.disks.contains(disk));
            loss = DataLoss { disks: [earlier.disks, loss.disks].concat(), ..earlier };
        }
        loss.disks.truncate(limits::DISKS);
        self.vms.changes.put(vm, ChangeHistory { loss: Since(Some(loss)), ..history });
    }

    pub(crate) fn apply_change_step(&mut self, vm: VmId, step: &ChangeStep) -> Result<(), Refusal> {
        if let ChangeStep::Replace(_, replacement) = step {
            self.vm(vm).require_replica()?;
            self.record_replacement(vm, replacement);
        }
        if let ChangeStep::Compare(_, step) = step {
            self.vm(vm).require_replica()?;
            self.apply_comparison_step(vm, *step);
        }
        if let ChangeStep::Measure { since, .. } | ChangeStep::Warn(UnusualChange { since, .. }) = step {
            self.vm(vm).require_replica()?;
            self.vms.changes.edit_or_default(vm).since.get_or_insert(*since);
        }
        if let Some(history) = self.vms.changes.edit(&vm) {
            match step {
                ChangeStep::Measure { day, bytes, .. } => history.measure(*day, *bytes),
                ChangeStep::Warn(change) => history.warn(*change, self.entry.at),
                ChangeStep::Acknowledge => history.acknowledge(self.entry.at),
                ChangeStep::Replace(..) | ChangeStep::Compare(..) => {}
                ChangeStep::Release(points) => history.held.retain(|hold| !points.contains(&hold.point)),
            }
        }
        self.forget_unreplicated_changes(self.entry.at);
        Ok(())
    }

    /// Deletes the rows of VMs that are no longer replicated and have no unexpired hold. A replica's files outlast its
    /// replication, and a held point must stay held in them.
    pub(crate) fn forget_unreplicated_changes(&mut self, now: UnixMillis) {
        let is_unused = |vm: &VmId| self.vm(*vm).spec().is_none() && self.vm(*vm).change_holds(now).is_empty();
        let unused: Vec<VmId> = self.vms.changes.keys().copied().filter(is_unused).collect();
        for vm in unused {
            self.vms.changes.take(&vm);
        }
        self.forget_expired_holds(now);
    }
}
