//! The broker client against agents that follow a script.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::client::{BrokerClient, ReplicaRequest};
use landfall_proto::frame;
use landfall_proto::id::{Epoch, MemberId, Position, RequestId, VmId};
use landfall_proto::message::broker::{BrokerAnswer, BrokerRequest, Location};
use landfall_proto::model::{Frequency, VmSpec};
use landfall_proto::{Class, Code, Refusal};

use crate::fixture::{Agent, Cluster, soon};

type Received = Arc<Mutex<Vec<(usize, BrokerRequest)>>>;

/// What an agent does with one request.
enum Act {
    Answer(BrokerAnswer),
    /// Carries it out, perhaps, and says nothing.
    Hang,
    /// Drops the connection.
    Cut,
}

/// Agent number `who` acts by `script`, then as the last act of it for ever.
fn play(agent: &Agent, who: usize, received: &Received, script: Vec<Act>) {
    let (endpoint, received) = (agent.control.clone(), Arc::clone(received));
    let script = Arc::new(Mutex::new(VecDeque::from(script)));
    tokio::spawn(async move {
        while let Ok(link) = endpoint.accept().await {
            let (received, script) = (Arc::clone(&received), Arc::clone(&script));
            tokio::spawn(async move {
                let mut hanging = Vec::new();
                while let Ok((mut send, mut receive)) = link.connection().accept_bi().await {
                    let max = Alpn::Broker.frame_max();
                    let request: BrokerRequest = frame::receive(&mut receive, max).await.unwrap();
                    received.lock().unwrap().push((who, request));
                    let act = {
                        let mut script = script.lock().unwrap();
                        let act = script.pop_front().unwrap_or(Act::Hang);
                        if let (true, Act::Answer(answer)) = (script.is_empty(), &act) {
                            script.push_back(Act::Answer(answer.clone()));
                        }
                        act
                    };
                    match act {
                        Act::Answer(answer) => {
                            frame::send(&mut send, &answer, max).await.unwrap();
                            send.finish().unwrap();
                        }
                        Act::Hang => hanging.push((send, receive)),
                        Act::Cut => return,
                    }
                }
            });
        }
    });
}

struct Scene {
    agents: Vec<Agent>,
    addresses: Vec<SocketAddr>,
    primary: Agent,
    client: Arc<BrokerClient>,
    received: Received,
}

fn scene(seed: u64, agents: usize) -> Scene {
    let (mut r, mut p) = (Cluster::found("r", seed), Cluster::found("p", seed + 1));
    let agents: Vec<Agent> = (0..agents).map(|at| r.member(&format!("r{at}"), at as u64 + 1)).collect();
    let primary = p.member("p1", 1);
    for agent in &agents {
        r.tell(agent, &[&p]);
    }
    p.tell(&primary, &[&r]);
    let addresses: Vec<SocketAddr> = agents.iter().map(|agent| agent.member().control).collect();
    let client = Arc::new(BrokerClient::new(primary.calls.clone(), r.cap.clone(), addresses.clone()));
    Scene { agents, addresses, primary, client, received: Received::default() }
}

fn vm() -> VmId {
    "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001".parse().unwrap()
}

fn replica() -> ReplicaRequest {
    let vm = VmSpec {
        id: vm(),
        name: "VirtualMachine_Workload".parse().unwrap(),
        disks: vec![],
        adapters: vec![],
        launch: Default::default(),
    };
    ReplicaRequest { vm, frequency: Frequency::HalfMinute, recovery_points: 4, instead_of: None, lineage: None }
}

fn location(epoch: u64, position: u64) -> Location {
    Location {
        node: "r1".parse().unwrap(),
        member: MemberId::from_number(2),
        data: "127.0.0.1:7444".parse().unwrap(),
        epoch: Epoch::from_number(epoch),
        position: Position::from_number(position),
    }
}

fn placed(epoch: u64) -> Act {
    Act::Answer(BrokerAnswer::Placed { at: location(epoch, epoch), passed_over: vec![] })
}

