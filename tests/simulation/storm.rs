//! Everything at once: five nodes to which a seed does whatever it draws for ten minutes, while clients change a setting.
//! Then it is calm, and there is one owner, and everybody has the same state, in time (R9).

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::shapes::operations::{Caller, Operations};
use landfall_api::shapes::settings::SettingsSet;
use landfall_kit::rounds;
use landfall_kit::sim::{SeededRandom, Weather};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;
use tokio::time::{Instant, sleep, timeout};

use crate::audit::Audit;
use crate::running_agents::Running;
use crate::seeds::each_seed;
use crate::world::{OWNER_DEADLINE, World};

/// How many nodes there are: two of them can be lost, and a cut has a majority on one side.
const NODES: usize = 5;

/// How many may be dead or have a disk that does not work: the others can go on.
const MAX_DOWN: usize = 2;

/// How long it lasts.
const STORM: Duration = Duration::from_secs(600);

/// How long a client waits for one answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// The settings that clients must have been told of, so that the run says something.
const MIN_ACKNOWLEDGED: u64 = 50;

/// What the storm has done and not mended yet.
struct Storm {
    random: ChaCha12Rng,
    dead: BTreeSet<usize>,
    /// Nodes whose disk fails or hangs.
    sick: BTreeSet<usize>,
}

impl Storm {
    fn millis(&mut self, most: u64) -> Duration {
        Duration::from_millis(self.random.random_range(0..most))
    }

    /// A node that runs: the owner a third of the time.
    fn victim(&mut self, world: &World) -> Option<usize> {
        let alive: Vec<usize> = (0..NODES).filter(|at| !self.dead.contains(at)).collect();
        let drawn = (!alive.is_empty()).then(|| alive[self.random.random_range(0..alive.len())]);
        world.owner().filter(|_| self.random.random_bool(0.33)).or(drawn)
    }

    fn down(&self) -> usize {
        self.dead.union(&self.sick).count()
    }

    /// Any mixture of what a network does to datagrams.
    fn weather(&mut self) -> Weather {
        let mut chance = |most: f64| if self.random.random() { self.random.random_range(0.0..most) } else { 0.0 };
        let (loss, duplicate, reorder, damage) = (chance(0.3), chance(0.1), chance(0.1), chance(0.01));
        Weather { delay: self.millis(60), jitter: self.millis(40), loss, duplicate, reorder, damage }
    }

    /// Does one thing.
    async fn strike(&mut self, world: &mut World) {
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
                self.sick.remove(&at);
            }
            // Only of the owner: nobody's time but its own stands still here, so that another one's vote, held for a lease, would
            // be free too early for those that count on it.
            8 => {
                let time = self.millis(10_000);
                world.owner().into_iter().for_each(|owner| world.stand_still(owner, time));
            }
            9 => world.set_date(at, self.random.random_range(-3_600_000..3_600_000)),
            10 => {
                world.fail_disk(at, self.random.random_range(0..20));
                self.sick.insert(at);
            }
            11 => {
                world.hang_disk(at, true);
                self.sick.insert(at);
            }
            12..16 => {
                world.heal(&[]);
                world.net.set_weather(Weather::CALM);
                world.record.note("--", "the network is well");
            }
            _ => Box::pin(self.restart_one(world)).await,
        }
    }

    /// Starts a node again: one that is dead, else one that is sick.
    async fn restart_one(&mut self, world: &mut World) {
        if let Some(at) = self.dead.pop_first() {
            Box::pin(world.restart(at)).await;
        } else if let Some(at) = self.sick.pop_first() {
            Box::pin(world.kill(at)).await;
            Box::pin(world.restart(at)).await;
        }
    }

    /// Mends everything.
    async fn end(&mut self, world: &mut World) {
        while !(self.dead.is_empty() && self.sick.is_empty()) {
            Box::pin(self.restart_one(world)).await;
        }
        (0..NODES).for_each(|at| world.set_date(at, 0));
        world.heal(&[]);
        world.net.set_weather(Weather::CALM);
        world.record.note("--", "faults stop");
    }
}

/// Changes a setting at any node, again and again, and has the audit remember what was acknowledged. Returns how often.
async fn client(seed: u64, running: Running, audit: Audit) -> u64 {
    let mut random = ChaCha12Rng::from_seed(SeededRandom::named(seed, "client").bytes::<32>());
    let (begun, mut told) = (Instant::now(), 0);
    while begun.elapsed() < STORM {
        sleep(Duration::from_millis(random.random_range(100..1500))).await;
        let settings = [("default_storage_location".to_owned(), Some(format!("v{}", random.random::<u32>())))].into();
        let request = SettingsSet { settings, expect: None, wait_seconds: None };
        let set = running.ask(random.random_range(0..NODES), |agent| async move {
            Box::pin(agent.settings_set(request, Caller { uid: 0, pid: None })).await
        });
        if let Ok(Some(Ok(settings))) = timeout(REQUEST_TIMEOUT, set).await {
            audit.told(settings.revision.0);
            told += 1;
        }
    }
    told
}

/// Whether there is an owner whom everybody follows, with the same state at every node.
fn is_settled(world: &World) -> bool {
    let Some(owner) = world.owner().map(|owner| world.node(owner)) else { return false };
    (0..NODES).map(|at| world.node(at)).all(|node| {
        node.consensus.status().leader == Some(owner.me) && node.gate.is_open() && *node.state() == *owner.state()
    })
}

async fn storm(seed: u64) -> String {
    let mut world = World::founded_of(NODES, seed, Weather::CALM).await;
    let random = ChaCha12Rng::from_seed(SeededRandom::named(seed, "storm").bytes::<32>());
    let mut storm = Storm { random, dead: BTreeSet::new(), sick: BTreeSet::new() };
    let client = tokio::spawn(client(seed, world.running.clone(), world.audit.clone()));
    let begun = Instant::now();
    while begun.elapsed() < STORM {
        world.pass(storm.millis(8_000)).await;
        Box::pin(storm.strike(&mut world)).await;
    }
    Box::pin(storm.end(&mut world)).await;
    let took = world.until("owner with the same state everywhere", OWNER_DEADLINE, is_settled).await;
    let told = client.await.unwrap();
    world.record.note("--", format!("settled after {took:?}; {told} changes acknowledged"));
    world.check();
    assert!(
        told >= MIN_ACKNOWLEDGED,
        "seed {seed}: only {told} changes were acknowledged\n{}",
        world.record.lines().join("\n")
    );
    world.net.digest().to_string()
}

#[test]
fn five_nodes_converge_on_one_leader_and_state_after_random_faults() {
    each_seed("storm::five_nodes_converge_on_one_leader_and_state_after_random_faults", rounds(4, 10_000), storm);
}
