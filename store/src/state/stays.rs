//! The lineage of points. If a VM starts at the site of its points from an older one, the later ones are abandoned. That site
//! then gets no points until the replica is forked, or until the VM has left.
//!
//! ```text
//!   points   3   4   5   6                9   10
//!                |   '---'-- abandoned    |
//!                '-- the VM's stay here --'
//! ```

use landfall_proto::feature;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Answer, KnownDisk, PromotionId, SeenDisk, TakenIn};
use serde::{Deserialize, Serialize};

use super::{Entry, SiteState, State};
use crate::limits;

/// Stands for the newest point, where its number is not known.
pub(super) const FROM_NEWEST: u64 = u64::MAX;

/// A time for which a VM has run at this site without points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Stay {
    /// The point that it has started from.
    pub from: u64,
    /// When; 0 if it has always been here, or if that is not known.
    pub since: UnixMillis,
    /// The first point that descends from what it wrote here. `None` until it has left.
    pub next: Option<u64>,
}

impl Stay {
    /// Whether the VM does not descend from the point of this number.
    pub fn abandons(&self, point: u64) -> bool {
        point > self.from && self.next.is_none_or(|next| point < next)
    }
}

impl SiteState {
    fn stays_of(&self, vm: VmId) -> &[Stay] {
        self.stays.get(&vm).map_or(&[], Vec::as_slice)
    }

    fn change_stays(&mut self, vm: VmId, change: impl FnOnce(&mut Vec<Stay>)) {
        let mut stays = self.stays_of(vm).to_vec();
        change(&mut stays);
        if stays.len() > limits::STAYS {
            // No point before the forgotten one can be told from those that it has abandoned.
            stays.remove(0);
            stays[0] = Stay { from: 0, since: UnixMillis(0), ..stays[0] };
        }
        if stays.is_empty() { drop(self.stays.take(&vm)) } else { self.stays.put(vm, stays) }
    }

    /// Whether a stay of `vm` has not ended by the point of this number.
    pub(super) fn has_stay_beyond(&self, vm: VmId, point: u64) -> bool {
        self.stays_of(vm).last().is_some_and(|stay| stay.next.is_none_or(|next| next > point))
    }

    /// A primary sends `point`. Its site has the VM, and may have begun to count anew.
    pub(super) fn resume_points(&mut self, vm: VmId, point: u64) {
        self.change_stays(vm, |stays| {
            stays.retain(|stay| stay.from < point);
            stays.iter_mut().for_each(|stay| stay.next = Some(stay.next.map_or(point, |next| next.min(point))));
        });
    }

    /// The failover of `vm` is taken back, so its points go on as before.
    pub(super) fn cancel_stay(&mut self, vm: VmId) {
        self.change_stays(vm, |stays| _ = stays.pop_if(|stay| stay.next.is_none()));
    }
}

impl State {
    /// The stay of `vm`, if it is at this site.
    pub fn present_stay(&self, vm: VmId) -> Option<Stay> {
        let is_here = self.has_vm_itself(vm) || self.returns.contains(&vm) || !self.replicas.contains(&vm);
        self.site.stays_of(vm).last().copied().filter(|stay| stay.next.is_none() && is_here)
    }

    /// The stays from which `vm` descends, newest first. One that lies in an abandoned lineage is not among them.
    pub fn own_stays(&self, vm: VmId) -> Vec<Stay> {
        self.own_stays_at(vm, UnixMillis(u64::MAX))
    }

    /// The same as it was at `time`. Only the VM's present time at this site is undone for that: a start in it may still
    /// turn out to be from too early a point.
    pub fn own_stays_at(&self, vm: VmId, time: UnixMillis) -> Vec<Stay> {
        let first_own = self.first_own_point(vm).unwrap_or(u64::MAX);
        let counts = |stay: &Stay| stay.since <= time || stay.next.is_some_and(|next| next < first_own);
        let mut own = Vec::from_iter(self.present_stay(vm).filter(counts));
        for stay in self.site.stays_of(vm).iter().rev().filter(|stay| counts(stay)) {
            if stay.next.is_some_and(|next| own.last().is_none_or(|later| next <= later.from)) {
                own.push(*stay);
            }
        }
        own
    }

