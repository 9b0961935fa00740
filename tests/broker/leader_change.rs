//! If the leader is lost during a request, the agent waits for the next leader so that the client need not retry.

use std::time::Instant;

use landfall_kit::process::{VmFolder, pair_with_one_copy};
use landfall_proto::id::{RequestId, VmId};
use landfall_proto::message::broker::{BrokerAnswer, BrokerRequest, Place};
use landfall_proto::model::{DiskSpec, Frequency, VmSpec};

use crate::protocol_client::Intruder;
use crate::stage::{LONG, owner, primaries, replica_host, replicas};

/// The most attempts, for a machine on which an election takes longer than the agent waits.
const ASKED_MAX: u32 = 6;

#[test]
fn replica_creation_request_during_leader_loss_is_answered_by_the_next_leader() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let lost = r.node(&owner(r.first()));
    let left = r.data_nodes().find(|node| node.name() != lost.name()).unwrap();
    let client = Intruder::as_node(p.first(), left);
    let vm = VmFolder::new("asked for once");
    let spec = VmSpec {
        id: VmId(vm.uuid()),
        name: vm.name().parse().unwrap(),
        disks: vec![DiskSpec { target: "vda".parse().unwrap(), bytes: 1 << 20 }],
        adapters: Vec::new(),
        launch: Default::default(),
    };
    let place = Place {
        request: RequestId { session: 7, sequence: 1 },
        vm: spec,
        frequency: Frequency::HalfMinute,
        recovery_points: 1,
        instead_of: None,
        lineage: None,
        allocated: Default::default(),
    };
    lost.lose();
    let begun = Instant::now();
    let mut asked = 0;
    let at = loop {
        asked += 1;
        let refused = match client.asks(left, &BrokerRequest::Place(Box::new(place.clone()))) {
            BrokerAnswer::Placed { at, .. } => break at,
            other => other,
        };
        // An agent that failed immediately without a leader would need thousands of attempts.
        assert!(asked < ASKED_MAX && begun.elapsed() < LONG, "not placed in {:?}: {refused:?}", begun.elapsed());
    };
    println!("placed {:?} after the leader was killed, in {asked} attempts", begun.elapsed());
    assert_eq!(at.node.as_str(), left.name());
    assert_eq!(replica_host(left, vm.name()), left.name());
}
