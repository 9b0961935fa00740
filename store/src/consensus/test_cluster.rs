//! A test harness: real consensus nodes in one process, on paused time, over a network that can be partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landfall_proto::id::{Fingerprint, MemberId, NodeName, Term, UnixMillis};
use landfall_proto::model::{Answer, Command, Found, Outcome, Proposal, Ticket, TicketKind, Timing};
use landfall_proto::seam::{Clock, Random, Time};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;

use super::*;
use crate::memory_kv::MemoryKv;
pub(super) use crate::state::fixture::founding;

/// Standard timing with half the heartbeat interval. Only these tests use openraft's election timer, which it checks
/// every 1.5 heartbeats. On paused time all nodes check simultaneously, and nodes that always campaign together are
/// never elected.
pub(super) const TIMING: Timing = Timing { heartbeat_ms: Timing::STANDARD.heartbeat_ms / 2, ..Timing::STANDARD };

/// A clock that follows tokio's paused time.
#[derive(Debug)]
pub(super) struct PausedClock(Instant);

impl Clock for PausedClock {
    fn now(&self) -> Time {
        Time(self.0.elapsed())
    }
    fn wall(&self) -> UnixMillis {
        UnixMillis(1_800_000_000_000 + self.0.elapsed().as_millis() as u64)
    }
}

#[derive(Debug)]
struct TestRandom(Mutex<ChaCha8Rng>);

impl Random for TestRandom {
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().unwrap().fill_bytes(bytes);
    }
}

#[derive(Debug, Default)]
pub(super) struct Net {
    nodes: Mutex<BTreeMap<MemberId, Consensus>>,
    /// The `(from, to)` pairs whose messages are dropped.
    blocked_links: Mutex<BTreeSet<(MemberId, MemberId)>>,
    /// The largest payload so far.
    pub(super) largest_payload: AtomicU64,
    /// The number of RPCs so far.
    pub(super) calls: AtomicU64,
}

impl Net {
    fn check_link(&self, from: MemberId, to: MemberId) -> Result<(), WireError> {
        if self.blocked_links.lock().unwrap().contains(&(from, to)) {
            return Err(WireError::Unreachable("cut".to_owned()));
        }
        Ok(())
    }
}

#[derive(Debug)]
struct TestWire {
    me: MemberId,
    net: Arc<Net>,
}

#[async_trait::async_trait]
impl Wire for TestWire {
    async fn call(&self, to: MemberId, rpc: Rpc, payload: Vec<u8>, _: Duration) -> Result<Vec<u8>, WireError> {
        self.net.largest_payload.fetch_max(payload.len() as u64, Ordering::SeqCst);
        self.net.calls.fetch_add(1, Ordering::SeqCst);
        assert_eq!(speaker(rpc, &payload), Some(self.me), "{rpc:?}: every call is its caller's own word");
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.net.check_link(self.me, to)?;
        let node = self.net.nodes.lock().unwrap().get(&to).cloned();
        let node = node.ok_or_else(|| WireError::Unreachable("down".to_owned()))?;
        let answer = node.serve(rpc, &payload).await.map_err(|error| WireError::Unreachable(error.to_string()))?;
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.net.check_link(to, self.me)?;
        Ok(answer)
    }
}

/// An in-process test cluster.
pub(super) struct TestCluster {
    pub(super) net: Arc<Net>,
    pub(super) clock: Arc<PausedClock>,
    kvs: BTreeMap<MemberId, MemoryKv>,
    random: ChaCha8Rng,
    honours_vote_hold: bool,
}

pub(super) const ONE: MemberId = Found::FOUNDER;

impl TestCluster {
    pub(super) fn new(seed: u64, holds: bool) -> Self {
        Self {
            net: Arc::new(Net::default()),
            clock: Arc::new(PausedClock(Instant::now())),
            kvs: BTreeMap::new(),
            random: ChaCha8Rng::seed_from_u64(seed),
            honours_vote_hold: holds,
        }
    }

    /// Creates a cluster of three voters, led by the first.
    pub(super) async fn with_three_voters(seed: u64, holds: bool) -> (Self, [MemberId; 3]) {
        let mut cluster = Self::new(seed, holds);
        cluster.start(ONE).await;
        cluster.node(ONE).found(BTreeSet::from([ONE])).await.unwrap();
        cluster.wait_until("a first leader", |cluster| cluster.node(ONE).status().is_leader).await;
        cluster.propose_as(ONE, None, Command::Found(Box::new(founding()))).await.unwrap().unwrap();
        cluster.claim(ONE).await;
        let two = cluster.admit("r2", false).await;
        let three = cluster.admit("r3", false).await;
        let all = [ONE, two, three];
        cluster.node(ONE).change_voters(BTreeSet::from(all)).await.unwrap();
        cluster.wait_converged(&all).await;
        (cluster, all)
    }

    /// Returns the dependencies for starting node `id`.
    pub(super) fn setup(&mut self, id: MemberId) -> ConsensusSetup {
        let kv = self.kvs.entry(id).or_default().clone();
        let random = TestRandom(Mutex::new(ChaCha8Rng::seed_from_u64(self.random.next_u64())));
        ConsensusSetup {
            kv: Arc::new(kv),
            me: id,
            timing: TIMING,
            wire: Arc::new(TestWire { me: id, net: self.net.clone() }),
            clock: self.clock.clone(),
            random: Arc::new(random),
        }
    }