fn request_of(request: &BrokerRequest) -> Option<RequestId> {
    match request {
        BrokerRequest::Place(place) | BrokerRequest::TakeOver(_, place) => Some(place.request),
        BrokerRequest::Remove { request, .. } | BrokerRequest::Respecify { request, .. } => Some(*request),
        BrokerRequest::Probe | BrokerRequest::Locate { .. } => None,
    }
}

const LONG: Duration = Duration::from_secs(9);

#[tokio::test]
async fn client_follows_redirect_to_leader_and_contacts_it_first_afterwards() {
    let scene = scene(80, 3);
    let owner = scene.addresses[2];
    for at in 0..2 {
        play(&scene.agents[at], at, &scene.received, vec![Act::Answer(BrokerAnswer::Owner { control: owner })]);
    }
    play(&scene.agents[2], 2, &scene.received, vec![placed(7)]);
    let (at, _) = soon(scene.client.place(replica(), LONG)).await.unwrap();
    assert_eq!((at.epoch.number(), scene.client.epoch(vm())), (7, Some(Epoch::from_number(7))));
    scene.received.lock().unwrap().clear();
    soon(scene.client.place(replica(), LONG)).await.unwrap();
    let received = scene.received.lock().unwrap();
    assert_eq!(received.iter().map(|(who, _)| *who).collect::<Vec<_>>(), [2]);
    drop(received);
    assert!(!scene.primary.control.links().is_empty());
}

#[tokio::test]
async fn retries_reuse_request_id_and_next_request_increments_it() {
    let scene = scene(82, 1);
    let busy = Refusal::new(Class::Unreachable, "no_quorum", "no quorum just now");
    let script = vec![Act::Answer(BrokerAnswer::Refused(busy)), Act::Cut, Act::Cut, placed(9)];
    play(&scene.agents[0], 0, &scene.received, script);
    soon(scene.client.place(replica(), LONG)).await.unwrap();
    let first: Vec<RequestId> =
        scene.received.lock().unwrap().drain(..).filter_map(|(_, request)| request_of(&request)).collect();
    assert!(first.len() >= 4, "{first:?}");
    assert!(first.iter().all(|id| *id == first[0]), "{first:?}");
    soon(scene.client.place(replica(), LONG)).await.unwrap();
    let next = request_of(&scene.received.lock().unwrap()[0].1).unwrap();
    assert_eq!(next, RequestId { session: first[0].session, sequence: first[0].sequence + 1 });
}

#[tokio::test]
async fn expired_session_is_replaced_only_if_request_cannot_have_been_applied() {
    let too_old = || Act::Answer(BrokerAnswer::Refused(Refusal::new(Class::Refused, Code::TooOld.word(), "forgotten")));
    let first = scene(97, 1);
    play(&first.agents[0], 0, &first.received, vec![placed(3), too_old(), placed(4)]);
    for epoch in [3, 4] {
        let (at, _) = soon(first.client.place(replica(), LONG)).await.unwrap();
        assert_eq!(at.epoch, Epoch::from_number(epoch));
    }
    let sent: Vec<RequestId> = first.received.lock().unwrap().iter().filter_map(|(_, it)| request_of(it)).collect();
    assert_eq!(sent[1], RequestId { sequence: 2, ..sent[0] });
    assert_eq!((sent[2].sequence, sent[2].session == sent[0].session), (1, false), "{sent:?}");

    // Sent more than once, an earlier try may have been carried out: the caller must look.
    let second = scene(99, 1);
    play(&second.agents[0], 0, &second.received, vec![Act::Cut, too_old(), placed(4)]);
    assert_eq!(soon(second.client.place(replica(), LONG)).await.unwrap_err().code, Code::TooOld.word());
}

#[tokio::test]
async fn client_skips_down_and_unresponsive_agents() {
    let mut scene = scene(84, 3);
    drop(scene.agents.remove(0));
    play(&scene.agents[1], 2, &scene.received, vec![placed(3)]);
    // Agent 1 accepts connections and never reads them.
    soon(scene.client.place(replica(), Duration::from_secs(3))).await.unwrap();
}

