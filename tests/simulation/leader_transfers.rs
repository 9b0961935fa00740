//! Leadership transfers are fast, and never yield two leaders despite faults.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use landfall_agent::node::lease::LeaderResource;
use landfall_api::shapes::cluster::{BrokerMove, BrokerMoved};
use landfall_api::shapes::operations::Operations;
use landfall_kit::sim::Weather;
use landfall_proto::Refusal;
use landfall_proto::id::Term;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::seeds::each_seed;
use crate::world::{NODES, OWNER_DEADLINE, World};

/// The longest time without a leader during a transfer on a healthy network: a tenth of an election.
const GAP_MAX_MS: u64 = 350;

/// The deadline for a command to return, even under faults.
const ASKED_MAX: Duration = Duration::from_secs(40);

/// A leader can transfer leadership one lease after its claim.
const SETTLED: Duration = Duration::from_millis(2_500);

/// A resource of the leader that records the terms in which it was released.
#[derive(Clone, Default)]
struct Held(Arc<Mutex<Vec<Term>>>);

#[async_trait]
impl LeaderResource for Held {
    async fn give_back(&self, term: Term) -> Result<(), Refusal> {
        self.0.lock().unwrap().push(term);
        Ok(())
    }
}

/// Repeated transfers, each requested at a different node.
async fn moves(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    let held = Held::default();
    (0..NODES).for_each(|at| world.node(at).owner.register_resource(Arc::new(held.clone())));
    for round in 0..6 {
        world.pass(SETTLED).await;
        let owner = world.owner().expect("the cluster has a leader");
        let next = (owner + 1 + (seed as usize + round) % 2) % NODES;
        let before = world.node(owner).owner.active_term().unwrap();
        let request = BrokerMove { to: world.node(next).name.clone() };
        let moved = Box::pin(world.agent(round % NODES).broker_move(request.clone())).await.unwrap();
        assert_eq!((moved.owner, world.owner()), (request.to, Some(next)));
        assert!(moved.term > before && moved.gap_ms < GAP_MAX_MS, "{} ms", moved.gap_ms);
        assert_eq!(held.0.lock().unwrap().last(), Some(&before), "the old owner keeps what it holds");
        world.record.note("--", format!("a gap of {} ms", moved.gap_ms));
        assert!(world.node(next).owner.watch().borrow().unwrap().vacant, "the old leader must release its resources");
    }
    assert_eq!(world.audit.turns().len(), 7, "{:?}", world.audit.turns());
    world.check();
    world.trace()
}

#[test]
fn leadership_transfer_completes_faster_than_an_election() {
    each_seed("leader_transfers::leadership_transfer_completes_faster_than_an_election", 8, moves);
}

/// A node misses one move, and is needed for the next: it receives the command, or it is the target.
async fn move_with_lagging_node(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    world.pass(SETTLED).await;
    let first = world.owner().expect("the cluster has a leader");
    let [second, lagging] = [1, 2].map(|offset| (first + offset) % NODES);
    world.deafen(lagging);
    asked(&world, first, second).await.unwrap().unwrap();
    let (at, target) = if seed.is_multiple_of(2) { (lagging, first) } else { (second, lagging) };
    let moved = asked(&world, at, target);
    world.pass(Duration::from_millis(200)).await;
    world.heal(&[]);
    moved.await.unwrap().unwrap();
    assert_eq!(world.owner(), Some(target));
    world.check();
    world.trace()
}

#[test]
fn leadership_transfer_waits_for_node_that_missed_the_previous_transfer() {
    each_seed(
        "leader_transfers::leadership_transfer_waits_for_node_that_missed_the_previous_transfer",
        4,
        move_with_lagging_node,
    );
}

/// Requests a transfer to `next` in the background.
fn asked(world: &World, owner: usize, next: usize) -> JoinHandle<Result<BrokerMoved, Refusal>> {
    let request = BrokerMove { to: world.node(next).name.clone() };
    let agent = world.agent(owner).clone();
    tokio::spawn(async move { Box::pin(agent.broker_move(request)).await })
}

/// Partitions the leader, the target or the third node during a transfer. The seed selects the time and direction.
async fn partition_during_transfer(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    for round in 0..4u64 {
        let draw = seed * 31 + round * 7;
        world.pass(SETTLED).await;
        let owner = world.owner().expect("the cluster has a leader");
        let (next, cut) = ((owner + 1) % NODES, (owner + draw as usize) % NODES);
        let asked = asked(&world, owner, next);
        // The stop, the pause, the commit, the votes and the claim take about a tenth of a second.
        world.pass(Duration::from_millis(draw * 13 % 130)).await;
        match draw % 3 {
            0 => world.isolate(cut),
            1 => world.mute(cut),
            _ => world.deafen(cut),
        }
        let begun = Instant::now();
        let answer = timeout(ASKED_MAX, asked).await.expect("the command ends").unwrap();
        let told = answer.map_or_else(|refusal| refusal.code, |moved| format!("{} owns it", moved.owner));
        world.record.note("--", format!("{told} after {:?}", begun.elapsed()));
        sleep(Duration::from_secs(draw % 9)).await;
        world.net.heal_all();
        world.record.note("--", "healed");
        world.until("leader", OWNER_DEADLINE, |world| world.owner().is_some()).await;
    }
    world.check();
    world.trace()
}

#[test]
fn partition_during_leadership_transfer_leaves_one_leader() {
    each_seed(
        "leader_transfers::partition_during_leadership_transfer_leaves_one_leader",
        12,
        partition_during_transfer,
    );
}

async fn transfer_target_dies(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    world.pass(SETTLED).await;
    let owner = world.owner().expect("the cluster has a leader");
    let next = (owner + 1) % NODES;
    let asked = asked(&world, owner, next);
    world.pass(Duration::from_millis(seed * 17 % 120)).await;
    world.kill(next).await;
    let took = world.until("leader", OWNER_DEADLINE, |world| world.owner().is_some_and(|at| at != next)).await;
    let told = match timeout(ASKED_MAX, asked).await.expect("the command ends").unwrap() {
        Ok(moved) => format!("{} owned it", moved.owner),
        Err(refusal) => refusal.to_string(),
    };
    world.record.note("--", format!("a leader after {took:?}; {told}"));
    world.check();
    world.trace()
}

#[test]
fn leader_is_elected_in_time_if_transfer_target_dies() {
    each_seed("leader_transfers::leader_is_elected_in_time_if_transfer_target_dies", 8, transfer_target_dies);
}

async fn retires(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    world.pass(SETTLED).await;
    let owner = world.owner().expect("the cluster has a leader");
    Box::pin(world.agent(owner).clone().retire()).await;
    let took = world.another_owner(owner).await;
    assert!(took < Duration::from_millis(GAP_MAX_MS), "{took:?}");
    world.kill(owner).await;
    world.pass(Duration::from_secs(10)).await;
    let turns = world.audit.turns();
    assert_eq!(turns.len(), 2, "the old leader's exit must not change the leader: {turns:?}");
    world.check();
    world.trace()
}

#[test]
fn stopping_leader_transfers_leadership_first() {
    each_seed("leader_transfers::stopping_leader_transfers_leadership_first", 5, retires);
}
