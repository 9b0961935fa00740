//! How quickly other nodes notice a graceful stop.

use std::time::Duration;

use landfall_agent::decide::replica_host::placement::NodeState;
use landfall_agent::node::members::member_view;
use landfall_kit::sim::Weather;
use landfall_proto::id::VmId;

use crate::seeds::each_seed;
use crate::world::{NODES, World};

/// The delivery of a connection close plus one poll. Heartbeats would take thirty times as long.
const STOP_NOTICED_WITHIN: Duration = Duration::from_millis(100);

/// The time for an agent to start, plus a few gossip rounds.
const KNOWN_WITHIN: Duration = Duration::from_secs(10);

/// Stops and restarts each node in turn, including the leader.
async fn stop_each_node(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    for at in (0..NODES).map(|turn| (turn + seed as usize) % NODES) {
        let (name, other) = (world.node(at).name.clone(), (at + 1) % NODES);
        let node_state = |world: &World| {
            let candidates = member_view::placement_candidates(&world.node(other), VmId(uuid::Uuid::nil()));
            candidates.into_iter().find(|one| one.node == name).expect("it is a member").state
        };
        world.until("host eligible for replicas", KNOWN_WITHIN, |world| node_state(world) == NodeState::Up).await;
        world.end(at).await;
        world
            .until("detection of the stop", STOP_NOTICED_WITHIN, |world| node_state(world) == NodeState::Suspect)
            .await;
        world.restart(at).await;
        world.until("return", KNOWN_WITHIN, |world| node_state(world) == NodeState::Up).await;
        world.until("owner", crate::world::OWNER_DEADLINE, |world| world.owner().is_some()).await;
    }
    world.check();
    world.trace()
}

#[test]
fn gracefully_stopped_node_is_excluded_from_placement_immediately() {
    each_seed("graceful_stop::gracefully_stopped_node_is_excluded_from_placement_immediately", 4, stop_each_node);
}
