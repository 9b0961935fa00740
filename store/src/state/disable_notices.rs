//! Pending notices ("farewells") that tell a replica site that a VM's replication was disabled here.
//!
//! A notice is committed with the disable command, so it survives restarts. The leader sends it once the other site is
//! reachable. Enabling replication to that site again cancels the notice.

use landfall_proto::id::{Fqdn, Position, VmId, VmName};
use landfall_proto::model::{Answer, Outcome, VmSpec};
use landfall_proto::planted::{self, Bug};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::limits;

/// A pending notice that a VM's replication was disabled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Farewell {
    /// The VM's name, for information only.
    pub name: VmName,
    /// The log position of the disable command, which identifies this notice.
    pub at: Position,
}

impl State {
    /// Queues a notice about `vm` for its replica site `to`. If that site is unpaired or the queue is full, an operator
    /// has to remove the replica.
    pub(super) fn queue_disable_notice(&mut self, entry: Entry, vm: &VmSpec, to: &Fqdn) {
        if self.peers.contains(to) && self.farewells.len() < limits::FAREWELLS {
            let farewell = Farewell { name: vm.name.clone(), at: entry.position };
            self.farewells.put((vm.id, to.clone()), farewell);
        }
    }

    /// Deletes the notice with position `at`, which site `cap` has processed or never will.
    pub(super) fn complete_disable_notice(&mut self, vm: VmId, cap: &Fqdn, at: Position) -> Answer {
        self.farewells.take_if(&(vm, cap.clone()), |farewell| farewell.at == at);
        Ok(Outcome::Done)
    }

    /// Cancels the notice to `cap`, because `vm` replicates to that site again.
    pub(super) fn cancel_disable_notice(&mut self, vm: VmId, cap: &Fqdn) {
        if !planted::is(Bug::OldFarewellKept) {
            self.farewells.take(&(vm, cap.clone()));
        }
    }

    /// Deletes all notices for `cap`, which is no longer paired.
    pub(super) fn drop_disable_notices(&mut self, cap: &Fqdn) {
        self.farewells.remove_where(|(_, to), _| to == cap);
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::Command;

    use super::super::fixture::{Bench, cap, peer, vm};

    fn waiting(bench: &Bench) -> Vec<u128> {
        bench.state.farewells.keys().map(|(vm, _)| vm.0.as_u128()).collect()
    }

    #[test]
    fn replication_disabled_notice_is_queued_until_delivered_reenabled_or_sites_unpaired() {
        let (mut bench, _) = Bench::ready();
        bench.enable(1);
        bench.enable(2);
        assert!(waiting(&bench).is_empty());
        let ids = [1, 2].map(|number| vm(number).id);
        ids.iter().for_each(|id| drop(bench.ok(Command::Disable(*id))));
        assert_eq!(waiting(&bench), ids.map(|id| id.0.as_u128()));
        let to = bench.state.farewells.keys().next().unwrap().1.clone();
        bench.enable(1);
        assert_eq!(waiting(&bench), [ids[1].0.as_u128()], "an old report would end the new replication");
        let end = |bench: &Bench| {
            let at = bench.state.farewells.get(&(ids[1], to.clone())).unwrap().at;
            Command::HalfEnded { vm: ids[1], cap: to.clone(), at }
        };
        let first = end(&bench);
        bench.enable(2);
        bench.ok(Command::Disable(ids[1]));
        bench.ok(first);
        assert_eq!(waiting(&bench).len(), 1, "what is said of an earlier end is not said of this one");
        let second = end(&bench);
        bench.ok(second.clone());
        bench.ok(second);
        assert!(waiting(&bench).is_empty());
        bench.ok(Command::Disable(ids[0]));
        bench.ok(Command::Pair { peer: Box::new(peer('q', 1)), ticket: None });
        bench.ok(Command::Unpair(cap('q')));
        assert_eq!(waiting(&bench).len(), 1);
        bench.ok(Command::Unpair(to));
        assert!(waiting(&bench).is_empty(), "there is no peer to notify");
    }

    #[test]
    fn queued_replication_disabled_notice_survives_raft_snapshot() {
        let (mut bench, _) = Bench::ready();
        bench.enable(1);
        bench.ok(Command::Disable(vm(1).id));
        let read = super::State::from_archive(&bench.state.archive().unwrap()).unwrap();
        assert_eq!((&read, waiting(&bench).len()), (&bench.state, 1));
    }
}
