//! Tests the broker client against scripted agents.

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

/// An agent's reaction to one request.
enum Reaction {
    Answer(BrokerAnswer),
    /// Never answers. The client cannot tell whether the request was applied.
    Hang,
    /// Drops the connection.
    Cut,
}

/// Makes agent number `who` follow `script`. If the last reaction is an answer, it repeats forever.
fn serve_script(agent: &Agent, who: usize, received: &Received, script: Vec<Reaction>) {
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
                        let act = script.pop_front().unwrap_or(Reaction::Hang);
                        if let (true, Reaction::Answer(answer)) = (script.is_empty(), &act) {
                            script.push_back(Reaction::Answer(answer.clone()));
                        }
                        act
                    };
                    match act {
                        Reaction::Answer(answer) => {
                            frame::send(&mut send, &answer, max).await.unwrap();
                            send.finish().unwrap();
                        }
                        Reaction::Hang => hanging.push((send, receive)),
                        Reaction::Cut => return,
                    }
                }
            });
        }
    });
}

struct Setup {
    agents: Vec<Agent>,
    addresses: Vec<SocketAddr>,
    primary: Agent,
    client: Arc<BrokerClient>,
    received: Received,
}

fn setup(seed: u64, agents: usize) -> Setup {
    let (mut r, mut p) = (Cluster::found("r", seed), Cluster::found("p", seed + 1));
    let agents: Vec<Agent> = (0..agents).map(|at| r.member(&format!("r{at}"), at as u64 + 1)).collect();
    let primary = p.member("p1", 1);
    for agent in &agents {
        r.update_trust(agent, &[&p]);
    }
    p.update_trust(&primary, &[&r]);
    let addresses: Vec<SocketAddr> = agents.iter().map(|agent| agent.member().control).collect();
    let client = Arc::new(BrokerClient::new(primary.calls.clone(), r.cap.clone(), addresses.clone()));
    Setup { agents, addresses, primary, client, received: Received::default() }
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

fn placed(epoch: u64) -> Reaction {
    Reaction::Answer(BrokerAnswer::Placed { at: location(epoch, epoch), passed_over: vec![] })
}

fn request_of(request: &BrokerRequest) -> Option<RequestId> {
    match request {
        BrokerRequest::Place(place) | BrokerRequest::TakeOver(place) => Some(place.request),
        BrokerRequest::Remove { request, .. } | BrokerRequest::Respecify { request, .. } => Some(*request),
        BrokerRequest::Probe | BrokerRequest::Locate { .. } => None,
    }
}

const LONG: Duration = Duration::from_secs(9);

#[tokio::test]
async fn client_follows_redirect_to_leader_and_contacts_it_first_afterwards() {
    let setup = setup(80, 3);
    let owner = setup.addresses[2];
    for at in 0..2 {
        serve_script(
            &setup.agents[at],
            at,
            &setup.received,
            vec![Reaction::Answer(BrokerAnswer::Owner { control: owner })],
        );
    }
    serve_script(&setup.agents[2], 2, &setup.received, vec![placed(7)]);
    let (at, _) = soon(setup.client.place(replica(), LONG)).await.unwrap();
    assert_eq!((at.epoch.number(), setup.client.epoch(vm())), (7, Some(Epoch::from_number(7))));
    setup.received.lock().unwrap().clear();
    soon(setup.client.place(replica(), LONG)).await.unwrap();
    let received = setup.received.lock().unwrap();
    assert_eq!(received.iter().map(|(who, _)| *who).collect::<Vec<_>>(), [2]);
    drop(received);
    assert!(!setup.primary.control.links().is_empty());
}

#[tokio::test]
async fn retries_reuse_request_id_and_next_request_increments_it() {
    let setup = setup(82, 1);
    let busy = Refusal::new(Class::Unreachable, "no_quorum", "no quorum just now");
    let script = vec![Reaction::Answer(BrokerAnswer::Refused(busy)), Reaction::Cut, Reaction::Cut, placed(9)];
    serve_script(&setup.agents[0], 0, &setup.received, script);
    soon(setup.client.place(replica(), LONG)).await.unwrap();
    let first: Vec<RequestId> =
        setup.received.lock().unwrap().drain(..).filter_map(|(_, request)| request_of(&request)).collect();
    assert!(first.len() >= 4, "{first:?}");
    assert!(first.iter().all(|id| *id == first[0]), "{first:?}");
    soon(setup.client.place(replica(), LONG)).await.unwrap();
    let next = request_of(&setup.received.lock().unwrap()[0].1).unwrap();
    assert_eq!(next, RequestId { session: first[0].session, sequence: first[0].sequence + 1 });
}

#[tokio::test]
async fn expired_session_is_replaced_only_if_request_cannot_have_been_applied() {
    let too_old =
        || Reaction::Answer(BrokerAnswer::Refused(Refusal::new(Class::Refused, Code::TooOld.word(), "forgotten")));
    let first = setup(97, 1);
    serve_script(&first.agents[0], 0, &first.received, vec![placed(3), too_old(), placed(4)]);
    for epoch in [3, 4] {
        let (at, _) = soon(first.client.place(replica(), LONG)).await.unwrap();
        assert_eq!(at.epoch, Epoch::from_number(epoch));
    }
    let sent: Vec<RequestId> = first.received.lock().unwrap().iter().filter_map(|(_, it)| request_of(it)).collect();
    assert_eq!(sent[1], RequestId { sequence: 2, ..sent[0] });
    assert_eq!((sent[2].sequence, sent[2].session == sent[0].session), (1, false), "{sent:?}");

    // After a retry, an earlier attempt may have been applied, so the caller gets the error.
    let second = setup(99, 1);
    serve_script(&second.agents[0], 0, &second.received, vec![Reaction::Cut, too_old(), placed(4)]);
    assert_eq!(soon(second.client.place(replica(), LONG)).await.unwrap_err().code, Code::TooOld.word());
}

#[tokio::test]
async fn client_skips_down_and_unresponsive_agents() {
    let mut setup = setup(84, 3);
    drop(setup.agents.remove(0));
    serve_script(&setup.agents[1], 2, &setup.received, vec![placed(3)]);
    // Agent 1 accepts connections and never reads them.
    soon(setup.client.place(replica(), Duration::from_secs(3))).await.unwrap();
}

#[tokio::test]
async fn permanent_error_fails_immediately_and_transient_error_is_retried_until_deadline() {
    let setup = setup(86, 1);
    let refusal = Refusal::new(Class::Refused, "not_authorized", "p-broker-cap.contoso.com is not authorized");
    serve_script(&setup.agents[0], 0, &setup.received, vec![Reaction::Answer(BrokerAnswer::Refused(refusal.clone()))]);
    assert_eq!(soon(setup.client.place(replica(), LONG)).await.unwrap_err(), refusal);
    assert_eq!(setup.received.lock().unwrap().len(), 1);

    let setup = self::setup(88, 1);
    let passing = Refusal::new(Class::Unreachable, "no_quorum", "no quorum just now").remedy("start r2");
    serve_script(&setup.agents[0], 0, &setup.received, vec![Reaction::Answer(BrokerAnswer::Refused(passing))]);
    let refusal = soon(setup.client.remove(vm(), Duration::from_secs(3))).await.unwrap_err();
    assert_eq!((refusal.class, refusal.code.as_str()), (Class::Unreachable, "broker_unreachable"));
    assert!(refusal.message.contains("no quorum just now"), "{refusal}");
    assert_eq!(refusal.remedy.as_deref(), Some("start r2"), "what was refused is mended by its own remedy");
    assert!(setup.received.lock().unwrap().len() >= 2);
}

#[tokio::test]
async fn timeout_of_last_attempt_does_not_hide_earlier_error() {
    let setup = setup(188, 1);
    let passing = Refusal::new(Class::Unreachable, "no_quorum", "no quorum just now");
    serve_script(
        &setup.agents[0],
        0,
        &setup.received,
        vec![Reaction::Answer(BrokerAnswer::Refused(passing)), Reaction::Hang],
    );
    let refusal = soon(setup.client.remove(vm(), Duration::from_secs(3))).await.unwrap_err();
    assert!(refusal.message.contains("no quorum just now"), "{refusal}");
}

#[tokio::test]
async fn client_ignores_outdated_answer_about_which_host_stores_a_replica() {
    let setup = setup(90, 2);
    let old = Reaction::Answer(BrokerAnswer::Located(location(5, 20)));
    serve_script(&setup.agents[0], 0, &setup.received, vec![old]);
    serve_script(&setup.agents[1], 1, &setup.received, vec![Reaction::Answer(BrokerAnswer::Located(location(12, 30)))]);
    setup.client.record_location(vm(), &location(12, 25));
    for _ in 0..5 {
        let at = soon(setup.client.locate(vm(), Position::from_number(22), LONG)).await.unwrap();
        assert_eq!(at.epoch, Epoch::from_number(12));
    }
    assert_eq!(setup.client.position(), Position::from_number(30));
    for (_, request) in setup.received.lock().unwrap().iter() {
        assert!(matches!(request, BrokerRequest::Locate { at_least, .. } if at_least.number() >= 25), "{request:?}");
    }
}

#[tokio::test]
async fn replica_host_lookup_returns_newest_answer_despite_unresponsive_agent() {
    let setup = setup(95, 3);
    let located = |epoch| vec![Reaction::Answer(BrokerAnswer::Located(location(epoch, 1)))];
    for (who, script) in [located(5), vec![Reaction::Hang], located(9)].into_iter().enumerate() {
        serve_script(&setup.agents[who], who, &setup.received, script);
    }
    let at = setup.client.locate_newest(vm(), Duration::from_secs(3)).await.unwrap();
    assert_eq!(at.epoch, location(9, 1).epoch);
    assert_eq!(setup.client.epoch(vm()), Some(at.epoch));
}

#[tokio::test]
async fn client_adds_agent_addresses_reported_by_cluster_and_keeps_initial_ones() {
    let setup = setup(92, 1);
    let fresh: SocketAddr = "10.9.8.7:7443".parse().unwrap();
    let ready = BrokerAnswer::Ready { cap: setup.client.cap().clone(), agents: vec![fresh], authorized: Ok(()) };
    serve_script(&setup.agents[0], 0, &setup.received, vec![Reaction::Answer(ready)]);
    let probed = soon(setup.client.probe(LONG)).await.unwrap();
    assert_eq!((probed.agents, probed.authorized), (vec![fresh], Ok(())));
    assert_eq!(setup.client.agents(), [fresh, setup.addresses[0]]);
}
