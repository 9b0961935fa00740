//! Notices that replication was disabled.

use landfall_proto::model::Command;

use crate::state::fixture::{Bench, cap, peer, vm};

fn waiting(bench: &Bench) -> Vec<u128> {
    bench.state.vms.disable_notices.keys().map(|(vm, _)| vm.0.as_u128()).collect()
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
    let to = bench.state.vms.disable_notices.keys().next().unwrap().1.clone();
    bench.enable(1);
    assert_eq!(waiting(&bench), [ids[1].0.as_u128()], "an old report would end the new replication");
    let end = |bench: &Bench| {
        let at = bench.state.vms.disable_notices.get(&(ids[1], to.clone())).unwrap().at;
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
    let read = crate::State::from_archive(&bench.state.archive().unwrap()).unwrap();
    assert_eq!((&read, waiting(&bench).len()), (&bench.state, 1));
}
