//! Carries chitchat's messages over the agent's QUIC connections.
//!
//! chitchat sends from inside its main loop, so sending must not block. Each peer has a bounded queue and a task that
//! connects and writes. Incoming messages are accepted only from members, and pass through [`super::filter`].
//! They are attributed to the address in the member list, regardless of the packet's source.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::Calls;
use landfall_proto::endpoint::close::Close;
use landfall_proto::endpoint::{Link, Target};
use landfall_proto::seam::Clock;
use parking_lot::MutexGuard;
use tokio::sync::{Mutex, Notify, mpsc, watch};

use super::filter::{MessageFilter, RejectReason};
use crate::latest::Latest;

/// The capacity of a peer's send queue: about a second of gossip. The queue fills only if the peer is unresponsive, and
/// the next round repeats whatever is dropped.
const SEND_QUEUE_CAPACITY: usize = 16;

/// The capacity of the receive queue: a full round of the largest cluster. A filtered message holds a few dozen bytes
/// per member, plus one node's status.
const INBOX_CAPACITY: usize = 256;

/// chitchat's maximum message size.
const MESSAGE_MAX_BYTES: usize = 65_507;

/// The destinations of outgoing gossip. Messages to addresses outside the member list are dropped.
#[derive(Clone)]
pub struct GossipLinks {
    calls: Calls,
    targets: watch::Receiver<Arc<BTreeMap<SocketAddr, Target>>>,
}

impl GossipLinks {
    /// Creates links that use `calls` to reach the members currently in `targets`.
    pub fn new(calls: Calls, targets: watch::Receiver<Arc<BTreeMap<SocketAddr, Target>>>) -> Self {
        Self { calls, targets }
    }

    /// Returns the current addresses of all members.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.targets.latest().keys().copied().collect()
    }
}

/// The queue of incoming gossip, filled by the accept loop and drained by chitchat.
#[derive(Clone)]
pub struct GossipInbox {
    sender: mpsc::Sender<(SocketAddr, ChitchatMessage)>,
    receiver: Arc<Mutex<mpsc::Receiver<(SocketAddr, ChitchatMessage)>>>,
    filter: Arc<parking_lot::Mutex<MessageFilter>>,
    clock: Arc<dyn Clock>,
    member_stopped: Arc<Notify>,
}

impl GossipInbox {
    /// Creates an empty inbox. Messages are dropped until gossip has started.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let (sender, receiver) = mpsc::channel(INBOX_CAPACITY);
        Self {
            sender,
            receiver: Arc::new(Mutex::new(receiver)),
            filter: Arc::default(),
            clock,
            member_stopped: Arc::default(),
        }
    }

    /// Receives gossip from `link` until the connection closes, and reports rejected messages to `on_reject`. The
    /// member is looked up for each message, because its listed address may change.
    pub async fn receive_from(&self, link: &Link, on_reject: impl Fn(RejectReason)) {
        let connection = link.connection();
        let close_reason = loop {
            let bytes = tokio::select! {
                datagram = connection.read_datagram() => match datagram {
                    Ok(bytes) => bytes,
                    Err(close_reason) => break close_reason,
                },
                stream = connection.accept_uni() => match stream {
                    Ok(mut stream) => match stream.read_to_end(MESSAGE_MAX_BYTES).await {
                        Ok(bytes) => Bytes::from(bytes),
                        Err(error) => {
                            tracing::debug!(from = %link.remote(), %error, "gossip message dropped");
                            on_reject(RejectReason::Malformed);
                            continue;
                        }
                    },
                    Err(close_reason) => break close_reason,
                },
            };
            let caller = link.caller();
            let Some(from) = caller.member() else { continue };
            let filtered = self.lock_filter().filter_message(from.id, from.control, &bytes, self.clock.now());
            match filtered.map(|filtered| filtered.map(|bytes| ChitchatMessage::deserialize(&mut &bytes[..]))) {
                // A full inbox drops the message: the loop is behind, and the next round repeats everything.
                Ok(Some(Ok(message))) => drop(self.sender.try_send((from.control, message))),
                Ok(None) => {}
                Ok(Some(Err(error))) => {
                    tracing::warn!(from = %from.node, %error, "a status message from another host cannot be decoded")
                }
                Err(why) => on_reject(why),
            }
        };
        if let Some((Close::Stops, _)) = Close::of(&close_reason)
            && let Some(member) = link.caller().member_id()
        {
            self.lock_filter().record_shutdown(member);
            self.member_stopped.notify_one();
        }
    }

    /// Waits for a member to announce its shutdown. Returns immediately if one has done so since the last call.
    pub async fn wait_for_member_shutdown(&self) {
        self.member_stopped.notified().await;
    }

    /// Locks the filter for incoming messages.
    pub(super) fn lock_filter(&self) -> MutexGuard<'_, MessageFilter> {
        self.filter.lock()
    }

    /// Returns the clock that timestamps incoming messages.
    pub(super) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }
}

/// Implements chitchat's `Transport` on top of QUIC.
pub(super) struct QuicTransport {
    links: GossipLinks,
    inbox: GossipInbox,
}

impl QuicTransport {
    pub(super) fn new(links: GossipLinks, inbox: GossipInbox) -> Self {
        Self { links, inbox }
    }
}

#[async_trait]
impl Transport for QuicTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(QuicSocket { links: self.links.clone(), inbox: self.inbox.clone(), queues: BTreeMap::new() }))
    }
}

struct QuicSocket {
    links: GossipLinks,
    inbox: GossipInbox,
    /// Each peer's target and send queue. The target reveals a replaced node, which has the same address but a new key.
    queues: BTreeMap<SocketAddr, (Target, mpsc::Sender<Bytes>)>,
}

#[async_trait]
impl Socket for QuicSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        let Some(target) = self.links.targets.latest().get(&to).cloned() else {
            self.queues.remove(&to);
            return Ok(());
        };
        let mut bytes = Vec::with_capacity(message.serialized_len());
        message.serialize(&mut bytes);
        if self.queues.get(&to).is_some_and(|(queued_target, _)| *queued_target != target) {
            // Dropping the queue also stops its send task.
            self.queues.remove(&to);
        }
        let calls = &self.links.calls;
        let (_, queue) = self.queues.entry(to).or_insert_with(|| {
            let (sender, receiver) = mpsc::channel(SEND_QUEUE_CAPACITY);
            tokio::spawn(send_queued(calls.clone(), target.clone(), receiver));
            (target, sender)
        });
        // If the queue is full, drop the message. The next round repeats its content.
        drop(queue.try_send(Bytes::from(bytes)));
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        let mut receiver = self.inbox.receiver.lock().await;
        receiver.recv().await.ok_or_else(|| anyhow::anyhow!("the agent has stopped"))
    }
}

/// Sends one peer's queued messages: as a datagram if the message fits, otherwise on a new stream.
async fn send_queued(calls: Calls, target: Target, mut queue: mpsc::Receiver<Bytes>) {
    while let Some(bytes) = queue.recv().await {
        let link = match calls.link(&target, Alpn::Gossip).await {
            Ok(link) => link,
            Err(error) => {
                tracing::debug!(to = %target.address, %error, "no gossip connection");
                continue;
            }
        };
        let connection = link.connection();
        if connection.max_datagram_size().is_some_and(|max_bytes| bytes.len() <= max_bytes) {
            drop(connection.send_datagram(bytes));
        } else if let Ok(mut stream) = connection.open_uni().await {
            drop(stream.write_all(&bytes).await);
            drop(stream.finish());
        }
    }
}