    /// When `vm` was set back, if it has run here at `time` and was then started from a point before that.
    pub fn given_up_at(&self, vm: VmId, time: UnixMillis) -> Option<UnixMillis> {
        self.site.stays_of(vm).windows(2).find_map(|pair| {
            let [stay, after] = pair else { return None };
            let covers = stay.since.0 > 0 && (stay.since..after.since).contains(&time);
            (covers && after.from <= stay.from).then_some(after.since)
        })
    }

    /// `vm` starts here from the point `from`.
    pub(super) fn begin_stay(&mut self, entry: Entry, vm: VmId, from: u64) {
        if self.level >= feature::STAYS {
            self.forget_unreplicated_points();
            self.site.cancel_stay(vm);
            self.site.change_stays(vm, |stays| stays.push(Stay { from, since: entry.at, next: None }));
        }
    }

    fn end_stay(&mut self, entry: Entry, vm: VmId, taken: &TakenIn) {
        let unknown = Stay { from: taken.point.saturating_sub(1), since: UnixMillis(0), next: None };
        let stay = self.present_stay(vm).unwrap_or(unknown);
        let stay = Stay { from: if stay.from == FROM_NEWEST { unknown.from } else { stay.from }, ..stay };
        let next = Some(taken.point.saturating_add(taken.is_abandoned.into()));
        self.site.cancel_stay(vm);
        self.site.change_stays(vm, |stays| stays.push(Stay { next, ..stay }));
        let disks = &taken.disks[..taken.disks.len().min(limits::DISKS)];
        self.site.record_disks(entry, vm, taken.point, stay.from, disks);
    }

    /// The point `from` of `vm` is listed once more as `number`, and the points between them are abandoned.
    pub(super) fn fork_stay(&mut self, entry: Entry, vm: VmId, from: u64, number: u64) {
        let since = self.present_stay(vm).map(|stay| stay.since);
        // A fork from the newest point skips one number, and so abandons no point.
        if since.is_some() || number - from > 2 {
            self.site.cancel_stay(vm);
            let stay = Stay { from, since: since.unwrap_or(entry.at), next: Some(number) };
            self.site.change_stays(vm, |stays| stays.push(stay));
        }
        self.inherit_disks(entry, vm, from, number);
    }

    /// The point `number` has the same disks as the point `from`.
    pub(super) fn inherit_disks(&mut self, entry: Entry, vm: VmId, from: u64, number: u64) {
        if let Some(row) = self.site.disks_at(vm, from).filter(|row| !row.disks.is_empty()) {
            let same = |disk: &KnownDisk| SeenDisk { target: disk.target.clone(), image: disk.image, keeps_data: true };
            let seen: Vec<SeenDisk> = row.disks.iter().map(same).collect();
            self.site.record_disks(entry, vm, number, from, &seen);
        }
    }

    /// The holder has made a point of the disks that `vm` had here until the failover `id`.
    pub(super) fn taken_in(&mut self, entry: Entry, vm: VmId, id: PromotionId, taken: &TakenIn) -> Answer {
        if self.returns.get(&vm).is_some_and(|back| back.id == id) {
            self.end_stay(entry, vm, taken);
        }
        self.returned(entry, vm, id)
    }

    /// What `vm` has written since its failover has become `point`, from which it goes on here.
    pub(super) fn continue_stay(&mut self, entry: Entry, vm: VmId, point: u64) {
        let Some(stay) = self.present_stay(vm) else { return };
        // A VM moves in only with the disks that it has started with.
        let known = self.site.disks_at(vm, stay.from).map_or(&[][..], |row| row.disks);
        let disks = known.iter().map(|disk| SeenDisk { target: disk.target.clone(), image: None, keeps_data: true });
        let taken = TakenIn { point, is_abandoned: false, disks: disks.collect() };
        if taken.disks.is_empty() {
            self.site.resume_points(vm, point);
        } else {
            self.end_stay(entry, vm, &taken);
        }
        self.begin_stay(entry, vm, point);
    }
}

#[cfg(test)]
#[path = "stays_tests.rs"]
mod tests;
