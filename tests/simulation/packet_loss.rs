//! Packet loss must not change the leader, nor yield two leaders when the leader fails.

use std::time::Duration;

use landfall_kit::rounds;
use landfall_kit::sim::{Fate, Share, Weather};
use tokio::time::Instant;

use crate::seeds::each_seed;
use crate::world::{OWNER_DEADLINE, World};

/// One datagram in ten is lost.
const LOSSY: Weather = Weather { loss: 0.1, ..Weather::CALM };

/// How long the leader must stay the same.
const MINUTES: Duration = Duration::from_secs(180);

async fn lossy(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    world.net.set_weather(LOSSY);
    world.record.note("--", "10 % packet loss starts");
    world.pass(MINUTES).await;
    let turns = world.audit.turns();
    assert_eq!(turns.len(), 1, "seed {seed}: the owner changed: {turns:?}\n{}", world.record.lines().join("\n"));
    assert!(world.owner().is_some(), "seed {seed}: no leader at the end");
    assert!(world.net.trace().fates(|fate| fate == Fate::Lost) > 1000, "nothing was lost");
    world.check();
    world.trace()
}

#[test]
fn ten_percent_packet_loss_does_not_change_the_leader() {
    each_seed("packet_loss::ten_percent_packet_loss_does_not_change_the_leader", 3, lossy);
}

/// On an unreliable network, one leader dies and one is isolated. Then the network recovers.
async fn rough(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    world.net.set_weather(Weather::ROUGH);
    world.pass(Duration::from_secs(10)).await;
    if let Some(owner) = world.owner() {
        world.kill(owner).await;
        world.pass(Duration::from_secs(15)).await;
        world.restart(owner).await;
    }
    world.pass(Duration::from_secs(20)).await;
    if let Some(owner) = world.owner() {
        world.isolate(owner);
        world.pass(Duration::from_secs(15)).await;
        world.net.heal_all();
    }
    world.net.set_weather(Weather::CALM);
    world.record.note("--", "faults stop");
    world.until("owner once faults stop", OWNER_DEADLINE, |world| world.owner().is_some()).await;
    world.check();
    world.trace()
}

#[test]
fn unreliable_network_never_yields_two_leaders_and_one_leads_after_recovery() {
    each_seed("packet_loss::unreliable_network_never_yields_two_leaders_and_one_leads_after_recovery", 5, rough);
}

/// The duration of a run in minutes: ten, or a day in the long form.
const RUN_MINUTES: (u64, u64) = (10, 24 * 60);

/// The number of runs, in the short and the long form.
const RUNS: (u64, u64) = (5, 20);

/// The polling interval. A node is marked down only after five seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Five nodes with packet loss, one of them starved of CPU. No node is marked down, and a healthy leader stays.
async fn five(seed: u64) -> String {
    let world = World::founded_of(5, seed, Weather::CALM).await;
    world.net.set_weather(LOSSY);
    let slow = (seed % 5) as usize;
    world.throttle(slow, Share::FIVE_PERCENT);
    world.record.note("--", "10 % packet loss starts");
    let begun = Instant::now();
    let minutes = Duration::from_secs(60 * rounds(RUN_MINUTES.0, RUN_MINUTES.1));
    while begun.elapsed() < minutes {
        world.pass(POLL_INTERVAL).await;
        for at in 0..world.nodes() {
            let down = world.node(at).down.borrow().clone();
            assert!(down.is_empty(), "seed {seed}: {down:?} marked down\n{}", world.record.lines().join("\n"));
        }
    }
    let turns = world.audit.turns();
    assert!(turns.len() == 1 || slow == 0, "seed {seed}: {turns:?}\n{}", world.record.lines().join("\n"));
    world.check();
    world.net.digest().to_string()
}

#[test]
fn no_node_is_marked_down_with_one_slow_node_and_ten_percent_packet_loss() {
    let lives = rounds(RUNS.0, RUNS.1);
    each_seed("packet_loss::no_node_is_marked_down_with_one_slow_node_and_ten_percent_packet_loss", lives, five);
}
