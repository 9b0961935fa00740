//! Tracks which recovery points a VM and its disks descend from.
//!
//! A *stay* is a period in which a VM runs at the site that stores its points. Starting from an older point abandons
//! the later ones. No new points arrive until the replica is forked or the VM leaves.
//!
//! ```text
//!   points   3   4   5   6                9   10
//!                |   '---'-- abandoned    |
//!                '-- the VM's stay here --'
//! ```
//!
//! A failed-over VM adds its *own points* to the replica it started from. A change set always applies to the newest
//! point, so a *fork* first lists the start point again under a new number.
//! If the failover is cancelled, a second fork makes the primary's last point the newest again.
//!
//! ```text
//!   3   4   5   6                       12 = 6    13 ...   the primary's points
//!       '--------- 8 = 4   9   10                          the VM's own points, after a failover from point 4
//! ```
//!
//! A disk keeps its identity if its image is attached under another target name, or if its target gets a new image with
//! the same data. The identity ends at the first point without the disk. A disk that is attached but excluded from
//! replication stays in the rows under a placeholder name, so it keeps its identity until it is included again.

use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, Position, UnixMillis, VmId};
use landfall_proto::model::{Answer, DiskId, FailoverId, ImageName, KnownDisk, Outcome, SeenDisk, StayStep, TakenIn};
use landfall_proto::replica_record::{Fork, Stay};

use crate::limits;
use crate::state::introduced;
use crate::state::vms::errors::failover_changed_error;
use crate::state::vms::facts::Lifetime;
use crate::state::vms::record::{VmEditor, VmRecord};
use crate::state::vms::values::CancelledPoints;

/// A placeholder for the newest point when its number is unknown.
pub(crate) const FROM_NEWEST: u64 = u64::MAX;

/// The start of the placeholder names. No point has a disk of such a name, so a restore never matches one.
const EXCLUDED_PREFIX: &str = "landfall-excluded-";

/// Appends the `images` that the VM has attached but does not replicate. Only the same image continues such a disk,
/// because nothing is known about its data.
pub fn append_excluded_disks(seen: &mut Vec<SeenDisk>, images: impl IntoIterator<Item = ImageName>) {
    let placeholder = |(number, image): (usize, ImageName)| {
        let target = format!("{EXCLUDED_PREFIX}{number}").parse().ok()?;
        Some(SeenDisk { target, image: Some(image), keeps_data: false })
    };
    let free_slots = limits::DISKS.saturating_sub(seen.len());
    seen.extend(images.into_iter().take(free_slots).enumerate().filter_map(placeholder));
}

/// Returns true if `disk` was recorded by [`append_excluded_disks`].
pub(crate) fn is_excluded(disk: &KnownDisk) -> bool {
    disk.target.as_str().starts_with(EXCLUDED_PREFIX)
}

/// The disks shared by a range of recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskRow<'a> {
    /// The number of the first point in the range.
    pub first: u64,
    /// The disks, or empty if their record was pruned.
    pub disks: &'a [KnownDisk],
}

/// Assigns each disk in `seen` the ID of the matching disk in `before`, or a new ID based on the log position `now`.
fn assign_disk_ids(before: &[KnownDisk], seen: &[SeenDisk], now: Position) -> Vec<KnownDisk> {
    let has_image = |old: &KnownDisk, disk: &SeenDisk| old.image.is_some() && old.image == disk.image;
    let mut used_ids = Vec::new();
    let mut identified = Vec::new();
    for (place, disk) in (0..).zip(seen) {
        let by_image = before.iter().find(|old| has_image(old, disk));
        let has_moved = |old: &&KnownDisk| seen.iter().any(|other| has_image(old, other));
        let by_data = before.iter().find(|old| old.target == disk.target && disk.keeps_data && !has_moved(old));
        let existing_id = by_image.or(by_data).map(|old| old.id).filter(|id| !used_ids.contains(id));
        let id = existing_id.unwrap_or(DiskId { first_seen: now, place });
        used_ids.push(id);
        identified.push(KnownDisk { id, target: disk.target.clone(), image: disk.image });
    }
    identified
}

