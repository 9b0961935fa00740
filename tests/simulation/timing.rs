//! Measures the effect of other lease lengths (docs/timing.md). It is not a regression test, so it runs only on
//! request:
//!
//!     cargo test --test simulation timing -- --ignored --nocapture
//!
//! `LANDFALL_SEEDS` sets the number of runs per row.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_kit::sim::Weather;
use landfall_proto::id::MemberId;
use tokio::time::Instant;

use crate::seeds::{is_child, run, seeds};
use crate::world::{NODES, World};

/// Leases in milliseconds, and packet loss in percent. All combinations are measured.
const LEASES: [u64; 5] = [1000, 1500, 2000, 3000, 4000];
const LOSSES: [u32; 3] = [0, 10, 25];
const ROWS: usize = LEASES.len() * LOSSES.len();

/// How long each cluster runs with packet loss before a node is killed.
pub const LIFE: Duration = Duration::from_secs(600);

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An election that takes longer is reported as none.
const NEXT_MAX: Duration = Duration::from_secs(60);

/// The results of one run.
struct Life {
    /// The number of leader changes caused by packet loss alone.
    changes: usize,
    /// The time without a leader, in milliseconds.
    without: u64,
    /// The number of false suspicions, and the number of live nodes that the leader marked down.
    suspected: usize,
    lost: usize,
    /// From the leader's death until another acted, in milliseconds.
    next: Option<u64>,
}

impl Life {
    fn to_line(&self) -> String {
        let Self { changes, without, suspected, lost, next } = self;
        format!("{changes} {without} {suspected} {lost} {}", next.map_or(-1, |next| next as i64))
    }

    fn of_line(line: &str) -> Self {
        let numbers: Vec<i64> = line.split(' ').map(|number| number.parse().unwrap()).collect();
        let count = |at: usize| numbers[at] as usize;
        Self {
            changes: count(0),
            without: numbers[1] as u64,
            suspected: count(2),
            lost: count(3),
            next: u64::try_from(numbers[4]).ok(),
        }
    }
}

/// Splits a seed into a row number and a seed within that row.
pub fn split(seed: u64, rows: usize) -> (usize, u64) {
    ((seed % rows as u64) as usize, seed / rows as u64)
}

/// Runs one row as often as `LANDFALL_SEEDS` says, and returns the results.
pub fn lives(test: &str, row: usize, rows: usize) -> Vec<String> {
    let folder = tempfile::tempdir().unwrap();
    let seeds = seeds(10).map(|number| number * rows as u64 + row as u64);
    seeds.map(|seed| run(test, seed, &folder.path().join("line"))).collect()
}

/// Formats the median and the maximum. `None` is shown as "none".
pub fn spread(mut millis: Vec<Option<u64>>) -> [String; 2] {
    millis.sort_by_key(|one| one.unwrap_or(u64::MAX));
    let told = |one: Option<&Option<u64>>| match one {
        Some(Some(ms)) => format!("{:.2} s", *ms as f64 / 1000.0),
        _ => "none".to_owned(),
    };
    [told(millis.get(millis.len() / 2)), told(millis.last())]
}

async fn life(seed: u64) -> String {
    let (row, seed) = split(seed, ROWS);
    let (lease, loss) = (LEASES[row / LOSSES.len()], LOSSES[row % LOSSES.len()]);
    let mut world = World::new(seed, Weather::CALM);
    world.testing.lease = Some(Duration::from_millis(lease));
    Box::pin(world.found()).await;
    world.pass(Duration::from_secs(10)).await;
    world.net.set_weather(Weather { loss: f64::from(loss) / 100.0, ..Weather::CALM });
    let (before, mut without) = (world.audit.turns().len(), 0);
    let (suspected, lost) = count_false_suspicions(&world, || {
        if world.audit.acting().is_none() {
            without += POLL_INTERVAL.as_millis() as u64;
        }
    })
    .await;
    let mut life = Life { changes: world.audit.turns().len() - before, without, suspected, lost, next: None };
    if let Some(owner) = world.owner() {
        world.kill(owner).await;
        let died = Instant::now();
        while life.next.is_none() && died.elapsed() < NEXT_MAX {
            world.pass(Duration::from_millis(5)).await;
            life.next = world.owner().map(|_| died.elapsed().as_millis() as u64);
        }
    }
    world.check();
    life.to_line()
}

/// Runs healthy nodes for [`LIFE`]. Returns the number of suspicions and the number of nodes marked down.
pub async fn count_false_suspicions(world: &World, mut look: impl FnMut()) -> (usize, usize) {
    let (begun, mut times, mut suspected, mut lost) = (Instant::now(), 0, BTreeSet::new(), BTreeSet::new());
    while begun.elapsed() < LIFE {
        world.pass(POLL_INTERVAL).await;
        look();
        let now: BTreeSet<(usize, MemberId)> = (0..NODES).flat_map(|at| silent(world, at)).collect();
        times += now.difference(&suspected).count();
        suspected = now;
        (0..NODES).for_each(|at| lost.extend(world.node(at).down.borrow().keys().copied()));
    }
    (times, lost.len())
}

/// Returns a pair of `at` and the member for each member that this node suspects.
pub fn silent(world: &World, at: usize) -> Vec<(usize, MemberId)> {
    let node = world.node(at);
    let view = node.view.borrow();
    view.iter().filter(|(member, seen)| **member != node.me && !seen.live).map(|(member, _)| (at, *member)).collect()
}

#[test]
#[ignore = "a measurement"]
fn measure_leader_stability_by_lease_length_and_packet_loss() {
    if is_child(life) {
        return;
    }
    println!("runs of {} minutes", LIFE.as_secs() / 60);
    println!(
        "| lease | loss | leader changes/h | without a leader | suspicions/h | wrongly down | next leader p50 | worst |"
    );
    println!("|---|---|---|---|---|---|---|---|");
    for row in 0..ROWS {
        let lives = lives("timing::measure_leader_stability_by_lease_length_and_packet_loss", row, ROWS);
        let lives: Vec<Life> = lives.iter().map(|line| Life::of_line(line)).collect();
        let hours = LIFE.as_secs_f64() * lives.len() as f64 / 3600.0;
        let sum = |of: fn(&Life) -> u64| lives.iter().map(of).sum::<u64>() as f64;
        let [half, worst] = spread(lives.iter().map(|life| life.next).collect());
        println!(
            "| {} ms | {} % | {:.1} | {:.2} % | {:.1} | {} | {half} | {worst} |",
            LEASES[row / LOSSES.len()],
            LOSSES[row % LOSSES.len()],
            sum(|life| life.changes as u64) / hours,
            sum(|life| life.without) / 10.0 / (hours * 3600.0),
            sum(|life| life.suspected as u64) / hours,
            sum(|life| life.lost as u64),
        );
    }
}
