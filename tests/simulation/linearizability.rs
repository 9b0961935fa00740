//! Linearizability under faults. Clients concurrently read, write and compare-and-swap a setting, and place and locate
//! replicas, at any agent.
//!
//! A read waits until the node has applied everything that was committed before the call. Locate passes `at_least`, the
//! highest position acknowledged to any client. After an error or an agent's death, the outcome of a call is unknown.
//!
//! A replica moves on a Place request, or when the leader replaces a lost node. `replica_locations` checks the answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landfall_agent::node::quorum::confirm;
use landfall_agent::serve::broker;
use landfall_api::shapes::operations::{Caller, Operations};
use landfall_api::shapes::settings::SettingsSet;
use landfall_kit::sim::{SeededRandom, Weather};
use landfall_kit::wgl::{Entry, History, Register, RegisterAnswer, RegisterCall, Verdict, check};
use landfall_proto::id::{Epoch, Fingerprint, Fqdn, MemberId, Position, RequestId, Revision, VmId};
use landfall_proto::message::broker::{BrokerAnswer, BrokerRequest, Place};
use landfall_proto::model::{AuthorizationEntry, CaLine, Command, DiskSpec, Frequency, MemberList, Peer, VmSpec};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;
use tokio::time::{sleep, timeout};

use crate::audit::Audit;
use crate::replica_locations::{Asked, Home, contradiction};
use crate::running_agents::Running;
use crate::seeds::each_seed;
use crate::stub_vm_service::STORAGE;
use crate::world::{NODES, OWNER_DEADLINE, World};

/// This setting accepts any word, so each write can use a unique value.
const SETTING: &str = "notify_mail";

/// The numbers of clients for the setting (at most eight, since the search grows with overlapping calls) and for
/// replicas.
const SETTERS: u64 = 4;
const PLACERS: u64 = 6;

/// The number of replicated VMs.
const VMS: u128 = 3;

/// How long a client waits for one answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// How long clients keep running after the last fault.
const CALM: Duration = Duration::from_secs(10);
/// The minimum number of assignments for the check of replica locations to be meaningful.
const ASSIGNED: usize = 20;

pub const PRIMARY: &str = "p-broker-cap.contoso.com";

type Settings = History<(), RegisterCall, RegisterAnswer>;
type Places = History<VmId, (), Option<Home>>;

/// The observations of all clients.
#[derive(Clone, Default)]
struct Observations {
    settings: Settings,
    places: Places,
    /// Every assignment that any client or node has observed.
    assigned: Arc<Mutex<BTreeSet<(VmId, Home)>>>,
    /// The highest position acknowledged to any client.
    position: Arc<Mutex<Position>>,
    values: Arc<AtomicU64>,
    audit: Audit,
    ended: Arc<AtomicBool>,
}

impl Observations {
    fn saw(&self, vm: VmId, epoch: Epoch, member: MemberId) -> Home {
        let home = (epoch.0.number(), member.number());
        self.assigned.lock().unwrap().insert((vm, home));
        home
    }

    /// Returns all observed locations of `vm`: the clients' answers, and assignments that a node applied at an unknown
    /// time.
    fn observations_of(&self, vm: VmId) -> Vec<Asked> {
        let assigned = self.assigned.lock().unwrap();
        let applied = |home: &Home| Asked { call: (), began: 0, answer: Some((Some(*home), u64::MAX)) };
        let assigned = assigned.iter().filter(|(of, _)| *of == vm).map(|(_, home)| applied(home));
        let asked = self.places.entries().into_iter().filter(|(of, _)| *of == vm).map(|(_, asked)| asked);
        asked.chain(assigned).collect()
    }

