//! Network partitions. An isolated leader stops acting before another starts (R1), and once the network is repaired
//! there is one leader within a deadline (R9).

use std::time::Duration;

use landfall_kit::sim::Weather;

use crate::seeds::{each_seed, is_child, run};
use crate::world::{NODES, OWNER_DEADLINE, World};

/// The deadline for a new leader in a one-way partition. The old connections must time out first.
const ONE_WAY_DEADLINE: Duration = Duration::from_secs(30);

/// Long enough for connections to time out and be retried during the partition.
const CUT_FOR: Duration = Duration::from_secs(20);

enum Cut {
    Both,
    /// The leader cannot send.
    Mute,
    /// The leader cannot receive.
    Deaf,
}

async fn cut(seed: u64, how: Cut) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    // The seed varies the time of the partition between two lease renewals.
    world.pass(Duration::from_millis(2000 + seed * 137 % 500)).await;
    let first = world.owner().expect("the cluster has a leader");
    match how {
        Cut::Both => world.isolate(first),
        Cut::Mute => world.mute(first),
        Cut::Deaf => world.deafen(first),
    }
    let deadline = if matches!(how, Cut::Both) { OWNER_DEADLINE } else { ONE_WAY_DEADLINE };
    let other = |world: &World| world.owner().is_some_and(|owner| owner != first);
    let took = world.until("new leader", deadline, other).await;
    world.record.note("--", format!("the new leader acts after {took:?}"));
    assert!(world.node(first).owner.active_term().is_none(), "{:?}", world.audit.turns());
    let next = world.owner().expect("it acts");
    let vacant = world.node(next).owner.watch().borrow().unwrap().vacant;
    assert!(!vacant, "nobody knows what an owner that was lost still has");
    world.pass(CUT_FOR).await;
    world.net.heal_all();
    world.record.note("--", "healed");
    // All nodes follow the same leader and have applied its claim.
    let agreed = |world: &World| {
        let Some(owner) = world.owner() else { return false };
        let leadership = world.node(owner).state().cluster.leadership.as_ref().map(|leadership| leadership.term);
        (0..NODES).all(|at| {
            let node = world.node(at);
            let leader = node.consensus.status().leader;
            leader == Some(world.node(owner).me)
                && node.state().cluster.leadership.as_ref().map(|leadership| leadership.term) == leadership
        })
    };
    let took = world.until("agreement on an owner", OWNER_DEADLINE, agreed).await;
    world.record.note("--", format!("agreed after {took:?}"));
    world.pass(Duration::from_secs(10)).await;
    assert!(agreed(&world));
    world.check();
    assert!(world.audit.looks() > 30_000, "the audit ran too few checks");
    world.trace()
}

async fn both_ways(seed: u64) -> String {
    cut(seed, Cut::Both).await
}

async fn mute(seed: u64) -> String {
    cut(seed, Cut::Mute).await
}

async fn deaf(seed: u64) -> String {
    cut(seed, Cut::Deaf).await
}

#[test]
fn isolated_leader_steps_down_before_new_leader_acts() {
    each_seed("partitions::isolated_leader_steps_down_before_new_leader_acts", 8, both_ways);
}

#[test]
fn leader_that_cannot_send_steps_down_before_new_leader_acts() {
    each_seed("partitions::leader_that_cannot_send_steps_down_before_new_leader_acts", 5, mute);
}

#[test]
fn leader_that_cannot_receive_steps_down_before_new_leader_acts() {
    each_seed("partitions::leader_that_cannot_receive_steps_down_before_new_leader_acts", 5, deaf);
}

/// A follower is isolated and returns. The leader and its term do not change.
async fn bystander(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_millis(2000 + seed * 137 % 500)).await;
    let owner = world.owner().expect("the cluster has a leader");
    let bystander = (owner + 1 + seed as usize % 2) % NODES;
    world.isolate(bystander);
    world.pass(CUT_FOR).await;
    assert_eq!(world.owner(), Some(owner), "the leader must keep its majority");
    world.net.heal_all();
    world.record.note("--", "healed");
    world.pass(OWNER_DEADLINE).await;
    let turns = world.audit.turns();
    assert_eq!((world.owner(), turns.len()), (Some(owner), 1), "{turns:?}\n{}", world.record.lines().join("\n"));
    world.check();
    world.trace()
}

#[test]
fn isolated_follower_rejoins_without_changing_the_leader() {
    each_seed("partitions::isolated_follower_rejoins_without_changing_the_leader", 5, bystander);
}

/// The leader's machine is paused, and resumes with an expired lease.
async fn paused_leader(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    for round in 0..3 {
        world.pass(Duration::from_millis(3000 + (seed * 137 + round * 71) % 500)).await;
        let owner = world.owner().expect("the cluster has a leader");
        world.stand_still(owner, Duration::from_secs(2));
        assert_eq!(world.node(owner).owner.active_term(), None, "seed {seed}: it acts before it has asked anybody");
        world.until("leader", OWNER_DEADLINE, |world| world.owner().is_some()).await;
    }
    world.check();
    world.trace()
}

#[test]
fn leader_paused_beyond_its_lease_does_not_act_on_resume() {
    each_seed("partitions::leader_paused_beyond_its_lease_does_not_act_on_resume", 3, paused_leader);
}

/// Two independent clusters under one audit, which therefore sees two leaders.
async fn two_clusters(seed: u64) -> String {
    let mut world = World::new(seed, Weather::CALM);
    for at in 0..2 {
        Box::pin(world.start(at)).await;
        Box::pin(world.found_alone(at)).await;
    }
    world.pass(Duration::from_secs(2)).await;
    world.audit.faults().join("\n")
}

#[test]
fn audit_detects_two_simultaneous_leaders() {
    if is_child(two_clusters) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let faults = run("partitions::audit_detects_two_simultaneous_leaders", 0, &folder.path().join("trace"));
    assert!(faults.contains("act at once"), "{faults}");
}

/// Longer than gossip remembers dead nodes.
const FORGOTTEN: Duration = Duration::from_secs(16 * 60);

/// The time for two nodes to reconnect and exchange gossip after a partition.
const HEARD_AGAIN: Duration = Duration::from_secs(12);

/// Two followers are partitioned until each has forgotten the other. This needs five nodes: with fewer, chitchat
/// happens to retry one of its seed addresses.
async fn forgotten(seed: u64) -> String {
    let world = World::founded_of(5, seed, Weather::CALM).await;
    let (first, one, other) = (world.owner(), 1, 2);
    assert_eq!(first, Some(0), "the founder must be the leader");
    let hears = |world: &World, at: usize, whom: usize| {
        let view = world.node(at).view.borrow().clone();
        view.get(&world.node(whom).me).is_some_and(|seen| seen.live && seen.facts.is_some())
    };
    let hear = |world: &World| hears(world, one, other) && hears(world, other, one);
    world.until("gossip between all", HEARD_AGAIN, hear).await;
    world.sever(one, other);
    world.pass(FORGOTTEN).await;
    assert!(!hears(&world, one, other) && !hears(&world, other, one), "gossip crossed the partition");
    assert_eq!(world.owner(), first, "the partition must not change the leader");
    world.net.heal_all();
    world.record.note("--", "healed");
    world.until("gossip between the two", HEARD_AGAIN, hear).await;
    world.check();
    world.net.digest().to_string()
}

#[test]
fn gossip_resumes_after_partition_long_enough_to_forget_the_peer() {
    each_seed("partitions::gossip_resumes_after_partition_long_enough_to_forget_the_peer", 1, forgotten);
}
