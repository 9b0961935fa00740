//! A dead node is marked down when `node_down_after` expires, and not earlier.

use std::time::Duration;

use landfall_kit::sim::{SeededRandom, Weather};
use landfall_vm::config::Pace;
use tokio::time::Instant;

use crate::seeds::each_seed;
use crate::world::{NODES, World};

/// The number of node failures per run.
const DEATHS: usize = 8;
/// `node_down_after`. It counts from the last contact, which is no later than the failure.
const DOWN_AFTER: Duration = Duration::from_secs(5);
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The deadline for a restarted node to be marked up.
const BACK_DEADLINE: Duration = Duration::from_secs(60);

async fn die(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    let random = SeededRandom::named(seed, "when nodes die");
    for _ in 0..DEATHS {
        let [moment] = random.bytes::<1>();
        world.pass(Duration::from_secs(5) + Duration::from_millis(u64::from(moment) * 8)).await;
        let owner = world.owner().expect("the cluster has a leader");
        let dead = (owner + 1 + usize::from(moment) % (NODES - 1)) % NODES;
        let whose = world.node(dead).me;
        let died = Instant::now();
        world.kill(dead).await;
        let is_down = |world: &World| world.node(owner).down.borrow().contains_key(&whose);
        world.until("detection of the failure", DOWN_AFTER * 2, is_down).await;
        let after = died.elapsed();
        world.record.note("--", format!("found after {after:?}"));
        assert!(after <= DOWN_AFTER + POLL_INTERVAL, "seed {seed}: detected too late, after {after:?}");
        assert!(after + Pace::default().round >= DOWN_AFTER, "seed {seed}: detected too early, after {after:?}");
        world.restart(dead).await;
        world.until("its return", BACK_DEADLINE, |world| !is_down(world)).await;
    }
    world.check();
    world.trace()
}

#[test]
fn leader_marks_dead_node_down_when_its_timeout_expires() {
    each_seed("failure_detection::leader_marks_dead_node_down_when_its_timeout_expires", 6, die);
}
