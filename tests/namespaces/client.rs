//! A client that keeps opening new connections to the CAP address, and places and locates replicas through the
//! product's broker client. A second broker client places replicas through the agents' own addresses.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use landfall_agent::cluster::membership::join;
use landfall_kit::process::fresh_wish;
use landfall_proto::alpn::Alpn;
use landfall_proto::authority::Authority;
use landfall_proto::calls::Calls;
use landfall_proto::certificate::NodeKey;
use landfall_proto::client::BrokerClient;
use landfall_proto::endpoint::close::Close;
use landfall_proto::endpoint::tls::Identity;
use landfall_proto::endpoint::{Endpoint, Role, Target};
use landfall_proto::id::{Fqdn, MemberId, Position};
use landfall_proto::invitation::{Purpose, from_text};
use landfall_proto::level::{Level, Since};
use landfall_proto::message::join::{Ask, JoinAnswer};
use landfall_proto::model::{CaLine, Member, MemberList, Peer};
use landfall_proto::seam::Outside;
use landfall_proto::trust::{Caller, ClusterTrust, Trust, TrustView};
use tokio::time::{sleep, timeout};

use crate::net;
use crate::stage::ADDRESS_V6;

/// The client's CAP.
pub const CAP: &str = "asker.contoso.test";
/// The request timeout on a busy machine. It covers the leader's death, its successor's claim, and the address's move.
const DEADLINE: Duration = crate::LONG;
/// The timeout of one connection attempt.
const KNOCK: Duration = Duration::from_millis(250);
/// The pause between two connection attempts, and between two requests.
const PAUSE: Duration = Duration::from_millis(20);

/// The recorded results.
#[derive(Default)]
struct Results {
    /// When a new connection to the address was made, and which node was there.
    knocks: Vec<(Instant, String)>,
    /// The number of connections to the IPv6 address.
    knocks_six: usize,
    /// The start time and duration of each locate request.
    located: Vec<(Instant, Duration)>,
    placed: Vec<(Instant, Duration)>,
    placed_by_agents: Vec<(Instant, Duration)>,
    failures: Vec<String>,
}

/// The client; it stops when it is dropped.
pub struct Client {
    told: Arc<Mutex<Results>>,
    asks: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// The number of requests of one kind, and their longest duration.
pub struct Count {
    pub times: usize,
    pub longest: Duration,
}

impl Client {
    /// Pairs with the cluster that made `code`, from `namespace`, and keeps connecting to `at`.
    /// [`Client::ask`] starts the requests.
    pub fn start(namespace: String, code: String, at: SocketAddr, agents: Vec<SocketAddr>) -> Self {
        let (told, asks, stop) =
            (Arc::<Mutex<Results>>::default(), Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
        let (paired, is_paired) = mpsc::channel();
        let (to, may_ask, until) = (Arc::clone(&told), Arc::clone(&asks), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            net::enter(&namespace);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let (control, calls, broker) = pair(&code, at).await;
                let by_agents = BrokerClient::new(calls, broker.cap().clone(), agents);
                paired.send(()).expect("the test waits");
                let target = Target { cap: broker.cap().clone(), address: at, key: None };
                tokio::join!(
                    knock(&control, &target, &to, &until),
                    locate(&broker, &to, &may_ask, &until),
                    place(&broker, &to, |told| &mut told.placed, &may_ask, &until),
                    place(&by_agents, &to, |told| &mut told.placed_by_agents, &may_ask, &until)
                );
            });
        });
        is_paired.recv_timeout(crate::LONG).expect("the client to pair");
        Self { told, asks, stop, thread: Some(thread) }
    }

    /// Starts the place and locate requests. The client must be authorized by now.
    pub fn ask(&self) {
        self.asks.store(true, Ordering::Relaxed);
    }

    /// When a host other than `node` accepted a connection after `since`.
    pub fn answered_by_another(&self, node: &str, since: Instant) -> Option<(String, Instant)> {
        let told = self.told.lock().unwrap();
        let other = |(at, who): &&(Instant, String)| *at >= since && who != node;
        told.knocks.iter().find(other).map(|(at, who)| (who.clone(), *at))
    }

    /// When a Place that was sent to the address after `since` was answered.
    pub fn placed(&self, since: Instant) -> Option<Instant> {
        first(&self.told.lock().unwrap().placed, since)
    }

    /// When a Place that was sent to the agents after `since` was answered.
    pub fn placed_by_agents(&self, since: Instant) -> Option<Instant> {
        first(&self.told.lock().unwrap().placed_by_agents, since)
    }

    /// Fails if a request was never answered. Returns how many were answered.
    #[track_caller]
    pub fn check(&self) -> (Count, Count) {
        let told = self.told.lock().unwrap();
        assert!(told.failures.is_empty(), "requests through the address failed: {:?}", told.failures);
        assert!(told.knocks_six > 10, "the IPv6 address answered {} times", told.knocks_six);
        let count = |answers: &[(Instant, Duration)]| Count {
            times: answers.len(),
            longest: answers.iter().map(|(_, took)| *took).max().unwrap_or_default(),
        };
        (count(&told.placed), count(&told.located))
    }
}

fn first(answers: &[(Instant, Duration)], since: Instant) -> Option<Instant> {
    answers.iter().find(|(asked, _)| *asked >= since).map(|(asked, took)| *asked + *took)
}

