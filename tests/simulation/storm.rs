//! Five nodes suffer random faults for ten minutes while a client changes a setting. Once the faults stop, there must
//! be one leader and one state within a deadline (R9).

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::shapes::operations::{Caller, Operations};
use landfall_api::shapes::settings::SettingsSet;
use landfall_kit::rounds;
use landfall_kit::sim::{SeededRandom, Weather};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;
use tokio::time::{Instant, sleep, timeout};

use crate::audit::Audit;
use crate::running_agents::Running;
use crate::seeds::each_seed;
use crate::world::{OWNER_DEADLINE, World};

/// Five nodes tolerate two failures, and a partition leaves a majority on one side.
const NODES: usize = 5;

/// The maximum number of nodes that are dead or have a broken disk, so that a majority remains.
const MAX_DOWN: usize = 2;

/// The duration of the fault phase.
const STORM: Duration = Duration::from_secs(600);

/// How long a client waits for one answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The minimum number of acknowledged writes for a run to be meaningful.
const MIN_ACKNOWLEDGED: u64 = 50;

/// The faults that are not repaired yet.
struct Storm {
    random: ChaCha12Rng,
    dead: BTreeSet<usize>,
    /// Nodes whose disk fails or hangs.
    broken_disks: BTreeSet<usize>,
}

impl Storm {
    fn millis(&mut self, most: u64) -> Duration {
        Duration::from_millis(self.random.random_range(0..most))
    }

    /// Picks a running node, with a one-in-three chance of picking the leader.
    fn victim(&mut self, world: &World) -> Option<usize> {
        let alive: Vec<usize> = (0..NODES).filter(|at| !self.dead.contains(at)).collect();
        let drawn = (!alive.is_empty()).then(|| alive[self.random.random_range(0..alive.len())]);
        world.owner().filter(|_| self.random.random_bool(0.33)).or(drawn)
    }

    fn down(&self) -> usize {
        self.dead.union(&self.broken_disks).count()
    }

    /// Draws random network conditions.
    fn weather(&mut self) -> Weather {
        let mut chance = |most: f64| if self.random.random() { self.random.random_range(0.0..most) } else { 0.0 };
        let (loss, duplicate, reorder, damage) = (chance(0.3), chance(0.1), chance(0.1), chance(0.01));
        Weather { delay: self.millis(60), jitter: self.millis(40), loss, duplicate, reorder, damage }
    }

    /// Injects or repairs one random fault.
    async fn random_step(&mut self, world: &mut World) {
        let Some(at) = self.victim(world) else { return Box::pin(self.restart_one(world)).await };
        let kind = self.random.random_range(0..18);
        if matches!(kind, 6 | 7 | 10 | 11) && !self.dead.contains(&at) && self.down() >= MAX_DOWN {
            return Box::pin(self.restart_one(world)).await;
        }
        match kind {
            0 => world.isolate(at),
            1 => world.mute(at),
            2 => world.deafen(at),
            3 => world.sever(at, (at + self.random.random_range(1..NODES)) % NODES),
            4 | 5 => {
                let weather = self.weather();
                world.record.note("--", format!("{weather:?}"));
                world.net.set_weather(weather);
            }
            6 | 7 => {
                Box::pin(world.kill(at)).await;
                self.dead.insert(at);
                self.broken_disks.remove(&at);
            }
            // Pause only the leader. A pause advances only the paused node's clock, so a follower would release its
            // vote, which it holds for one lease, earlier than the other nodes expect.
            8 => {
                let time = self.millis(10_000);
                world.owner().into_iter().for_each(|owner| world.stand_still(owner, time));
            }
            9 => world.set_date(at, self.random.random_range(-3_600_000..3_600_000)),
            10 => {
                world.fail_disk(at, self.random.random_range(0..20));
                self.broken_disks.insert(at);
            }
            11 => {
                world.hang_disk(at, true);
                self.broken_disks.insert(at);
            }
            12..16 => {
                world.heal(&[]);
                world.net.set_weather(Weather::CALM);
                world.record.note("--", "the network is healthy");
            }
            _ => Box::pin(self.restart_one(world)).await,
        }
    }

