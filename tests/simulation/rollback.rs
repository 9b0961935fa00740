//! Rollback detection at restart. A node whose disk was restored from a copy never votes. Any other node votes as soon
//! as its peers confirm that it has lost nothing.

use std::time::Duration;

use landfall_api::shapes::cluster::TokenCreate;
use landfall_api::shapes::operations::Operations;
use landfall_kit::sim::Weather;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::seeds::each_seed;
use crate::world::{NODES, OWNER_DEADLINE, World};

/// The deadline for a restarted node to reconnect and catch up.
const BACK_DEADLINE: Duration = Duration::from_secs(20);

/// Longer than every term, lease and election together.
const LONG: Duration = Duration::from_secs(40);

async fn write(world: &World, at: usize) {
    Box::pin(world.agent(at).token_create(TokenCreate::default())).await.unwrap();
}

/// Waits until a node has applied what the leader has.
async fn back(world: &World, at: usize) {
    let same = |world: &World| {
        let Some(owner) = world.owner() else { return false };
        world.node(at).state().cluster.tickets == world.node(owner).state().cluster.tickets
            && world.node(at).gate.is_open()
    };
    world.until("return of a host", BACK_DEADLINE, same).await;
}

/// A follower's disk is rolled back, while the leader is up or after it has died.
async fn put_back(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_millis(4000 + seed * 137 % 3000)).await;
    let owner = world.owner().expect("the cluster has a leader");
    let (victim, third) = ((owner + 1) % NODES, (owner + 2) % NODES);
    world.kill(victim).await;
    let copy = world.copy_disk(victim);
    world.restart(victim).await;
    for _ in 0..5 {
        write(&world, owner).await;
    }
    back(&world, victim).await;
    // Wait for a probe commit, with which all nodes record this node's progress.
    world.pass(Duration::from_secs(4)).await;
    world.kill(victim).await;
    world.put_back(victim, copy);
    let dies = seed % 2 == 1;
    if dies {
        world.kill(owner).await;
    }
    world.restart_isolated(victim).await;
    world.heal(&[]);
    world.until("word of the loss", BACK_DEADLINE, |world| world.node(victim).gate.loss().is_some()).await;
    if dies {
        world.restart(owner).await;
    }
    world.until("leader", OWNER_DEADLINE, |world| world.owner().is_some()).await;
    // With the rolled-back node there would be a majority. Having no leader is safer than a leader that lacks entries.
    let owner = world.owner().expect("the cluster has a leader");
    assert_ne!(owner, victim);
    let other = if owner == third { 3 - victim - third } else { third };
    world.kill(other).await;
    world.heal(&[]);
    world.until("step-down of the leader", OWNER_DEADLINE, |world| world.owner().is_none()).await;
    for _ in 0..40 {
        world.pass(LONG / 40).await;
        assert_eq!(world.owner(), None, "seed {seed}: the rolled-back node votes");
    }
    world.restart(other).await;
    world.until("leader", OWNER_DEADLINE * 2, |world| world.owner().is_some()).await;
    // The node stays excluded after another restart.
    world.kill(victim).await;
    world.restart(victim).await;
    world.until("word of the loss", BACK_DEADLINE, |world| world.node(victim).gate.loss().is_some()).await;
    let owner = world.owner().expect("the cluster has a leader");
    assert_ne!(owner, victim);
    assert_eq!(world.node(owner).state().cluster.tickets.len(), 2 + 5, "acknowledged writes must survive");
    world.check();
    world.trace()
}

#[test]
fn node_with_rolled_back_disk_never_votes_again() {
    each_seed("rollback::node_with_rolled_back_disk_never_votes_again", 6, put_back);
}

/// A node restarts in isolation, so it cannot compare its state with what its peers remember.
async fn restart_without_peers(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_millis(4000 + seed * 137 % 3000)).await;
    let owner = world.owner().expect("the cluster has a leader");
    let victim = (owner + 1 + seed as usize % 2) % NODES;
    world.kill(victim).await;
    world.restart_isolated(victim).await;
    for _ in 0..20 {
        world.pass(Duration::from_secs(1)).await;
        assert!(!world.node(victim).gate.is_open(), "seed {seed}: it takes part before anybody has answered");
    }
    world.heal(&[]);
    back(&world, victim).await;
    assert_eq!((world.owner(), world.audit.turns().len()), (Some(owner), 1), "the leader must not change");
    world.check();
    world.trace()
}

#[test]
fn restarted_node_does_not_vote_until_peers_confirm_its_state() {
    each_seed("rollback::restarted_node_does_not_vote_until_peers_confirm_its_state", 3, restart_without_peers);
}

/// One, two or all nodes lose power at random times, and restart from what their disks have retained.
async fn power_losses(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    let mut random = ChaCha8Rng::seed_from_u64(seed ^ 0xB0BA);
    for _ in 0..6 {
        world.pass(Duration::from_millis(random.random_range(0..7000))).await;
        let (first, count) = (random.random_range(0..NODES), random.random_range(1..=NODES));
        let some: Vec<usize> = (0..count).map(|n| (first + n) % NODES).collect();
        for at in &some {
            world.kill(*at).await;
            world.pass(Duration::from_millis(random.random_range(0..1500))).await;
        }
        for at in &some {
            world.restart(*at).await;
        }
        world.until("leader", OWNER_DEADLINE, |world| world.owner().is_some()).await;
        for at in 0..NODES {
            back(&world, at).await;
            assert_eq!(world.node(at).gate.loss(), None, "seed {seed}: a false alarm");
        }
        let owner = world.owner();
        if let Some(owner) = owner {
            write(&world, owner).await;
        }
    }
    world.check();
    world.trace()
}

#[test]
fn power_loss_is_not_mistaken_for_disk_rollback() {
    each_seed("rollback::power_loss_is_not_mistaken_for_disk_rollback", 8, power_losses);
}

/// The founder's disk is rolled back to when it was the only member, while the other nodes are up.
async fn founder_rollback(seed: u64) -> String {
    let mut world = World::new(seed, Weather::CALM);
    for at in 0..NODES {
        Box::pin(world.start(at)).await;
    }
    world.found_alone(0).await;
    world.until("leader", OWNER_DEADLINE, |world| world.owner() == Some(0)).await;
    world.kill(0).await;
    let copy = world.copy_disk(0);
    world.restart(0).await;
    // The node cannot be sure that it is the only member, so it waits for one lease.
    let took = world.until("re-election of the founder", OWNER_DEADLINE, |world| world.owner() == Some(0)).await;
    assert!(took >= Duration::from_secs(2), "seed {seed}: it acts after {took:?}");
    Box::pin(world.join_others()).await;
    world.pass(Duration::from_millis(seed * 137 % 3000)).await;
    world.kill(0).await;
    world.put_back(0, copy);
    world.until("new leader", OWNER_DEADLINE, |world| world.owner().is_some()).await;
    let owner = world.owner();
    world.restart(0).await;
    world.until("word of the loss", BACK_DEADLINE, |world| world.node(0).gate.loss().is_some()).await;
    world.pass(LONG).await;
    assert_eq!(world.owner(), owner, "the leader must not change");
    world.check();
    world.trace()
}

#[test]
fn founder_rolled_back_to_single_node_state_does_not_become_second_leader() {
    each_seed("rollback::founder_rolled_back_to_single_node_state_does_not_become_second_leader", 4, founder_rollback);
}