#[tokio::test]
async fn permanent_error_fails_immediately_and_transient_error_is_retried_until_deadline() {
    let scene = scene(86, 1);
    let refusal = Refusal::new(Class::Refused, "not_authorized", "p-broker-cap.contoso.com is not authorized");
    play(&scene.agents[0], 0, &scene.received, vec![Act::Answer(BrokerAnswer::Refused(refusal.clone()))]);
    assert_eq!(soon(scene.client.place(replica(), LONG)).await.unwrap_err(), refusal);
    assert_eq!(scene.received.lock().unwrap().len(), 1);

    let scene = self::scene(88, 1);
    let passing = Refusal::new(Class::Unreachable, "no_quorum", "no quorum just now").remedy("start r2");
    play(&scene.agents[0], 0, &scene.received, vec![Act::Answer(BrokerAnswer::Refused(passing))]);
    let refusal = soon(scene.client.remove(vm(), Duration::from_secs(3))).await.unwrap_err();
    assert_eq!((refusal.class, refusal.code.as_str()), (Class::Unreachable, "broker_unreachable"));
    assert!(refusal.message.contains("no quorum just now"), "{refusal}");
    assert_eq!(refusal.remedy.as_deref(), Some("start r2"), "what was refused is mended by its own remedy");
    assert!(scene.received.lock().unwrap().len() >= 2);
}

#[tokio::test]
async fn timeout_of_last_attempt_does_not_hide_earlier_error() {
    let scene = scene(188, 1);
    let passing = Refusal::new(Class::Unreachable, "no_quorum", "no quorum just now");
    play(&scene.agents[0], 0, &scene.received, vec![Act::Answer(BrokerAnswer::Refused(passing)), Act::Hang]);
    let refusal = soon(scene.client.remove(vm(), Duration::from_secs(3))).await.unwrap_err();
    assert!(refusal.message.contains("no quorum just now"), "{refusal}");
}

#[tokio::test]
async fn replica_location_with_stale_epoch_or_position_is_ignored() {
    let scene = scene(90, 2);
    let old = Act::Answer(BrokerAnswer::Located(location(5, 20)));
    play(&scene.agents[0], 0, &scene.received, vec![old]);
    play(&scene.agents[1], 1, &scene.received, vec![Act::Answer(BrokerAnswer::Located(location(12, 30)))]);
    scene.client.record_location(vm(), &location(12, 25));
    for _ in 0..5 {
        let at = soon(scene.client.locate(vm(), Position::from_number(22), LONG)).await.unwrap();
        assert_eq!(at.epoch, Epoch::from_number(12));
    }
    assert_eq!(scene.client.position(), Position::from_number(30));
    for (_, request) in scene.received.lock().unwrap().iter() {
        assert!(matches!(request, BrokerRequest::Locate { at_least, .. } if at_least.number() >= 25), "{request:?}");
    }
}

#[tokio::test]
async fn locate_newest_returns_highest_epoch_despite_unresponsive_agent() {
    let scene = scene(95, 3);
    let located = |epoch| vec![Act::Answer(BrokerAnswer::Located(location(epoch, 1)))];
    for (who, script) in [located(5), vec![Act::Hang], located(9)].into_iter().enumerate() {
        play(&scene.agents[who], who, &scene.received, script);
    }
    let at = scene.client.locate_newest(vm(), Duration::from_secs(3)).await.unwrap();
    assert_eq!(at.epoch, location(9, 1).epoch);
    assert_eq!(scene.client.epoch(vm()), Some(at.epoch));
}

#[tokio::test]
async fn probe_adds_reported_agent_addresses_and_keeps_initial_ones() {
    let scene = scene(92, 1);
    let fresh: SocketAddr = "10.9.8.7:7443".parse().unwrap();
    let ready = BrokerAnswer::Ready { cap: scene.client.cap().clone(), agents: vec![fresh], authorized: Ok(()) };
    play(&scene.agents[0], 0, &scene.received, vec![Act::Answer(ready)]);
    let probed = soon(scene.client.probe(LONG)).await.unwrap();
    assert_eq!((probed.agents, probed.authorized), (vec![fresh], Ok(())));
    assert_eq!(scene.client.agents(), [fresh, scene.addresses[0]]);
}