impl<'a> VmRecord<'a> {
    /// Returns true if the last stay of the VM is open or ends after `point`.
    fn has_stay_beyond(self, point: u64) -> bool {
        self.stays().last().is_some_and(|stay| stay.next.is_none_or(|next| next > point))
    }

    /// Returns the open stay of the VM, if the VM is at this site.
    pub fn present_stay(self) -> Option<Stay> {
        let is_here = self.has_vm_itself() || self.returning().is_some() || !self.replica().is_some();
        self.stays().last().copied().filter(|stay| stay.next.is_none() && is_here)
    }

    /// Returns the stays from which the VM descends, newest first. Omits stays that were later abandoned.
    pub fn own_stays(self) -> Vec<Stay> {
        self.own_stays_at(UnixMillis(u64::MAX))
    }

    /// Returns the stays from which the VM descended at `time`. A stay that began later is ignored only if it is part of
    /// the VM's current time at this site, during which an operator may still find that the chosen point was too old.
    pub fn own_stays_at(self, time: UnixMillis) -> Vec<Stay> {
        let first_own = self.first_own_point().unwrap_or(u64::MAX);
        let is_included = |stay: &Stay| stay.since <= time || stay.next.is_some_and(|next| next < first_own);
        let mut ancestors = Vec::from_iter(self.present_stay().filter(is_included));
        for stay in self.stays().iter().rev().filter(|stay| is_included(stay)) {
            if stay.next.is_some_and(|next| ancestors.last().is_none_or(|later| next <= later.from)) {
                ancestors.push(*stay);
            }
        }
        ancestors
    }

    /// Returns when the VM was rolled back, if it ran here at `time` and then restarted from an earlier point.
    pub fn given_up_at(self, time: UnixMillis) -> Option<UnixMillis> {
        self.stays().windows(2).find_map(|pair| {
            let [stay, after] = pair else { return None };
            let covers = stay.since.0 > 0 && (stay.since..after.since).contains(&time);
            (covers && after.from <= stay.from).then_some(after.since)
        })
    }

    /// Returns true if the replica has been forked for the current instance of the failed-over VM.
    pub fn has_forked(self) -> bool {
        self.running().is_some_and(|running| self.fork().is_some_and(|fork| fork.run == Some(running.id)))
    }

    /// Returns true if the failed-over VM is currently replicated into its replica at this site.
    pub fn makes_own_points(self) -> bool {
        let is_open = self.failover().is_some_and(|failover| !failover.state.is_over());
        is_open && self.has_forked() && (self.moves_in_as().is_none() || self.site.level >= introduced::SENDING_AHEAD)
    }

    /// Returns the first point number created by the failed-over VM, or `None` once the primary's points resume.
    pub fn first_own_point(self) -> Option<u64> {
        self.fork().filter(|fork| fork.run.is_some()).map(|fork| fork.first)
    }

    /// Returns true if the failover of the VM was cancelled and the replica has yet to fork back to the primary's point.
    pub fn must_fork_back(self) -> bool {
        let is_at_rest = self.replica().is_some_and(|replica| replica.seeding.is_none());
        self.first_own_point().is_some() && is_at_rest && !self.is_pinned()
    }

    /// Returns the cancellation time if `point` was created during a cancelled failover of the VM.
    pub fn cancelled_at(self, point: u64) -> Option<UnixMillis> {
        let mut ranges = self.cancelled_points().into_iter().flatten();
        ranges.find(|points| (points.first..points.end).contains(&point)).map(|points| points.at)
    }

    /// Returns true if `point` was created at this site, during the current or a cancelled failover of the VM.
    pub fn is_own_point(self, point: u64) -> bool {
        self.first_own_point().is_some_and(|first| point >= first) || self.cancelled_at(point).is_some()
    }

