//! Restarts the initial replication of a replica whose files are lost on every host.
//!
//! Lost storage cannot be told from unmounted storage. The replica therefore keeps its record, with its kept points and
//! labels, which protect the old points again as soon as they reappear.

use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, UnixMillis, VmId};
use landfall_proto::model::{PointName, Replica};
use serde::{Deserialize, Serialize};

use super::holder::cancel_transfers;
use super::{Entry, SiteState, State};

/// The latest rebuild of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rebuild {
    /// The epoch that the rebuild has started.
    epoch: Epoch,
    /// The points that were kept or labelled at that time.
    lost: Vec<PointName>,
}

/// Returns true if `replica` is being rebuilt and has no recovery point yet.
pub fn is_rebuilding(state: &State, replica: &Replica) -> bool {
    !replica.acknowledged
        && state.site.rebuilds.get(&replica.vm.id).is_some_and(|rebuild| rebuild.epoch == replica.epoch)
}

/// Returns the points that were missing when the replica of `vm` was rebuilt, and that are still kept or labelled.
pub fn lost_points(state: &State, vm: VmId, now: UnixMillis) -> Vec<PointName> {
    let Some(rebuild) = state.site.rebuilds.get(&vm) else { return Vec::new() };
    state.site.marked_points(vm, now).into_iter().filter(|point| rebuild.lost.contains(point)).collect()
}

impl SiteState {
    fn marked_points(&self, vm: VmId, now: UnixMillis) -> Vec<PointName> {
        let kept = self.kept_of(vm).map(|(sequence, kept)| PointName { sequence, root: kept.root });
        kept.chain(self.labels_of(vm, now).map(|label| label.point)).collect()
    }

    /// Returns true if `point` is labelled and may reappear. Unlike a kept point, a label does not store the arrival time.
    pub(super) fn is_lost_label(&self, vm: VmId, point: &PointName) -> bool {
        self.rebuilds.get(&vm).is_some_and(|rebuild| rebuild.lost.contains(point))
            && self.labels.get(&vm).is_some_and(|labels| labels.iter().any(|label| label.point == *point))
    }
}

impl State {
    pub(super) fn rebuild_replica(&mut self, entry: Entry, vm: VmId, epoch: Epoch) -> Result<(), Refusal> {
        self.require_replica_epoch(vm, epoch)?;
        self.refuse_promoted(vm)?;
        self.refuse_returning(vm)?;
        let epoch = Epoch(entry.position);
        let replica = self.edit_replica(vm)?;
        replica.acknowledged = false;
        replica.in_sync.clear();
        cancel_transfers(replica);
        replica.epoch = epoch;
        // An empty folder has no point to fork from.
        self.site.forks.take(&vm);
        let lost = self.site.marked_points(vm, entry.at);
        self.site.rebuilds.put(vm, Rebuild { epoch, lost });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;
    use landfall_proto::level::Level;
    use landfall_proto::model::{Command, SiteChange};

    use super::super::fixture::{Bench, vm};
    use super::*;

    fn site(change: SiteChange) -> Command {
        Command::Site(Box::new(change))
    }

    #[test]
    fn replica_rebuild_lists_long_term_recovery_points_as_lost_until_they_expire() {
        let (mut bench, [r1, r2, _]) = Bench::ready();
        bench.ok(Command::Raise(Level::OWN));
        let epoch = bench.acknowledged(1, r1, &[r2]);
        let vm = vm(1).id;
        let point = |sequence, content| PointName { sequence, root: Root([content; 32]) };
        let keep = |epoch, point, drop| site(SiteChange::Arrived { vm, epoch, point, keep: true, drop });
        bench.ok(keep(epoch, point(3, 1), Vec::new()));

        bench.ok(site(SiteChange::Rebuild(vm, epoch)));
        let replica = bench.replica(1).clone();
        assert!(is_rebuilding(&bench.state, &replica) && replica.in_sync.is_empty() && replica.epoch > epoch);
        assert_eq!(bench.refused(site(SiteChange::Rebuild(vm, epoch))), "stale_epoch");

        bench.ok(Command::Acknowledged { vm, epoch: replica.epoch });
        assert!(!is_rebuilding(&bench.state, bench.replica(1)));
        // The new replica may reuse the number of a lost point.
        bench.ok(keep(replica.epoch, point(3, 2), Vec::new()));
        bench.ok(keep(replica.epoch, point(4, 2), Vec::new()));
        assert_eq!(lost_points(&bench.state, vm, UnixMillis(0)), [point(3, 1)]);
        bench.ok(keep(replica.epoch, point(5, 2), vec![3]));
        assert!(lost_points(&bench.state, vm, UnixMillis(0)).is_empty());
    }
}
