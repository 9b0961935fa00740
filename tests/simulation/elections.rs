//! Leader elections after node and disk failures, and their reproducibility.

use std::time::Duration;

use landfall_api::shapes::cluster::TokenCreate;
use landfall_api::shapes::operations::Operations;
use landfall_kit::rounds;
use landfall_kit::sim::Weather;
use tokio::time::Instant;

use crate::seeds::{each_seed, is_child, run, seeds};
use crate::world::{NODES, OWNER_DEADLINE, World};

/// Creates a cluster of three nodes, kills the leader, waits for the next one, and restarts the killed node.
async fn two_elections(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_secs(3)).await;
    // A write at a follower is forwarded, committed and answered.
    Box::pin(world.agent(2).token_create(TokenCreate::default())).await.unwrap();
    let first = world.owner().expect("the cluster has a leader");
    world.kill(first).await;
    let took = world.another_owner(first).await;
    world.record.note("--", format!("the new leader acts after {took:?}"));
    let second = world.owner().expect("the cluster has a leader");
    world.pass(Duration::from_secs(2)).await;
    world.restart(first).await;
    world
        .until("return of the killed host", OWNER_DEADLINE, |world| {
            let (back, owner) = (world.node(first), world.node(second));
            back.consensus.status().leader == Some(owner.me) && back.state().applied == owner.state().applied
        })
        .await;
    world.pass(Duration::from_secs(5)).await;
    Box::pin(world.agent(first).token_create(TokenCreate::default())).await.unwrap();
    let turns = world.audit.turns();
    assert_eq!(turns.len(), 2, "the leader must change exactly once: {turns:?}");
    assert!(turns[0].2 < turns[1].2, "{turns:?}");
    world.check();
    world.trace()
}

#[test]
fn same_seed_reproduces_the_trace_of_two_elections() {
    if is_child(two_elections) {
        return;
    }
    let test = "elections::same_seed_reproduces_the_trace_of_two_elections";
    let folder = tempfile::tempdir().unwrap();
    let mut digests = std::collections::BTreeSet::new();
    let seeds = seeds(rounds(5, 1_000));
    for seed in seeds.clone() {
        let one = run(test, seed, &folder.path().join("one"));
        let two = run(test, seed, &folder.path().join("two"));
        if one != two {
            let (line, (a, b)) = one.lines().zip(two.lines()).enumerate().find(|(_, (a, b))| a != b).unwrap();
            panic!("seed {seed} did not replay: line {line}\n  {a}\n  {b}");
        }
        digests.insert(*blake3::hash(one.as_bytes()).as_bytes());
    }
    assert_eq!(digests.len() as u64, seeds.end - seeds.start, "two seeds had the same trace");
}

/// One initial timeout and at most eight more of one lease each. Randomized timeouts break the tie in the first two.
const SIMULTANEOUS_START_DEADLINE: Duration = Duration::from_secs(20);

/// How long a leader with a hung disk may remain: until its next probe commit (3 s), two leases, and an election.
const HUNG_DEADLINE: Duration = Duration::from_secs(3 + 2 * 2 + 10);

async fn hung_disk(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_millis(2000 + seed * 137 % 3000)).await;
    let first = world.owner().expect("the cluster has a leader");
    world.hang_disk(first, true);
    let other = |world: &World| world.owner().is_some_and(|owner| owner != first);
    let took = world.until("owner whose disk works", HUNG_DEADLINE, other).await;
    world.record.note("--", format!("the new leader acts after {took:?}"));
    Box::pin(world.agent((first + 1) % NODES).token_create(TokenCreate::default())).await.unwrap();
    world.hang_disk(first, false);
    world
        .until("catch-up of the old leader", OWNER_DEADLINE, |world| {
            let owner = world.owner().expect("the cluster has a leader");
            world.node(first).state().applied == world.node(owner).state().applied
        })
        .await;
    world.check();
    world.trace()
}

#[test]
fn leader_with_hung_disk_is_replaced() {
    each_seed("elections::leader_with_hung_disk_is_replaced", 3, hung_disk);
}

