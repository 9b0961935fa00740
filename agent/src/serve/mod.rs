//! Accepts connections and streams, and hands each to the handler of its protocol.

pub mod broker;
pub mod control;
pub mod vm_service_wait;

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::close::Close;
use landfall_proto::endpoint::{Endpoint, Gone, Link};
use landfall_proto::frame::{self, FrameError};
use landfall_proto::level::Level;
use landfall_proto::limits::{CONTROL_STREAMS, RUN_FRAME_MAX};
use landfall_proto::message::broker::{BrokerAnswer, BrokerRequest};
use landfall_proto::message::control::{ControlAnswer, ControlRequest};
use landfall_proto::message::join::JoinRequest;
use landfall_proto::message::site::MemberRequest;
use landfall_proto::trust::Caller;
use landfall_proto::verb::Verb;
use quinn::{RecvStream, SendStream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::membership::enrolment::IdentityFiles;
use crate::cluster::membership::join;
use crate::cluster::membership::raft_wire::{self, RaftFrame};
use crate::gossip::{GossipInbox, RejectReason};
use crate::node::members::levels;
use crate::node::network::{admission, peer_contact, peers};
use crate::replica_host::receive::Receiver;
use crate::vms::context::AgentContext;

/// How long a peer may take to send the request of a stream that it has opened.
const REQUEST_DEADLINE: Duration = Duration::from_secs(5);

/// The delay before restarting a failed endpoint, which avoids spinning on a socket that cannot be bound.
const RESTART_PAUSE: Duration = Duration::from_millis(200);

/// The handlers for incoming connections.
pub struct Services {
    /// The node and its subsystems.
    pub context: AgentContext,
    /// The queue for incoming gossip.
    pub gossip: GossipInbox,
    /// The handler for incoming replication data.
    pub receiver: Receiver,
    /// The node's identity files, which include the CA key if the node may issue certificates.
    pub identity_files: IdentityFiles,
}

/// Accepts connections until `endpoint` shuts down. A failed endpoint is restarted, which does not affect the node's
/// consensus state or its role as the leader.
pub async fn accept_connections(endpoint: Endpoint, services: Arc<Services>) {
    loop {
        match endpoint.accept().await {
            Ok(link) => {
                let services = services.clone();
                let tasks = services.context.node.tasks.clone();
                tasks.spawn(serve_connection(link, services));
            }
            Err(Gone::ShutDown) => return,
            Err(Gone::Lost) => {
                tracing::error!("the network listener stopped unexpectedly; restarting it");
                sleep(RESTART_PAUSE).await;
                if let Err(refusal) = endpoint.restart() {
                    tracing::error!(%refusal, "failed to restart the network listener");
                }
            }
        }
    }
}

async fn serve_connection(link: Link, services: Arc<Services>) {
    if !levels::admit_link(&services.context.node, &link) || !admit_caller(&link, &services).await {
        return;
    }
    tracing::debug!(caller = ?link.caller().key(), alpn = ?link.alpn(), from = %link.remote(), "connection");
    match link.alpn() {
        Alpn::Gossip => {
            if let Caller::Member { member } = link.caller().as_ref() {
                let on_reject = |why: RejectReason| {
                    services.context.node.events.refuse("gossip_refused", member.node.as_str(), why.description());
                };
                services.gossip.receive_from(&link, on_reject).await;
            }
        }
        Alpn::Data => services.receiver.serve(link).await,
        Alpn::Raft | Alpn::Control | Alpn::Broker | Alpn::Join => serve_streams(link, services).await,
    }
}

/// Returns false and closes `link` if the caller has a valid certificate but is not on its cluster's member list.
///
/// The caller's cluster is asked first, so that a new node works without waiting for a list update. An unlisted member
/// of this cluster may use the consensus protocol, which is how this node learns about it.
async fn admit_caller(link: &Link, services: &Services) -> bool {
    let node = &services.context.node;
    let caller = link.caller();
    let Caller::Unlisted { cap, key, fqdn, .. } = caller.as_ref() else { return true };
    if link.alpn() == Alpn::Raft || peers::confirm_member_key(node, cap, key).await {
        return true;
    }
    let why = format!("{fqdn} is not on the member list of {cap}");
    node.events.refuse("peer_refused", fqdn.as_str(), &why);
    link.close(Close::Removed, &why);
    false
}

async fn serve_streams(link: Link, services: Arc<Services>) {
    let slots = Arc::new(Semaphore::new(CONTROL_STREAMS as usize));
    let mut requests = JoinSet::new();
    while let Ok((send, receive)) = link.connection().accept_bi().await {
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        while requests.try_join_next().is_some() {}
        let (services, link) = (services.clone(), link.clone());
        requests.spawn(async move {
            if let Err(error) = serve_request(&link, &services, send, receive).await {
                tracing::debug!(alpn = ?link.alpn(), from = %link.remote(), %error, "request dropped");
                admission::report_frame_error(&services.context.node, &link, &error);
            }
            drop(slot);
        });
    }
    // Finish the requests in progress, even if their answers cannot be delivered.
    while requests.join_next().await.is_some() {}
}

/// Reads and answers one request. The caller is looked up each time, because the member lists may have changed.
async fn serve_request(
    link: &Link,
    services: &Services,
    send: SendStream,
    receive: RecvStream,
) -> Result<(), FrameError> {
    let node = &services.context.node;
    let caller = link.caller();
    if let Caller::PeerNode { cap, .. } = caller.as_ref() {
        peer_contact::record(node, cap);
    }
    let stream = RequestStream { alpn: link.alpn(), level: link.level(), send, receive };
    match link.alpn() {
        Alpn::Raft => {
            if admission::authorize(node, &caller, Verb::Consensus, None).is_err() {
                return Ok(());
            }
            stream.answer(async |call: RaftFrame| raft_wire::serve(node, &caller, call).await).await
        }
        Alpn::Control => {
            let canceled = stream.send.stopped();
            let handle = async |request: ControlRequest| {
                if let Err(refusal) = levels::admit_request(node, link, &request) {
                    return Some(ControlAnswer::Refused(refusal));
                }
                // A file request is read-only and may take hours, so cancel it if the caller stops waiting.
                let is_read_only =
                    matches!(&request, ControlRequest::Job(job) if matches!(**job, MemberRequest::Files(_)));
                tokio::select! {
                    biased;
                    answer = services.context.answer(&caller, request) => Some(answer),
                    _ = canceled, if is_read_only => None,
                }
            };
            stream.answer(handle).await
        }
        Alpn::Broker => match caller.cap() {
            Some(primary) => {
                let handle = async |request: BrokerRequest| {
                    let allowed = admission::authorize(node, &caller, Verb::of_broker(&request), None);
                    Some(match allowed.and_then(|()| levels::check_sites(&node.state(), primary)) {
                        Ok(()) => {
                            broker::answer_with_replicas(node, Some(&services.context.replicas), primary, request).await
                        }
                        Err(refusal) => BrokerAnswer::Refused(refusal),
                    })
                };
                stream.answer(handle).await
            }
            None => Ok(()),
        },
        Alpn::Join => {
            stream
                .answer(async |request: JoinRequest| {
                    Some(join::handle_request(node, &services.identity_files, link, request).await)
                })
                .await
        }
        Alpn::Gossip | Alpn::Data => Ok(()),
    }
}

struct RequestStream {
    alpn: Alpn,
    level: Level,
    send: SendStream,
    receive: RecvStream,
}

impl RequestStream {
    async fn answer<Q: DeserializeOwned, A: Serialize>(
        mut self,
        handler: impl AsyncFnOnce(Q) -> Option<A>,
    ) -> Result<(), FrameError> {
        let max_bytes = self.alpn.frame_max();
        let request = timeout(REQUEST_DEADLINE, frame::receive(&mut self.receive, max_bytes));
        let request = request.await.unwrap_or(Err(FrameError::Late(REQUEST_DEADLINE)))?;
        frame::take_end(&mut self.receive);
        if let Some(answer) = handler(request).await {
            let max_bytes = if self.alpn == Alpn::Control { RUN_FRAME_MAX } else { max_bytes };
            frame::answer(&mut self.send, &answer, max_bytes, self.level).await?;
        }
        drop(self.send.finish());
        Ok(())
    }
}
