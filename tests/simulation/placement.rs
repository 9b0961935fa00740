//! The leader dies, and the new leader must place replicas before gossip has detected the failure.

use std::time::Duration;

use landfall_agent::serve::broker;
use landfall_kit::process::fresh_wish;
use landfall_kit::sim::Weather;
use landfall_proto::client::ReplicaRequest;
use landfall_proto::id::RequestId;
use landfall_proto::message::broker::{BrokerAnswer, BrokerRequest, Place};

use crate::linearizability::{PRIMARY, pair};
use crate::seeds::each_seed;
use crate::world::World;

/// The number of replicas to place. A blind placement would put a third of them on the dead node.
const PLACED: u64 = 8;

async fn placement_after_leader_death(seed: u64) -> String {
    let mut world = World::hosting(seed, Weather::CALM).await;
    pair(&world).await;
    // Wait until each node has reported its VM service.
    world.pass(Duration::from_secs(5)).await;
    let dead = world.owner().expect("the cluster has a leader");
    let name = world.node(dead).name.clone();
    world.kill(dead).await;
    world.another_owner(dead).await;
    let node = world.node(world.owner().expect("the cluster has a leader"));
    for sequence in 1..=PLACED {
        let ReplicaRequest { vm, frequency, recovery_points, instead_of, lineage } = fresh_wish();
        let request = RequestId { session: 7, sequence };
        let place =
            Place { request, vm, frequency, recovery_points, instead_of, lineage, allocated: Default::default() };
        let request = BrokerRequest::Place(Box::new(place));
        match Box::pin(broker::answer(&node, &PRIMARY.parse().unwrap(), request)).await {
            BrokerAnswer::Placed { passed_over, .. } => {
                let reason = passed_over.iter().find(|passed| passed.node == name).map(|passed| passed.reason.as_str());
                assert_eq!(reason, Some("has stopped answering"), "seed {seed}: {passed_over:?}");
            }
            other => panic!("seed {seed}: {other:?}"),
        }
    }
    world.check();
    world.record.lines().join("\n")
}

#[test]
fn new_leader_places_no_replica_on_the_dead_leader() {
    each_seed("placement::new_leader_places_no_replica_on_the_dead_leader", 3, placement_after_leader_death);
}
