//! Kept points: the history of a replica that its primary cannot shorten, dated by this site's clock.

use landfall_proto::id::{Epoch, MemberId, UnixMillis, VmId};
use landfall_proto::model::{Dating, KeptPoint, PointName, Replica};
use landfall_proto::{Class, Refusal};

use super::{Entry, SiteState, State};
use crate::codes;
use crate::limits;

impl SiteState {
    /// The kept points of a replica by their numbers, oldest first.
    pub fn kept_of(&self, vm: VmId) -> impl DoubleEndedIterator<Item = (u64, &KeptPoint)> {
        self.kept.range((vm, 0)..=(vm, u64::MAX)).map(|((_, sequence), point)| (*sequence, point))
    }

    /// A point, if it is kept.
    pub fn kept(&self, vm: VmId, sequence: u64) -> Option<&KeptPoint> {
        self.kept.get(&(vm, sequence))
    }

    /// The same if it has this content. A number is used again where a replica begins in another folder.
    pub fn kept_as(&self, vm: VmId, point: PointName) -> Option<&KeptPoint> {
        self.kept(vm, point.sequence).filter(|kept| kept.root == point.root)
    }

    /// When each point of a VM has arrived here; `None` until its holder has dated the first one.
    pub fn dates_of(&self, vm: VmId) -> Option<&[(PointName, UnixMillis)]> {
        self.dates.get(&vm).map(Vec::as_slice)
    }

    /// Which point was the newest of a replica at some times of this site's clock, oldest first.
    pub fn arrivals_of(&self, vm: VmId) -> &[(u64, UnixMillis)] {
        self.arrivals.get(&vm).map_or(&[], Vec::as_slice)
    }

    /// Records that a point was the newest at a time, keeps it if `kept` is given, and lets those of `drop` go.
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

    /// The earliest time of this site's clock by which a point is known to have arrived.
    pub fn arrived_by(&self, vm: VmId, sequence: u64) -> Option<UnixMillis> {
        let kept = self.kept_of(vm).map(|(sequence, point)| (sequence, point.at));
        let all = kept.chain(self.arrivals_of(vm).iter().copied());
        all.filter(|(newest, _)| *newest >= sequence).map(|(_, at)| at).min()
    }
}

impl State {
    /// `replica` as it was described at a point, if that is kept.
    pub fn replica_as_of(&self, replica: &Replica, sequence: u64) -> Replica {
        let vm = self.site.kept(replica.vm.id, sequence).map_or(&replica.vm, |point| &point.vm);
        Replica { vm: vm.clone(), ..replica.clone() }
    }

    /// The same if the kept point of that number has this content.
    pub fn replica_of_point(&self, replica: &Replica, point: PointName) -> Replica {
        let is_kept = self.site.kept_as(replica.vm.id, point).is_some();
        if is_kept { self.replica_as_of(replica, point.sequence) } else { replica.clone() }
    }

    /// A point keeps its first date. What a former holder says is passed over, so that it does not hold up the others.
    pub(super) fn date(&mut self, holder: MemberId, Dating { vm, epoch, add, drop }: &Dating) {
        if !self.replicas.get(vm).is_some_and(|replica| replica.holder == holder && replica.epoch == *epoch) {
            return;
        }
        let mut dates = self.site.dates_of(*vm).unwrap_or_default().to_vec();
        dates.retain(|(point, _)| !drop.contains(&point.sequence));
        for (point, at) in add {
            if dates.len() < limits::DATES && dates.iter().all(|(known, _)| known != point) {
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
            let message = format!(
                "the replica of {} was reassigned in the meantime (epoch {}, expected {epoch})",
                replica.vm.name, replica.epoch
            );
            return Err(Refusal::new(Class::Refused, codes::STALE_EPOCH, message).field("epoch"));
        }
        let kept = KeptPoint { root: point.root, at: entry.at, vm: replica.vm.clone() };
        if keep {
            let staying = self.site.kept_of(vm).filter(|(sequence, _)| !drop.contains(sequence)).count();
            Self::room(staying, limits::RECOVERY_POINTS.into(), "kept points")?;
        }
        self.site.arrive(vm, (point.sequence, entry.at), keep.then_some(kept), drop);
        Ok(())
    }
}