    /// Restarts a dead node, or else one with a broken disk.
    async fn restart_one(&mut self, world: &mut World) {
        if let Some(at) = self.dead.pop_first() {
            Box::pin(world.restart(at)).await;
        } else if let Some(at) = self.broken_disks.pop_first() {
            Box::pin(world.kill(at)).await;
            Box::pin(world.restart(at)).await;
        }
    }

    /// Repairs all faults.
    async fn end(&mut self, world: &mut World) {
        while !(self.dead.is_empty() && self.broken_disks.is_empty()) {
            Box::pin(self.restart_one(world)).await;
        }
        (0..NODES).for_each(|at| world.set_date(at, 0));
        world.heal(&[]);
        world.net.set_weather(Weather::CALM);
        world.record.note("--", "faults stop");
    }
}

/// Repeatedly changes a setting at random nodes, and reports each acknowledgement to the audit. Returns their number.
async fn client(seed: u64, running: Running, audit: Audit) -> u64 {
    let mut random = ChaCha12Rng::from_seed(SeededRandom::named(seed, "client").bytes::<32>());
    let (begun, mut acknowledged) = (Instant::now(), 0);
    while begun.elapsed() < STORM {
        sleep(Duration::from_millis(random.random_range(100..1500))).await;
        let settings = [("notify_mail".to_owned(), Some(format!("v{}", random.random::<u32>())))].into();
        let request = SettingsSet { settings, expect: None, wait_seconds: None };
        let set = running.ask(random.random_range(0..NODES), |agent| async move {
            Box::pin(agent.settings_set(request, Caller { uid: 0, pid: None })).await
        });
        if let Ok(Some(Ok(settings))) = timeout(REQUEST_TIMEOUT, set).await {
            audit.told(settings.revision.0);
            acknowledged += 1;
        }
    }
    acknowledged
}

/// Whether there is a leader whom everybody follows, with the same state at every node.
fn is_settled(world: &World) -> bool {
    let Some(owner) = world.owner().map(|owner| world.node(owner)) else { return false };
    (0..NODES).map(|at| world.node(at)).all(|node| {
        node.consensus.status().leader == Some(owner.me) && node.gate.is_open() && *node.state() == *owner.state()
    })
}

async fn storm(seed: u64) -> String {
    let mut world = World::founded_of(NODES, seed, Weather::CALM).await;
    let random = ChaCha12Rng::from_seed(SeededRandom::named(seed, "storm").bytes::<32>());
    let mut storm = Storm { random, dead: BTreeSet::new(), broken_disks: BTreeSet::new() };
    let client = tokio::spawn(client(seed, world.running.clone(), world.audit.clone()));
    let begun = Instant::now();
    while begun.elapsed() < STORM {
        world.pass(storm.millis(8_000)).await;
        Box::pin(storm.random_step(&mut world)).await;
    }
    Box::pin(storm.end(&mut world)).await;
    let took = world.until("owner with the same state everywhere", OWNER_DEADLINE, is_settled).await;
    let acknowledged = client.await.unwrap();
    world.record.note("--", format!("settled after {took:?}; {acknowledged} changes acknowledged"));
    world.check();
    assert!(
        acknowledged >= MIN_ACKNOWLEDGED,
        "seed {seed}: only {acknowledged} changes were acknowledged\n{}",
        world.record.lines().join("\n")
    );
    world.net.digest().to_string()
}

#[test]
fn five_nodes_converge_on_one_leader_and_state_after_random_faults() {
    each_seed("storm::five_nodes_converge_on_one_leader_and_state_after_random_faults", rounds(4, 10_000), storm);
}
