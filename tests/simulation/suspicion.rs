//! Measures failure detection for other gossip settings (docs/timing.md). It is not a regression test, so it runs only
//! on request:
//!
//!     cargo test --test simulation suspicion -- --ignored --nocapture

use std::time::Duration;

use landfall_kit::sim::Weather;
use landfall_vm::config::Pace;
use tokio::time::Instant;

use crate::seeds::is_child;
use crate::timing::{LIFE, count_false_suspicions, lives, silent, split, spread};
use crate::world::{NODES, World};

/// Gossip intervals in milliseconds with their phi thresholds, and packet loss in percent. All combinations are
/// measured.
const PACES: [(u64, u32); 10] =
    [(250, 4), (250, 8), (250, 16), (500, 4), (500, 8), (500, 16), (750, 5), (1000, 4), (1000, 8), (1000, 16)];
const LOSSES: [u32; 3] = [0, 10, 25];
const ROWS: usize = PACES.len() * LOSSES.len();

/// The polling interval after a node is killed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A detection that takes longer is reported as none.
const FOUND_MAX: Duration = Duration::from_secs(60);

/// The gossip settings and packet loss of a row.
fn row(row: usize) -> (Pace, u32) {
    let (round, phi) = PACES[row / LOSSES.len()];
    (Pace { round: Duration::from_millis(round), phi }, LOSSES[row % LOSSES.len()])
}

/// Returns the number of false suspicions, the number of live nodes marked down, and the milliseconds until a killed
/// node is suspected by both others and until the leader marks it down.
async fn life(seed: u64) -> String {
    let (number, seed) = split(seed, ROWS);
    let (pace, loss) = row(number);
    let mut world = World::new(seed, Weather::CALM);
    world.testing.gossip = pace;
    Box::pin(world.found()).await;
    world.pass(Duration::from_secs(10)).await;
    world.net.set_weather(Weather { loss: f64::from(loss) / 100.0, ..Weather::CALM });
    let (suspected, lost) = count_false_suspicions(&world, || {}).await;
    let owner = world.owner().expect("the cluster has a leader");
    let dead = (owner + 1) % NODES;
    let (whose, others) = (world.node(dead).me, [owner, (owner + 2) % NODES]);
    world.kill(dead).await;
    let died = Instant::now();
    let (mut silence, mut death) = (None, None);
    while (silence.is_none() || death.is_none()) && died.elapsed() < FOUND_MAX {
        world.pass(POLL_INTERVAL).await;
        let after = died.elapsed().as_millis() as i64;
        if silence.is_none() && others.iter().all(|at| silent(&world, *at).contains(&(*at, whose))) {
            silence = Some(after);
        }
        if death.is_none() && world.node(owner).down.borrow().contains_key(&whose) {
            death = Some(after);
        }
    }
    world.check();
    format!("{suspected} {lost} {} {}", silence.unwrap_or(-1), death.unwrap_or(-1))
}

#[test]
#[ignore = "a measurement"]
fn measure_failure_detection_by_gossip_interval_and_packet_loss() {
    if is_child(life) {
        return;
    }
    println!("runs of {} minutes", LIFE.as_secs() / 60);
    println!("| round | phi | loss | suspicions/h | wrongly down | suspected p50 | worst | marked down p50 | worst |");
    println!("|---|---|---|---|---|---|---|---|---|");
    for number in 0..ROWS {
        let lives = lives("suspicion::measure_failure_detection_by_gossip_interval_and_packet_loss", number, ROWS);
        let parse = |line: &String| line.split(' ').map(|number| number.parse().unwrap()).collect::<Vec<i64>>();
        let lives: Vec<Vec<i64>> = lives.iter().map(parse).collect();
        let sum = |at: usize| lives.iter().map(|life| life[at]).sum::<i64>();
        let times = |at: usize| spread(lives.iter().map(|life| u64::try_from(life[at]).ok()).collect()).join(" | ");
        let (Pace { round, phi }, loss) = row(number);
        let an_hour = sum(0) as f64 / (LIFE.as_secs_f64() * lives.len() as f64 / 3600.0);
        println!(
            "| {} ms | {phi} | {loss} % | {an_hour:.1} | {} | {} | {} |",
            round.as_millis(),
            sum(1),
            times(2),
            times(3)
        );
    }
}