    /// Returns the disk history of the VM, oldest first.
    pub fn disk_rows(self) -> impl DoubleEndedIterator<Item = DiskRow<'a>> {
        self.vms
            .disks
            .range((self.id, 0)..=(self.id, u64::MAX))
            .map(|((_, first), disks)| DiskRow { first: *first, disks })
    }

    /// Returns the row that covers `point`, or `None` if the point predates all rows.
    pub fn disks_at(self, point: u64) -> Option<DiskRow<'a>> {
        self.disk_rows().rfind(|row| row.first <= point)
    }

    /// Returns true if recording the disks `seen` for `point` would change the state.
    pub fn are_new_disks(self, point: u64, seen: &[SeenDisk]) -> bool {
        let is_known =
            |row: DiskRow<'_>| row.first <= point && assign_disk_ids(row.disks, seen, self.site.applied) == row.disks;
        !self.disk_rows().next_back().is_some_and(is_known) || self.has_stay_beyond(point)
    }
}

impl VmEditor<'_> {
    fn change_stays(&mut self, vm: VmId, change: impl FnOnce(&mut Vec<Stay>)) {
        let mut stays = self.vm(vm).stays().to_vec();
        change(&mut stays);
        if stays.len() > limits::STAYS {
            // Without the oldest stay, the ancestry of earlier points is unknown, so treat them all as abandoned.
            stays.remove(0);
            stays[0] = Stay { from: 0, since: UnixMillis(0), ..stays[0] };
        }
        if stays.is_empty() { drop(self.vms.stays.take(&vm)) } else { self.vms.stays.put(vm, stays) }
    }

    /// Ends all stays at `point`, which the primary has sent. The primary may have restarted its numbering.
    fn end_stays_at(&mut self, vm: VmId, point: u64) {
        self.change_stays(vm, |stays| {
            stays.retain(|stay| stay.from < point);
            stays.iter_mut().for_each(|stay| stay.next = Some(stay.next.map_or(point, |next| next.min(point))));
        });
    }

    /// Removes the open stay of `vm`, so that it no longer abandons any points.
    pub(crate) fn cancel_stay(&mut self, vm: VmId) {
        self.change_stays(vm, |stays| _ = stays.pop_if(|stay| stay.next.is_none()));
    }

    /// Records that `vm` starts at this site from point `from`.
    pub(crate) fn begin_stay(&mut self, vm: VmId, from: u64) {
        if self.site.level >= introduced::STAYS {
            self.prune_point_history();
            self.cancel_stay(vm);
            let stay = Stay { from, since: self.entry.wall, next: None };
            self.change_stays(vm, |stays| stays.push(stay));
        }
    }

    fn end_stay(&mut self, vm: VmId, import: &TakenIn) {
        let fallback = Stay { from: import.point.saturating_sub(1), since: UnixMillis(0), next: None };
        let stay = self.vm(vm).present_stay().unwrap_or(fallback);
        let stay = Stay { from: if stay.from == FROM_NEWEST { fallback.from } else { stay.from }, ..stay };
        let next = Some(import.point.saturating_add(import.is_abandoned.into()));
        self.cancel_stay(vm);
        self.change_stays(vm, |stays| stays.push(Stay { next, ..stay }));
        let disks = &import.disks[..import.disks.len().min(limits::DISKS)];
        self.record_disks(vm, import.point, stay.from, disks);
    }

    /// Records a fork that relists point `from` as `number`, abandoning the points in between.
    fn fork_stay(&mut self, vm: VmId, from: u64, number: u64) {
        let since = self.vm(vm).present_stay().map(|stay| stay.since);
        // Relisting the newest point advances the number by two. Only a larger step abandons points.
        if since.is_some() || number - from > 2 {
            self.cancel_stay(vm);
            let stay = Stay { from, since: since.unwrap_or(self.entry.wall), next: Some(number) };
            self.change_stays(vm, |stays| stays.push(stay));
        }
        self.inherit_disks(vm, from, number);
    }

    /// Records that point `number` has the same disks as point `from`.
    pub(crate) fn inherit_disks(&mut self, vm: VmId, from: u64, number: u64) {
        if let Some(row) = self.vm(vm).disks_at(from).filter(|row| !row.disks.is_empty()) {
            let as_unchanged =
                |disk: &KnownDisk| SeenDisk { target: disk.target.clone(), image: disk.image, keeps_data: true };
            // An excluded disk does not go back to `from`, and may have been replaced since.
            let is_inherited = |disk: &&KnownDisk| self.site.level < introduced::DISK_EXCLUSION || !is_excluded(disk);
            let seen: Vec<SeenDisk> = row.disks.iter().filter(is_inherited).map(as_unchanged).collect();
            self.record_disks(vm, number, from, &seen);
        }
    }

    /// Ends the stay of `vm` once the replica host has imported the disks left by failover `id` as a recovery point.
    pub(crate) fn finish_disk_import(&mut self, vm: VmId, id: FailoverId, import: &TakenIn) -> Answer {
        if self.vms.returns.get(&vm).is_some_and(|back| back.id == id) {
            self.end_stay(vm, import);
        }
        self.finish_demotion(vm, id)
    }

    /// Ends the current stay at `point`, which contains the VM's writes, and begins a new stay from that point.
    pub(crate) fn continue_stay(&mut self, vm: VmId, point: u64) {
        let Some(stay) = self.vm(vm).present_stay() else { return };
        // A VM moves to its original images only if its set of disks is unchanged.
        let known_disks = self.vm(vm).disks_at(stay.from).map_or(&[][..], |row| row.disks);
        let disks =
            known_disks.iter().map(|disk| SeenDisk { target: disk.target.clone(), image: None, keeps_data: true });
        let import = TakenIn { point, is_abandoned: false, disks: disks.collect() };
        if import.disks.is_empty() {
            self.end_stays_at(vm, point);
        } else {
            self.end_stay(vm, &import);
        }
        self.begin_stay(vm, point);
    }

    pub(crate) fn apply_stay_step(&mut self, vm: VmId, step: &StayStep) -> Answer {
        match *step {
            StayStep::Fork { epoch, run, from, number } => {
                self.commit_fork(vm, epoch, Fork { from, number, run, first: number, at: self.entry.wall })?;
            }
            StayStep::Disks { point, ref seen } => self.record_failed_over_disks(vm, point, seen)?,
            StayStep::PlanRestart { id, to } => self.plan_restart(vm, id, to)?,
            StayStep::RecallRestart(id) => self.cancel_restart(vm, id),
            StayStep::Restart { epoch, id, to } => self.restart_on_host(vm, epoch, id, to)?,
            StayStep::RestartFrom(id, point) => self.set_restart_point(vm, id, point)?,
            StayStep::Change(run, ref change) => self.apply_stay_change(vm, run, change)?,
            StayStep::Vacated(run, ref host) => self.record_instance_stopped(vm, run, host),
            _ => return Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
        Ok(Outcome::Done)
    }

    fn commit_fork(&mut self, vm: VmId, epoch: Epoch, new: Fork) -> Result<(), Refusal> {
        self.vm(vm).require_replica_epoch(epoch)?;
        let is_due = match self.vm(vm).running() {
            Some(running) => new.run == Some(running.id) && running.point.is_some() && !self.vm(vm).has_forked(),
            None => new.run.is_none() && self.vm(vm).must_fork_back(),
        };
        if !is_due || new.number <= new.from.sequence {
            return Err(failover_changed_error(vm));
        }
        let first = self.vm(vm).first_own_point().unwrap_or(new.number);
        if new.run.is_none() {
            let ranges = self.vms.cancelled.edit_or_default(vm);
            ranges.drain(..ranges.len().saturating_sub(limits::CANCELLED_FAILOVERS - 1));
            ranges.push(CancelledPoints { first, end: new.number, at: self.entry.at });
        }
        self.fork_stay(vm, new.from.sequence, new.number);
        self.break_forwarded_history(vm, new.from.sequence);
        self.vms.forks.put(vm, Fork { first, ..new });
        Ok(())
    }

    fn record_failed_over_disks(&mut self, vm: VmId, point: u64, seen: &[SeenDisk]) -> Result<(), Refusal> {
        let follows_fork = self.vm(vm).fork().is_some_and(|fork| point > fork.number);
        if !self.vm(vm).makes_own_points() || !follows_fork || seen.len() > limits::DISKS {
            return Err(failover_changed_error(vm));
        }
        self.record_disks(vm, point, point - 1, seen);
        Ok(())
    }

    /// Records that `vm` stops creating local recovery points, because it now belongs to this site.
    pub(crate) fn end_own_points(&mut self, vm: VmId) {
        if self.vm(vm).first_own_point().is_some() && self.vm(vm).present_stay().is_none() {
            self.begin_stay(vm, FROM_NEWEST);
        }
        self.abandon_comparison(vm);
        self.forget_forks(vm);
    }

    /// Deletes the fork history of `vm` when its replica is removed or rebuilt.
    pub(crate) fn forget_forks(&mut self, vm: VmId) {
        self.vms.forget(vm, Lifetime::Points);
        self.break_forwarded_history(vm, 0);
    }

    /// Records the disks that are `seen` in `point`, which descends from the point `parent`.
    pub(crate) fn record_disks(&mut self, vm: VmId, point: u64, parent: u64, seen: &[SeenDisk]) {
        let before = self.vm(vm).disks_at(parent).map_or(&[][..], |row| row.disks);
        let disks = assign_disk_ids(before, seen, self.entry.position);
        // Rows from `point` on are stale: their numbers are being reused, or their change set was abandoned.
        let stale: Vec<u64> = self.vm(vm).disk_rows().map(|row| row.first).filter(|first| *first >= point).collect();
        stale.into_iter().for_each(|first| _ = self.vms.disks.take(&(vm, first)));
        let is_same = |old: &KnownDisk, new: &KnownDisk| old.id == new.id && old.target == new.target;
        let has_same_disks = |row: &DiskRow<'_>| {
            row.disks.len() == disks.len() && row.disks.iter().zip(&disks).all(|(old, new)| is_same(old, new))
        };
        let first = self.vm(vm).disks_at(point).filter(has_same_disks).map_or(point, |row| row.first);
        self.vms.disks.put((vm, first), disks);
        let rows: Vec<u64> = self.vm(vm).disk_rows().map(|row| row.first).filter(|first| *first > 0).collect();
        if let Some(oldest) = rows.first().filter(|_| rows.len() > limits::DISK_CHANGES) {
            self.vms.disks.take(&(vm, *oldest));
            self.vms.disks.put((vm, 0), Vec::new());
        }
    }

    pub(crate) fn record_primary_disks(&mut self, vm: VmId, point: u64, seen: &[SeenDisk]) -> Result<(), Refusal> {
        self.vm(vm).require_replica()?;
        self.vm(vm).refuse_failed_over()?;
        self.vm(vm).refuse_returning()?;
        if seen.len() > limits::DISKS || point == 0 {
            return Err(Refusal::invalid("disks", &seen.len().to_string(), "name at most 128 disks of a point"));
        }
        self.prune_point_history();
        self.end_stays_at(vm, point);
        self.record_disks(vm, point, point - 1, seen);
        Ok(())
    }

    /// Prunes the disk history and stays (periods of running here) of unreplicated VMs once the tables are large. Until
    /// then these records outlive the replica, as its files do.
    fn prune_point_history(&mut self) {
        if self.vms.disks.len() + self.vms.stays.len() < 4 * limits::REPLICAS {
            return;
        }
        let is_unreplicated = |vm: &VmId| self.vm(*vm).spec().is_none();
        let rows: Vec<(VmId, u64)> = self.vms.disks.keys().filter(|(vm, _)| is_unreplicated(vm)).copied().collect();
        let stays: Vec<VmId> = self.vms.stays.keys().copied().filter(is_unreplicated).collect();
        rows.iter().for_each(|row| _ = self.vms.disks.take(row));
        stays.iter().for_each(|vm| _ = self.vms.stays.take(vm));
    }
}
