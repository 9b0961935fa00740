//! Tracks which recovery points a VM descends from.
//!
//! A *stay* is a period in which a VM runs at the site that stores its points. Starting from an older point abandons
//! the later ones. No new points arrive until the replica is forked or the VM leaves.
//!
//! ```text
//!   points   3   4   5   6                9   10
//!                |   '---'-- abandoned    |
//!                '-- the VM's stay here --'
//! ```

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Answer, KnownDisk, PromotionId, SeenDisk, TakenIn};
use serde::{Deserialize, Serialize};

use super::disks::is_excluded;
use super::{Entry, SiteState, State};
use crate::limits;
use crate::state::introduced;

/// A placeholder for the newest point when its number is unknown.
pub(super) const FROM_NEWEST: u64 = u64::MAX;

/// A period in which a VM ran at this site without creating recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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

impl SiteState {
    fn stays_of(&self, vm: VmId) -> &[Stay] {
        self.stays.get(&vm).map_or(&[], Vec::as_slice)
    }

    fn change_stays(&mut self, vm: VmId, change: impl FnOnce(&mut Vec<Stay>)) {
        let mut stays = self.stays_of(vm).to_vec();
        change(&mut stays);
        if stays.len() > limits::STAYS {
            // Without the oldest stay, the ancestry of earlier points is unknown, so treat them all as abandoned.
            stays.remove(0);
            stays[0] = Stay { from: 0, since: UnixMillis(0), ..stays[0] };
        }
        if stays.is_empty() { drop(self.stays.take(&vm)) } else { self.stays.put(vm, stays) }
    }

    /// Returns true if the last stay of `vm` is open or ends after `point`.
    pub(super) fn has_stay_beyond(&self, vm: VmId, point: u64) -> bool {
        self.stays_of(vm).last().is_some_and(|stay| stay.next.is_none_or(|next| next > point))
    }

    /// Ends all stays at `point`, which the primary has sent. The primary may have restarted its numbering.
    pub(super) fn end_stays_at(&mut self, vm: VmId, point: u64) {
        self.change_stays(vm, |stays| {
            stays.retain(|stay| stay.from < point);
            stays.iter_mut().for_each(|stay| stay.next = Some(stay.next.map_or(point, |next| next.min(point))));
        });
    }

    /// Removes the open stay of `vm`, so that it no longer abandons any points.
    pub(super) fn cancel_stay(&mut self, vm: VmId) {
        self.change_stays(vm, |stays| _ = stays.pop_if(|stay| stay.next.is_none()));
    }
}

impl State {
    /// Returns the open stay of `vm`, if the VM is at this site.
    pub fn present_stay(&self, vm: VmId) -> Option<Stay> {
        let is_here = self.has_vm_itself(vm) || self.returns.contains(&vm) || !self.replicas.contains(&vm);
        self.site.stays_of(vm).last().copied().filter(|stay| stay.next.is_none() && is_here)
    }

    /// Returns the stays from which `vm` descends, newest first. Omits stays that were later abandoned.
    pub fn own_stays(&self, vm: VmId) -> Vec<Stay> {
        self.own_stays_at(vm, UnixMillis(u64::MAX))
    }

    /// Returns the stays from which `vm` descended at `time`. A stay that began later is ignored only if it is part of
    /// the VM's current time at this site, during which an operator may still find that the chosen point was too old.
    pub fn own_stays_at(&self, vm: VmId, time: UnixMillis) -> Vec<Stay> {
        let first_own = self.first_own_point(vm).unwrap_or(u64::MAX);
        let is_included = |stay: &Stay| stay.since <= time || stay.next.is_some_and(|next| next < first_own);
        let mut ancestors = Vec::from_iter(self.present_stay(vm).filter(is_included));
        for stay in self.site.stays_of(vm).iter().rev().filter(|stay| is_included(stay)) {
            if stay.next.is_some_and(|next| ancestors.last().is_none_or(|later| next <= later.from)) {
                ancestors.push(*stay);
            }
        }
        ancestors
    }