    /// Records every assignment that the agent at `place` applies, across restarts.
    async fn follow(self, running: Running, place: usize) {
        while !self.ended.load(Ordering::Relaxed) {
            let books = self.clone();
            let followed = running.ask(place, |agent| async move {
                let Some(membership) = agent.membership() else { return };
                let mut states = membership.control.node.consensus.watch_state();
                loop {
                    for replica in states.borrow_and_update().vms.replicas.values() {
                        books.saw(replica.vm.id, replica.epoch, replica.receiver());
                    }
                    if states.changed().await.is_err() {
                        return;
                    }
                }
            });
            followed.await;
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// One client.
struct Client {
    number: u64,
    random: ChaCha12Rng,
    running: Running,
    books: Observations,
    session: u128,
    sequence: u64,
    /// The value and revision that this client last read.
    read: Option<(u64, Revision)>,
    /// The last epoch that this client saw for each replica.
    homes: BTreeMap<VmId, Epoch>,
}

impl Client {
    fn new(seed: u64, number: u64, running: Running, books: Observations) -> Self {
        let random = ChaCha12Rng::from_seed(SeededRandom::named(seed, &format!("client {number}")).bytes::<32>());
        let (read, homes) = (None, BTreeMap::new());
        Self {
            number,
            random,
            running,
            books,
            session: (u128::from(number) << 64) | u128::from(seed),
            sequence: 0,
            read,
            homes,
        }
    }

    async fn run(mut self) {
        while !self.books.ended.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(self.random.random_range(50..400))).await;
            let place = self.random.random_range(0..NODES);
            match (self.number < SETTERS, self.random.random_range(0..10)) {
                (true, 0..5) => self.read(place).await,
                (true, 5..8) => self.write(place, None).await,
                (true, _) => self.write(place, self.read).await,
                (false, kind) => self.ask(place, kind < 4).await,
            }
        }
    }

    async fn read(&mut self, place: usize) {
        let ticket = self.books.settings.begin((), RegisterCall::Read);
        let read = self.running.ask(place, |agent| async move {
            let node = agent.membership()?.control.node.clone();
            confirm::is_current(&node).await.then(|| node.state())
        });
        if let Ok(Some(Some(state))) = timeout(REQUEST_TIMEOUT, read).await {
            let value = state.settings_values().get(SETTING).map_or(0, |text| text[1..].parse().unwrap());
            self.read = Some((value, state.revision()));
            ticket.answered(RegisterAnswer::Value(value));
        }
    }

    /// Writes a unique value. With `over`, the write is a compare-and-swap.
    async fn write(&mut self, place: usize, over: Option<(u64, Revision)>) {
        let value = self.books.values.fetch_add(1, Ordering::Relaxed) + 1;
        let call = over.map_or(RegisterCall::Write(value), |(old, _)| RegisterCall::Replace(old, value));
        let settings = [(SETTING.to_owned(), Some(format!("v{value}")))].into();
        let request = SettingsSet { settings, expect: over.map(|(_, revision)| revision), wait_seconds: None };
        let ticket = self.books.settings.begin((), call);
        let set = self.running.ask(place, |agent| async move {
            Box::pin(agent.settings_set(request, Caller { uid: 0, pid: None })).await
        });
        match timeout(REQUEST_TIMEOUT, set).await {
            Ok(Some(Ok(settings))) => {
                self.books.audit.told(settings.revision.0);
                ticket.answered(RegisterAnswer::Done);
            }
            Ok(Some(Err(refusal))) if refusal.code == "revision_conflict" => ticket.answered(RegisterAnswer::Refused),
            _ => {}
        }
    }

    /// Places a replica, sometimes on a different node than its current one, or looks up its location.
    async fn ask(&mut self, place: usize, places: bool) {
        let vm = vm(self.random.random_range(0..VMS));
        let (id, at_least) = (vm.id, *self.books.position.lock().unwrap());
        let request = match places {
            true => {
                self.sequence += 1;
                let request = RequestId { session: self.session, sequence: self.sequence };
                let instead_of = self.homes.get(&id).copied().filter(|_| self.random.random_bool(0.3));
                let (frequency, recovery_points, lineage) = (Frequency::FiveMinutes, 0, None);
                BrokerRequest::Place(Box::new(Place {
                    request,
                    vm,
                    frequency,
                    recovery_points,
                    instead_of,
                    lineage,
                    allocated: Default::default(),
                }))
            }
            false => BrokerRequest::Locate { vm: id, at_least },
        };
        let ticket = self.books.places.begin(id, ());
        let asked = self.running.ask(place, |agent| async move {
            let node = agent.membership()?.control.node.clone();
            Some(Box::pin(broker::answer(&node, &PRIMARY.parse().unwrap(), request)).await)
        });
        match timeout(REQUEST_TIMEOUT, asked).await {
            Ok(Some(Some(BrokerAnswer::Placed { at, .. } | BrokerAnswer::Located(at)))) => {
                let home = self.books.saw(id, at.epoch, at.member);
                self.homes.insert(id, at.epoch);
                let mut position = self.books.position.lock().unwrap();
                *position = (*position).max(at.position);
                self.books.audit.told(at.position);
                ticket.answered(Some(home));
            }
            Ok(Some(Some(BrokerAnswer::Refused(refusal)))) if refusal.code == "no_replica" => ticket.answered(None),
            _ => {}
        }
    }
}

fn vm(number: u128) -> VmSpec {
    VmSpec {
        id: VmId(uuid::Uuid::from_u128(number + 1)),
        name: format!("VM {number}").parse().unwrap(),
        disks: vec![DiskSpec { target: "vda".parse().unwrap(), bytes: 1 << 30 }],
        adapters: Vec::new(),
        launch: Default::default(),
    }
}

/// Pairs and authorizes a fictitious primary site, in whose name the clients send requests.
pub async fn pair(world: &World) {
    let cap: Fqdn = PRIMARY.parse().unwrap();
    let mut member = world.node(0).state().cluster.members.values().next().cloned().unwrap();
    member.key = Fingerprint([9; 32]);
    (member.control, member.data) = ("10.9.0.1:7443".parse().unwrap(), "10.9.0.1:7444".parse().unwrap());
    let list = MemberList {
        cap,
        position: Position::new(0, 1),
        members: vec![member],
        cap_addresses: Vec::new(),
        level: Default::default(),
    };
    let peer = Peer {
        cluster: "Cluster-P".parse().unwrap(),
        ca: vec![7; 300],
        line: CaLine::of(vec![7; 300]),
        list,
        confirmed_at: Default::default(),
    };
    let entry = AuthorizationEntry {
        primary: PRIMARY.parse().unwrap(),
        storage: STORAGE.parse().unwrap(),
        trust_group: "T".parse().unwrap(),
    };
    for command in [Command::Pair { peer: Box::new(peer), ticket: None }, Command::Authorize(entry)] {
        Box::pin(world.node(0).proposer.commit(command)).await.unwrap();
    }
    let settings = [("replication_enabled".to_owned(), Some("true".to_owned()))].into();
    let request = SettingsSet { settings, expect: None, wait_seconds: None };
    Box::pin(world.agent(0).settings_set(request, Caller { uid: 0, pid: None })).await.unwrap();
}

/// Injects faults in sequence: full and one-way partitions, node crashes, and an unreliable network.
async fn faults(world: &mut World, random: &mut ChaCha12Rng) {
    for _ in 0..5 {
        world.pass(Duration::from_millis(random.random_range(1_000..4_000))).await;
        let (at, kind) = (random.random_range(0..NODES), random.random_range(0..6));
        // Half of the faults target the leader.
        let at = world.owner().filter(|_| random.random_bool(0.5)).unwrap_or(at);
        let lasts = Duration::from_millis(random.random_range(500..9_000));
        match kind {
            0 => world.isolate(at),
            1 => world.mute(at),
            2 => world.deafen(at),
            3 => world.net.set_weather(Weather::ROUGH),
            _ => world.kill(at).await,
        }
        world.pass(lasts).await;
        if kind > 3 {
            world.restart(at).await;
        }
        world.net.heal_all();
        world.net.set_weather(Weather::CALM);
        world.record.note("--", "healed");
    }
    world.until("leader", OWNER_DEADLINE, |world| world.owner().is_some()).await;
}

/// Removes calls that do not constrain the order: refused replacements, which [`unexplained`] checks, and unanswered
/// writes whose value nobody saw. Each would double the search. Such a write is followed by another write or by
/// nothing, so the history is linearizable with it if it is without.
fn seen(mut settings: Vec<Entry<RegisterCall, RegisterAnswer>>) -> Vec<Entry<RegisterCall, RegisterAnswer>> {
    let told = |entry: &Entry<RegisterCall, RegisterAnswer>| match (entry.call, &entry.answer) {
        (RegisterCall::Read, Some((RegisterAnswer::Value(value), _))) => Some(*value),
        (RegisterCall::Replace(old, _), _) => Some(old),
        _ => None,
    };
    settings.retain(|entry| !matches!(entry.answer, Some((RegisterAnswer::Refused, _))));
    let values: BTreeSet<u64> = settings.iter().filter_map(told).collect();
    settings.retain(|entry| match entry.call {
        RegisterCall::Write(value) | RegisterCall::Replace(_, value) => {
            entry.answer.is_some() || values.contains(&value)
        }
        RegisterCall::Read => entry.answer.is_some(),
    });
    settings
}

/// Returns the replacements that were refused although no other write can have taken effect between the first read of
/// the old value and the refusal.
fn unexplained(settings: &[Entry<RegisterCall, RegisterAnswer>]) -> Vec<&Entry<RegisterCall, RegisterAnswer>> {
    let is_false = |entry: &&Entry<RegisterCall, RegisterAnswer>| {
        let (RegisterCall::Replace(old, _), Some((RegisterAnswer::Refused, refused))) = (entry.call, &entry.answer)
        else {
            return false;
        };
        let reads = settings.iter().filter(|other| match other.answer {
            Some((RegisterAnswer::Value(value), _)) => value == old,
            _ => false,
        });
        let read = reads.map(|read| read.began).min().unwrap_or(0);
        !settings.iter().any(|other| {
            let writes = match other.call {
                RegisterCall::Write(value) | RegisterCall::Replace(_, value) => value != old,
                RegisterCall::Read => false,
            };
            let ended = match other.answer {
                Some((RegisterAnswer::Refused, _)) => return false,
                Some((_, ended)) => ended,
                None => u64::MAX,
            };
            writes && other.began < *refused && ended > read
        })
    };
    settings.iter().filter(is_false).collect()
}

#[test]
fn linearizability_checker_flags_a_failed_compare_and_swap_without_a_concurrent_write() {
    let entry = |call, began, answer| Entry { call, began, answer };
    let (read, refused) = (RegisterAnswer::Value(1), RegisterAnswer::Refused);
    let mut settings = vec![
        entry(RegisterCall::Write(1), 0, Some((RegisterAnswer::Done, 1))),
        entry(RegisterCall::Read, 2, Some((read, 3))),
        entry(RegisterCall::Replace(1, 2), 4, Some((refused, 7))),
        entry(RegisterCall::Write(3), 8, None),
    ];
    assert_eq!(unexplained(&settings).len(), 1, "a later write cannot explain the refusal");
    settings.push(entry(RegisterCall::Write(4), 5, None));
    assert!(unexplained(&settings).is_empty(), "a write without an answer may have taken effect");
}

async fn histories(seed: u64) -> String {
    let mut world = World::hosting(seed, Weather::CALM).await;
    pair(&world).await;
    // Wait until each node has reported its VM service.
    world.pass(Duration::from_secs(5)).await;
    let books = Observations { audit: world.audit.clone(), ..Observations::default() };
    let mut clients = Vec::new();
    for number in 0..SETTERS + PLACERS {
        clients.push(tokio::spawn(Client::new(seed, number, world.running.clone(), books.clone()).run()));
    }
    for place in 0..NODES {
        tokio::spawn(books.clone().follow(world.running.clone(), place));
    }
    let mut random = ChaCha12Rng::from_seed(SeededRandom::named(seed, "faults").bytes::<32>());
    faults(&mut world, &mut random).await;
    world.pass(CALM).await;
    books.ended.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.unwrap();
    }
    let settings: Vec<_> = books.settings.entries().into_iter().map(|(_, entry)| entry).collect();
    let lines = world.record.lines().join("\n");
    let refused = unexplained(&settings);
    assert!(
        refused.is_empty(),
        "seed {seed}: refused without a conflicting write: {refused:#?} {settings:#?}\n{lines}"
    );
    let settings = seen(settings);
    let verdict = check::<Register>(&settings);
    assert_eq!(verdict, Verdict::Linearizable, "seed {seed}: settings are not linearizable: {settings:#?}\n{lines}");
    for vm in (0..VMS).map(|number| vm(number).id) {
        let told = books.observations_of(vm);
        let wrong = contradiction(&told);
        assert!(wrong.is_none(), "seed {seed}: replica locations are not linearizable: {wrong:#?}\n{lines}");
    }
    let answered = |answers: usize, all: usize, least: usize| {
        assert!(answers >= least, "seed {seed}: {answers} of {all} calls were answered\n{lines}");
        format!("{answers} of {all} calls answered")
    };
    let asked = books.places.entries();
    let told = asked.iter().filter(|(_, asked)| asked.answer.is_some()).count();
    let set = settings.iter().filter(|entry| entry.answer.is_some()).count();
    let assigned = books.assigned.lock().unwrap().len();
    assert!(assigned >= ASSIGNED, "seed {seed}: too few assignments to check: {assigned}\n{lines}");
    let summary = format!(
        "settings: {}; replicas: {}, {} assignments",
        answered(set, settings.len(), 150),
        answered(told, asked.len(), 200),
        assigned
    );
    world.record.note("--", &summary);
    println!("seed {seed}: {summary}");
    world.check();
    world.record.lines().join("\n")
}

#[test]
fn settings_and_replica_placement_are_linearizable_under_faults() {
    each_seed("linearizability::settings_and_replica_placement_are_linearizable_under_faults", 15, histories);
}