    /// Starts node `id`, or restarts it from its stored data.
    pub(super) async fn start(&mut self, id: MemberId) {
        let setup = self.setup(id);
        let started = match self.honours_vote_hold {
            true => Consensus::open(setup).await,
            false => Consensus::open_without_vote_hold(setup).await,
        };
        self.net.nodes.lock().unwrap().insert(id, started.unwrap());
    }

    pub(super) async fn stop(&mut self, id: MemberId) {
        let node = self.net.nodes.lock().unwrap().remove(&id).unwrap();
        node.shutdown().await;
    }

    /// Simulates a power failure on node `id`, which loses its unsynced writes.
    pub(super) async fn power_off(&mut self, id: MemberId) {
        self.kv(id).cut();
        // Keep the node from persisting anything during shutdown.
        self.kv(id).fail_sync_after(0);
        self.stop(id).await;
        self.kv(id).cut();
    }

    pub(super) fn node(&self, id: MemberId) -> Consensus {
        self.net.nodes.lock().unwrap().get(&id).cloned().unwrap()
    }

    pub(super) fn kv(&self, id: MemberId) -> &MemoryKv {
        &self.kvs[&id]
    }

    /// Disconnects node `id` from all other nodes, or reconnects it if `cut` is false.
    pub(super) fn isolate(&self, id: MemberId, cut: bool) {
        for other in self.kvs.keys().filter(|other| **other != id) {
            for direction in [(id, *other), (*other, id)] {
                let mut cuts = self.net.blocked_links.lock().unwrap();
                if cut {
                    cuts.insert(direction)
                } else {
                    cuts.remove(&direction)
                };
            }
        }
    }

    /// Waits, at most a virtual minute, until `condition` holds.
    pub(super) async fn wait_until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..6000 {
            if condition(self) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let nodes = self.net.nodes.lock().unwrap();
        let all: Vec<_> = nodes.iter().map(|(id, node)| format!("{id}: {:?}", node.status())).collect();
        panic!("no {what} within a minute:\n{}", all.join("\n"));
    }

    /// Waits until a quorum confirms a node in `among` as the leader, and returns that node.
    pub(super) async fn wait_for_leader(&self, among: &[MemberId]) -> MemberId {
        for _ in 0..600 {
            for id in among {
                let node = self.node(*id);
                if node.status().is_leader
                    && matches!(tokio::time::timeout(Duration::from_secs(1), node.linearizable()).await, Ok(Ok(_)))
                {
                    return *id;
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("no leader within a minute");
    }

    /// Waits until every node in `among` has applied the leader's whole log.
    pub(super) async fn wait_converged(&self, among: &[MemberId]) {
        let leader = self.wait_for_leader(among).await;
        self.wait_until("agreement", |cluster| {
            let last = cluster.node(leader).status().last_log;
            among.iter().all(|id| {
                cluster.node(*id).status().applied == last
                    && cluster.node(*id).status().voters.len() == cluster.node(leader).status().voters.len()
            })
        })
        .await;
    }

    pub(super) async fn propose_as(
        &self,
        at: MemberId,
        term: Option<Term>,
        command: Command,
    ) -> Result<Answer, ProposeError> {
        let proposal = Proposal { request: None, at: self.clock.wall(), term, command };
        self.node(at).propose(proposal).await.map(|applied| applied.answer)
    }

    pub(super) async fn claim(&self, id: MemberId) -> Term {
        match self.propose_as(id, None, Command::Lead(id)).await {
            Ok(Ok(Outcome::Leads { term, .. })) => term,
            other => panic!("claim: {other:?}"),
        }
    }

    /// Proposes `command` on node `id`, in that node's current term.
    pub(super) async fn propose(&self, id: MemberId, command: Command) -> Outcome {
        let term = self.node(id).state().term();
        self.propose_as(id, term, command).await.unwrap().unwrap()
    }

    /// Sets `maximum_active_transfers` through node `id`.
    pub(super) async fn set(&self, id: MemberId, value: u64) {
        let changes = BTreeMap::from([("maximum_active_transfers".to_owned(), Some(value.to_string()))]);
        self.propose(id, Command::Set { changes, expect: None, by: "test".to_owned() }).await;
    }

    /// Joins a new node with a token, starts it and adds it as a learner.
    pub(super) async fn admit(&mut self, name: &str, witness: bool) -> MemberId {
        let number = self.kvs.len() as u8 + 1;
        let expires_at = UnixMillis(self.clock.wall().0 + 3_600_000);
        let kind = TicketKind::Join { witness, replaces: None };
        let ticket = Ticket { id: number.into(), secret: [0; 32], kind, expires_at, used_by: None };
        let leader = self.wait_for_leader(&self.kvs.keys().copied().collect::<Vec<_>>()).await;
        self.propose(leader, Command::AddTicket(ticket)).await;
        let node: NodeName = name.parse().unwrap();
        let join = Command::Join {
            ticket: number.into(),
            key: Fingerprint([number; 32]),
            fqdn: founding().cap.sibling(&node),
            node,
            control: format!("10.0.0.{number}:7443").parse().unwrap(),
            data: format!("10.0.0.{number}:7444").parse().unwrap(),
        };
        let Outcome::Joined(id) = self.propose(leader, join).await else { panic!("not joined") };
        self.start(id).await;
        self.node(leader).add_learner(id).await.unwrap();
        id
    }
}