/// With 60 % loss, the leader's last entry usually has not been replicated when the leader is muted.
const HEAVY_LOSS: Weather = Weather { loss: 0.6, ..Weather::CALM };

/// One follower is dead, and the leader is muted during a probe commit. Only the leader then has the last entry, so no
/// other node can be elected.
async fn last_entry(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    let first = world.owner().expect("the cluster has a leader");
    world.kill((first + 1) % NODES).await;
    world.net.set_weather(HEAVY_LOSS);
    let last = |world: &World| world.node(first).consensus.status().last_log;
    let before = last(&world);
    world.until("probe commit", OWNER_DEADLINE, |world| last(world) > before).await;
    world.mute(first);
    // The leader steps down after two leases.
    world.pass(Duration::from_secs(8)).await;
    world.net.heal_all();
    world.net.set_weather(Weather::CALM);
    let took = world.until("owner", OWNER_DEADLINE, |world| world.owner().is_some()).await;
    world.record.note("--", format!("a leader after {took:?}"));
    world.check();
    world.trace()
}

#[test]
fn leader_is_elected_when_only_the_old_leader_has_the_last_entry() {
    each_seed("elections::leader_is_elected_when_only_the_old_leader_has_the_last_entry", 8, last_entry);
}

/// The index of the witness in [`World::with_witness`].
const WITNESS: usize = NODES - 1;

/// Only the leader and the witness have the last entry, and the leader dies. The other node cannot be elected without
/// that entry, and a witness may not own the CAP. So the witness leads Raft only until it has replicated the entry.
async fn entry_only_at_witness(seed: u64) -> String {
    let mut world = World::with_witness(seed, Weather::CALM).await;
    world.pass(Duration::from_millis(seed * 137 % 3000)).await;
    let first = world.owner().expect("the cluster has a leader");
    let other = WITNESS - 1 - first;
    world.isolate(other);
    let token = Box::pin(world.agent(first).token_create(TokenCreate::default())).await.unwrap();
    let has = |world: &World, at: usize| world.node(at).state().cluster.tickets.contains(&token.id.0);
    world.until("entry at the witness", OWNER_DEADLINE, |world| has(world, WITNESS)).await;
    assert!(!has(&world, other), "seed {seed}: the isolated host received the entry");
    world.kill(first).await;
    world.heal(&[]);
    let took = world.another_owner(first).await;
    world.record.note("--", format!("the new leader acts after {took:?}"));
    assert!(world.owner() == Some(other) && has(&world, other), "seed {seed}: {:?} is the leader", world.owner());
    world.check();
    world.trace()
}

#[test]
fn witness_forwards_log_entry_that_only_it_and_the_dead_leader_have() {
    let test = "elections::witness_forwards_log_entry_that_only_it_and_the_dead_leader_have";
    each_seed(test, 8, entry_only_at_witness);
}

/// Sync latencies, selected by the seed: a busy disk, a failing one, and one that has nearly failed.
const SLOW: [Duration; 3] = [Duration::from_millis(300), Duration::from_secs(1), Duration::from_secs(4)];

/// The time for a write apart from its syncs. The maximum over nine seeds was 40 ms.
const WRITTEN_WITHIN: Duration = Duration::from_millis(250);

/// A slow disk on a follower delays nothing. On the leader, each write waits for its own sync and for the previous one.
/// If a sync outlasts the lease, the leader is replaced as if its disk hung.
async fn slow_disk(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_millis(2000 + seed * 137 % 3000)).await;
    let first = world.owner().expect("the cluster has a leader");
    let (slow, sync) = ((first + seed as usize / SLOW.len()) % NODES, SLOW[seed as usize % SLOW.len()]);
    let outlasts = slow == first && sync > world.testing.timing().lease();
    let within = match slow == first {
        true if outlasts => HUNG_DEADLINE,
        true => 2 * sync + WRITTEN_WITHIN,
        false => WRITTEN_WITHIN,
    };
    world.slow_disk(slow, sync);
    for write in 0..20 {
        let (begun, asked) = (Instant::now(), (slow + 1 + write % 2) % NODES);
        Box::pin(world.agent(asked).token_create(TokenCreate::default())).await.unwrap();
        let took = begun.elapsed();
        assert!(took < within, "seed {seed}: a write took {took:?} with {sync:?} syncs on node {slow}");
        world.pass(Duration::from_secs(3)).await;
        let accused: Vec<_> = (0..NODES).map(|at| world.node(at).down.borrow().len()).collect();
        assert_eq!(accused, [0; NODES], "seed {seed}: a live node was marked down");
    }
    assert_eq!(world.owner() == Some(first), !outlasts, "seed {seed}: wrong leader with {sync:?} syncs on node {slow}");
    world.check();
    world.trace()
}