impl Drop for Client {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

async fn knock(endpoint: &Endpoint, target: &Target, told: &Mutex<Results>, stop: &AtomicBool) {
    let six = Target { address: format!("[{ADDRESS_V6}]:7443").parse().expect("an address"), ..target.clone() };
    let mut round = 0_u32;
    while !stop.load(Ordering::Relaxed) {
        if let Ok(Ok(link)) = timeout(KNOCK, endpoint.dial(target, Alpn::Broker)).await {
            let caller = link.caller();
            let who = match &*caller {
                Caller::PeerNode { member, .. } => member.node.to_string(),
                other => format!("{other:?}"),
            };
            told.lock().unwrap().knocks.push((Instant::now(), who));
            link.close(Close::Done, "only knocked");
        }
        round += 1;
        if round.is_multiple_of(16)
            && let Ok(Ok(link)) = timeout(KNOCK, endpoint.dial(&six, Alpn::Broker)).await
        {
            told.lock().unwrap().knocks_six += 1;
            link.close(Close::Done, "only knocked");
        }
        sleep(PAUSE).await;
    }
}

async fn locate(broker: &BrokerClient, told: &Mutex<Results>, asks: &AtomicBool, stop: &AtomicBool) {
    let mut vm = None;
    while !stop.load(Ordering::Relaxed) {
        sleep(PAUSE).await;
        if !asks.load(Ordering::Relaxed) {
            continue;
        }
        let asked = Instant::now();
        let answer = match vm {
            Some(vm) => broker.locate(vm, Position::default(), DEADLINE).await.map(drop),
            None => {
                let wish = fresh_wish();
                vm = Some(wish.vm.id);
                broker.place(wish, DEADLINE).await.map(drop)
            }
        };
        let mut told = told.lock().unwrap();
        match answer {
            Ok(()) => told.located.push((asked, asked.elapsed())),
            Err(refusal) => told.failures.push(format!("locate: {refusal}")),
        }
    }
}

async fn place(
    broker: &BrokerClient,
    told: &Mutex<Results>,
    placed: fn(&mut Results) -> &mut Vec<(Instant, Duration)>,
    asks: &AtomicBool,
    stop: &AtomicBool,
) {
    while !stop.load(Ordering::Relaxed) {
        sleep(PAUSE * 10).await;
        if !asks.load(Ordering::Relaxed) {
            continue;
        }
        let (asked, wish) = (Instant::now(), fresh_wish());
        let id = wish.vm.id;
        let answer = broker.place(wish, DEADLINE).await;
        let took = asked.elapsed();
        // The placed replica is removed again, so that the cluster stays small.
        let removed = broker.remove(id, DEADLINE).await;
        let mut told = told.lock().unwrap();
        match answer.map(drop).and(removed.map(drop)) {
            Ok(()) => placed(&mut told).push((asked, took)),
            Err(refusal) => told.failures.push(format!("place: {refusal}")),
        }
    }
}

/// Pairs the client as a site with its own CA. It runs no agent and is never called, because it is only in the client
/// network.
async fn pair(code: &str, at: SocketAddr) -> (Endpoint, Calls, BrokerClient) {
    let outside = Outside::machine();
    let cap: Fqdn = CAP.parse().expect("a name");
    let authority = Authority::found(&cap, &*outside.random, &*outside.clock).expect("a CA");
    let (id, key) = (MemberId::from_number(1), Arc::new(NodeKey::generate(&*outside.random).expect("a key")));
    let fqdn = cap.sibling(&"a1".parse().expect("a name"));
    let certificate = authority.issue(&fqdn, id, key.public_key(), &*outside.random, &*outside.clock);
    let identity = Identity::member(Arc::clone(&key), &certificate.expect("a certificate"), authority.certificate());
    let (trust, any) = (Trust::default(), SocketAddr::from(([0_u16; 8], 0)));
    let identity = identity.expect("a matching certificate");
    let bind = |role| Endpoint::bind(&outside, role, any, trust.clone(), identity.clone()).expect("a port");
    let (control, data) = (bind(Role::Control), bind(Role::Data));
    let own = SocketAddr::from(([127, 0, 0, 1], 9));
    let member = Member {
        id,
        node: "a1".parse().expect("a name"),
        fqdn,
        key: key.fingerprint(),
        control: own,
        data: own,
        witness: false,
        outside: Default::default(),
    };
    let list = MemberList {
        cap: cap.clone(),
        position: id.0,
        members: vec![member],
        cap_addresses: Vec::new(),
        level: Since(Level::OWN),
    };
    let own = ClusterTrust { cap, cas: vec![authority.certificate().to_vec()], list: list.clone() };
    trust.set(TrustView { own: Some(own.clone()), peers: Vec::new() });
    let cluster = "Asker".parse().expect("a name");
    let ca = authority.certificate().to_vec();
    let peer = Peer { cluster, ca: ca.clone(), line: CaLine::of(ca), list, confirmed_at: outside.clock.wall() };
    let mut invitation = from_text(Purpose::Pair, code).expect("a pairing code");
    assert!(invitation.agents.contains(&at), "the invitation names the CAP's address: {:?}", invitation.agents);
    invitation.agents = vec![at];
    let answer = join::send_request(&control, &invitation, &Ask::Pair { peer: Box::new(peer) }).await;
    let JoinAnswer::Paired(r) = answer.expect("a site that pairs") else { panic!("not paired") };
    assert!(r.list.cap_addresses.contains(&at), "the member list has it: {:?}", r.list.cap_addresses);
    let theirs = ClusterTrust { cap: r.list.cap.clone(), cas: r.line.trusted(), list: r.list.clone() };
    trust.set(TrustView { own: Some(own), peers: vec![theirs] });
    let calls = Calls::new(control.clone(), data);
    (control, calls.clone(), BrokerClient::new(calls, r.list.cap.clone(), vec![at]))
}
