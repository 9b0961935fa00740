//! Kept points and arrival times. *Kept points* are the daily and weekly recovery points that the primary site cannot
//! delete. All times come from this site's clock.

use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, MemberId, UnixMillis, VmId};
use landfall_proto::model::{Dating, KeptPoint, PointName, Replica};

use super::holder::reassigned_error;
use super::{Entry, SiteState, State};
use crate::limits;

impl SiteState {
    /// Returns the kept points of `vm` with their sequence numbers, oldest first.
    pub fn kept_of(&self, vm: VmId) -> impl DoubleEndedIterator<Item = (u64, &KeptPoint)> {
        self.kept.range((vm, 0)..=(vm, u64::MAX)).map(|((_, sequence), point)| (*sequence, point))
    }

    /// Returns the kept point numbered `sequence`, if any.
    pub fn kept(&self, vm: VmId, sequence: u64) -> Option<&KeptPoint> {
        self.kept.get(&(vm, sequence))
    }

    /// Returns the kept point with the number and root hash of `point`. A rebuilt replica can reuse numbers.
    pub fn kept_as(&self, vm: VmId, point: PointName) -> Option<&KeptPoint> {
        self.kept(vm, point.sequence).filter(|kept| kept.root == point.root)
    }

    /// Returns the arrival time of each point of `vm`, or `None` if the replica host has not reported any.
    pub fn dates_of(&self, vm: VmId) -> Option<&[(PointName, UnixMillis)]> {
        self.dates.get(&vm).map(Vec::as_slice)
    }

    /// Returns periodic samples of the replica's newest point number with their times, oldest first.
    pub fn arrivals_of(&self, vm: VmId) -> &[(u64, UnixMillis)] {
        self.arrivals.get(&vm).map_or(&[], Vec::as_slice)
    }

    /// Records that point `sequence` was the newest at time `at`. Stores it as a kept point if `kept` is given, and
    /// releases the kept points whose numbers are in `drop`.
    pub fn arrive(&mut self, vm: VmId, (sequence, at): (u64, UnixMillis), kept: Option<KeptPoint>, drop: &[u64]) {
        drop.iter().for_each(|sequence| _ = self.kept.take(&(vm, *sequence)));
        if let Some(kept) = kept.filter(|_| self.kept(vm, sequence).is_none()) {
            self.kept.put((vm, sequence), kept);
        }
        let mut arrivals = self.arrivals_of(vm).to_vec();
        arrivals.drain(..arrivals.len().saturating_sub(limits::ARRIVALS - 1));
        arrivals.push((sequence, at));
        self.arrivals.put(vm, arrivals);
    }
}

impl State {
    /// Returns `replica` with the VM specification saved for point `sequence`, if that is a kept point.
    pub fn replica_as_of(&self, replica: &Replica, sequence: u64) -> Replica {
        let vm = self.site.kept(replica.vm.id, sequence).map_or(&replica.vm, |point| &point.vm);
        Replica { vm: vm.clone(), ..replica.clone() }
    }

    /// Returns `replica` with the VM specification saved for `point`, if a kept point matches its number and hash.
    pub fn replica_of_point(&self, replica: &Replica, point: PointName) -> Replica {
        let is_kept = self.site.kept_as(replica.vm.id, point).is_some();
        if is_kept { self.replica_as_of(replica, point.sequence) } else { replica.clone() }
    }

    /// Records arrival times, never overwriting one. A report from a former replica host is ignored, so that it does
    /// not fail the rest of the batch.
    pub(super) fn record_point_dates(&mut self, holder: MemberId, Dating { vm, epoch, add, drop }: &Dating) {
        if !self.replicas.get(vm).is_some_and(|replica| replica.holder == holder && replica.epoch == *epoch) {
            return;
        }
        let mut dates = self.site.dates_of(*vm).unwrap_or_default().to_vec();
        dates.retain(|(point, _)| !drop.contains(&point.sequence) || self.site.is_lost_label(*vm, point));
        for (point, at) in add {
            if dates.len() < limits::dates(self.level) && dates.iter().all(|(dated_point, _)| dated_point != point) {
                dates.push((*point, *at));
            }
        }
        self.site.dates.put(*vm, dates);
    }

    pub(super) fn record_arrival(
        &mut self,
        entry: Entry,
        (vm, epoch): (VmId, Epoch),
        point: PointName,
        keep: bool,
        drop: &[u64],
    ) -> Result<(), Refusal> {
        let replica = self.require_replica(vm)?;
        if replica.epoch != epoch {
            return Err(reassigned_error(replica, epoch).remedy("if a command failed with this error, repeat it"));
        }
        let kept = KeptPoint { root: point.root, at: entry.at, vm: replica.vm.clone() };
        if keep {
            let retained_count = self.site.kept_of(vm).filter(|(sequence, _)| !drop.contains(sequence)).count();
            Self::check_limit(retained_count, limits::RECOVERY_POINTS.into(), "kept points")?;
        }
        self.site.arrive(vm, (point.sequence, entry.at), keep.then_some(kept), drop);
        Ok(())
    }
}
