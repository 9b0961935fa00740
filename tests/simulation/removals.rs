//! A removed node is disconnected within a second, even if it never learns of its removal (R11).

use std::time::Duration;

use futures_util::future::join_all;
use landfall_agent::node::Node;
use landfall_api::shapes::operations::Operations;
use landfall_kit::sim::Weather;
use landfall_proto::alpn::Alpn;
use landfall_proto::id::MemberId;
use landfall_proto::model::Command;
use landfall_proto::trust::Caller;
use landfall_store::limits::SNAPSHOT_EVERY;

use crate::seeds::each_seed;
use crate::world::World;

const NODES: usize = 5;
/// Measured from the start of the command.
const OUT_WITHIN: Duration = Duration::from_secs(1);
/// How long the removed node keeps trying to connect.
const TRIES: Duration = Duration::from_secs(20);

/// How many connections the other nodes have with a member.
fn connections(world: &World, of: MemberId) -> usize {
    (0..world.nodes()).map(|at| world.node(at)).filter(|node| node.me != of).map(|node| links(&node, of)).sum()
}

/// How many connections a node has with a member.
fn links(node: &Node, of: MemberId) -> usize {
    let links = [Alpn::Control, Alpn::Data].map(|alpn| node.calls.endpoint(alpn).links());
    let is_its = |caller: &Caller| matches!(caller, Caller::Member { member } if member.id == of);
    links.into_iter().flatten().filter(|link| is_its(&link.caller())).count()
}

async fn removed(seed: u64) -> String {
    let world = World::founded_of(NODES, seed, Weather::CALM).await;
    world.pass(Duration::from_millis(2000 + seed * 137 % 3000)).await;
    let owner = world.owner().expect("the cluster has a leader");
    let gone = (owner + 1 + seed as usize % (NODES - 1)) % NODES;
    let node = world.node(gone);
    assert!(connections(&world, node.me) > 0);
    // The node would leave by itself if it learned of its removal.
    world.deafen(gone);
    let removing = Box::pin(world.agent(owner).node_remove(node.name.clone(), None));
    let out = world.until("end of its connections", OUT_WITHIN, |world| connections(world, node.me) == 0);
    let (answer, took) = tokio::join!(removing, out);
    answer.unwrap();
    world.record.note("--", format!("disconnected after {took:?}"));

    // The node can receive again and retries, but every node rejects it.
    world.net.heal_all();
    let begun = tokio::time::Instant::now();
    while begun.elapsed() < TRIES {
        world.pass(Duration::from_millis(50)).await;
        assert_eq!(connections(&world, node.me), 0, "seed {seed}: reconnected after {:?}", begun.elapsed());
    }
    assert_eq!(world.owner(), Some(owner));
    world.check();
    world.trace()
}

#[test]
fn removed_node_is_disconnected_within_a_second_and_cannot_reconnect() {
    each_seed("removals::removed_node_is_disconnected_within_a_second_and_cannot_reconnect", 6, removed);
}

/// Writes until the state is on disk as a snapshot, in which every node is still a member.
async fn write_a_snapshot(world: &World) {
    let node = world.node(0);
    let first = node.state().applied.number();
    while node.state().applied.number() <= first + SNAPSHOT_EVERY {
        let writes = (0..50).map(|_| Box::pin(node.proposer.commit(Command::Probe)));
        join_all(writes).await.into_iter().for_each(|written| drop(written.unwrap()));
    }
    world.pass(Duration::from_secs(1)).await;
}

async fn removed_before_a_restart(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    write_a_snapshot(&world).await;
    let gone = world.node(2);
    world.deafen(2);
    Box::pin(world.agent(0).node_remove(gone.name.clone(), None)).await.unwrap();
    world
        .until("removal at the other host", OUT_WITHIN, |world| {
            !world.node(1).state().cluster.members.contains(&gone.me)
        })
        .await;

    // Only one of two voters returns, so no leader tells it which log entries are committed.
    world.kill(0).await;
    world.kill(1).await;
    world.restart(0).await;
    world.heal(&[]);
    let begun = tokio::time::Instant::now();
    while begun.elapsed() < TRIES {
        world.pass(Duration::from_millis(50)).await;
        let node = world.node(0);
        let view = node.trust.view();
        let listed = view.own.as_ref().is_some_and(|own| own.list.members.iter().any(|member| member.id == gone.me));
        assert!(!listed, "seed {seed}: believed again after {:?}", begun.elapsed());
        assert_eq!(links(&node, gone.me), 0, "seed {seed}: connected after {:?}", begun.elapsed());
    }
    world.trace()
}

#[test]
fn node_restarted_without_quorum_still_rejects_removed_member() {
    each_seed("removals::node_restarted_without_quorum_still_rejects_removed_member", 2, removed_before_a_restart);
}