    /// Returns when `vm` was rolled back, if it ran here at `time` and then restarted from an earlier point.
    pub fn given_up_at(&self, vm: VmId, time: UnixMillis) -> Option<UnixMillis> {
        self.site.stays_of(vm).windows(2).find_map(|pair| {
            let [stay, after] = pair else { return None };
            let covers = stay.since.0 > 0 && (stay.since..after.since).contains(&time);
            (covers && after.from <= stay.from).then_some(after.since)
        })
    }

    /// Records that `vm` starts at this site from point `from`.
    pub(super) fn begin_stay(&mut self, entry: Entry, vm: VmId, from: u64) {
        if self.level >= introduced::STAYS {
            self.prune_point_history();
            self.site.cancel_stay(vm);
            self.site.change_stays(vm, |stays| stays.push(Stay { from, since: entry.wall, next: None }));
        }
    }

    fn end_stay(&mut self, entry: Entry, vm: VmId, import: &TakenIn) {
        let fallback = Stay { from: import.point.saturating_sub(1), since: UnixMillis(0), next: None };
        let stay = self.present_stay(vm).unwrap_or(fallback);
        let stay = Stay { from: if stay.from == FROM_NEWEST { fallback.from } else { stay.from }, ..stay };
        let next = Some(import.point.saturating_add(import.is_abandoned.into()));
        self.site.cancel_stay(vm);
        self.site.change_stays(vm, |stays| stays.push(Stay { next, ..stay }));
        let disks = &import.disks[..import.disks.len().min(limits::DISKS)];
        self.site.record_disks(entry, vm, import.point, stay.from, disks);
    }

    /// Records a fork that relists point `from` as `number`, abandoning the points in between.
    pub(super) fn fork_stay(&mut self, entry: Entry, vm: VmId, from: u64, number: u64) {
        let since = self.present_stay(vm).map(|stay| stay.since);
        // Relisting the newest point advances the number by two. Only a larger step abandons points.
        if since.is_some() || number - from > 2 {
            self.site.cancel_stay(vm);
            let stay = Stay { from, since: since.unwrap_or(entry.wall), next: Some(number) };
            self.site.change_stays(vm, |stays| stays.push(stay));
        }
        self.inherit_disks(entry, vm, from, number);
    }

    /// Records that point `number` has the same disks as point `from`.
    pub(super) fn inherit_disks(&mut self, entry: Entry, vm: VmId, from: u64, number: u64) {
        if let Some(row) = self.site.disks_at(vm, from).filter(|row| !row.disks.is_empty()) {
            let as_unchanged =
                |disk: &KnownDisk| SeenDisk { target: disk.target.clone(), image: disk.image, keeps_data: true };
            // An excluded disk does not go back to `from`, and may have been replaced since.
            let is_inherited = |disk: &&KnownDisk| self.level < introduced::DISK_EXCLUSION || !is_excluded(disk);
            let seen: Vec<SeenDisk> = row.disks.iter().filter(is_inherited).map(as_unchanged).collect();
            self.site.record_disks(entry, vm, number, from, &seen);
        }
    }

    /// Ends the stay of `vm` once the replica host has imported the disks left by failover `id` as a recovery point.
    pub(super) fn finish_disk_import(&mut self, entry: Entry, vm: VmId, id: PromotionId, import: &TakenIn) -> Answer {
        if self.returns.get(&vm).is_some_and(|back| back.id == id) {
            self.end_stay(entry, vm, import);
        }
        self.finish_demotion(entry, vm, id)
    }

    /// Ends the current stay at `point`, which contains the VM's writes, and begins a new stay from that point.
    pub(super) fn continue_stay(&mut self, entry: Entry, vm: VmId, point: u64) {
        let Some(stay) = self.present_stay(vm) else { return };
        // A VM moves to its original images only if its set of disks is unchanged.
        let known_disks = self.site.disks_at(vm, stay.from).map_or(&[][..], |row| row.disks);
        let disks =
            known_disks.iter().map(|disk| SeenDisk { target: disk.target.clone(), image: None, keeps_data: true });
        let import = TakenIn { point, is_abandoned: false, disks: disks.collect() };
        if import.disks.is_empty() {
            self.site.end_stays_at(vm, point);
        } else {
            self.end_stay(entry, vm, &import);
        }
        self.begin_stay(entry, vm, point);
    }
}

#[cfg(test)]
#[path = "lineage_tests.rs"]
mod tests;