#[test]
fn slow_disk_delays_writes_within_bounds_and_marks_no_node_down() {
    each_seed("elections::slow_disk_delays_writes_within_bounds_and_marks_no_node_down", 6, slow_disk);
}

/// How many datagrams the nodes send one another in ten seconds.
async fn datagrams(world: &World) -> u64 {
    let before = world.net.trace().count();
    world.pass(Duration::from_secs(10)).await;
    world.net.trace().count() - before
}

/// A sync fails on the leader. It reports the failure and stops voting. A new leader takes over without a surge of
/// traffic, and the old one catches up after a restart (R8).
async fn failed_disk(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_millis(2000 + seed * 137 % 3000)).await;
    let first = world.owner().expect("the cluster has a leader");
    let usual = datagrams(&world).await;
    world.fail_disk(first, seed % 3);
    let other = |world: &World| world.owner().is_some_and(|owner| owner != first);
    let took = world.until("owner whose disk works", HUNG_DEADLINE, other).await;
    world.record.note("--", format!("the new leader acts after {took:?}"));
    let (events, _) = world.node(first).events.follow(1000);
    assert!(events.iter().any(|event| event.kind == "store_failed"), "seed {seed}: no failure event: {events:?}");
    let sent = datagrams(&world).await;
    assert!(sent < 2 * usual, "seed {seed}: {sent} datagrams in ten seconds, {usual} before the fault");
    world.kill(first).await;
    world.restart(first).await;
    world
        .until("catch-up of the old leader", OWNER_DEADLINE, |world| {
            world.owner().is_some_and(|owner| world.node(first).state().applied == world.node(owner).state().applied)
        })
        .await;
    world.check();
    world.trace()
}

#[test]
fn leader_with_failed_disk_is_replaced_and_catches_up_after_restart() {
    let test = "elections::leader_with_failed_disk_is_replaced_and_catches_up_after_restart";
    each_seed(test, 3, failed_disk);
}

/// Two nodes start at the same moment. With equal election timeouts, they would split the vote forever.
async fn simultaneous_start(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_secs(3)).await;
    for at in 0..NODES {
        world.kill(at).await;
    }
    world.pass(Duration::from_secs(30)).await;
    world.net.heal_all();
    Box::pin(world.start_simultaneously([1, 2])).await;
    let took = world
        .until("owner of two that stand in step", SIMULTANEOUS_START_DEADLINE, |world| world.owner().is_some())
        .await;
    let terms = world.node(1).consensus.status().vote_term;
    world.record.note("--", format!("a leader after {took:?}, in vote term {terms}"));
    world.check();
    world.trace()
}

#[test]
fn nodes_started_simultaneously_elect_a_leader() {
    each_seed("elections::nodes_started_simultaneously_elect_a_leader", 5, simultaneous_start);
}

/// A single node whose syncs take longer than a larger cluster allows for a leadership claim.
async fn alone_with_a_slow_disk(seed: u64) -> String {
    let world = World::founded_of(1, seed, Weather::CALM).await;
    world.slow_disk(0, Duration::from_secs(5));
    for _ in 0..3 {
        world.until("host that steps down", Duration::from_secs(60), |world| world.owner().is_none()).await;
        world.until("owner", Duration::from_secs(30), |world| world.owner().is_some()).await;
    }
    world.check();
    world.trace()
}

#[test]
fn sole_voter_with_slow_disk_regains_leadership() {
    each_seed("elections::sole_voter_with_slow_disk_regains_leadership", 1, alone_with_a_slow_disk);
}
