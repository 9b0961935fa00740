//! The replica host's side of `landfall-data/1`: accepts data sessions and dispatches them by type.
//!
//! A replication session is admitted only if the replica is assigned to this node at the session's epoch and the
//! primary is authorized. Both conditions are checked again before each change set is acknowledged.

mod keepalive;
pub mod live;
mod local_session;
mod old_copy;
mod redirects;
pub(crate) mod rejections;
mod requests;
mod rounds;
mod sources;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use self::sources::Source;
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Link;
use landfall_proto::frame::receive_reusing;
use landfall_proto::id::{Epoch, Fingerprint, Fqdn, SenderEpoch, VmId};
use landfall_proto::limits::DATA_STREAMS;
use landfall_proto::message::control::{Point, Traffic};
use landfall_proto::message::data::{DataAnswer, DataRequest, Hello, POINTS_TOLD, Welcome};
use landfall_proto::model::{DiskSpec, Replica};
use landfall_proto::trust::Caller;
use landfall_proto::verb::Verb;
use landfall_proto::{Refusal, frame};
use landfall_replica::folder::{Epochs, ReplicaState, ReplicaStore};
use landfall_vm::aside::aside;
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::sync::{OwnedMutexGuard, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use self::keepalive::Keepalive;
use self::rejections::{failed_over_error, stopped_error};
use crate::node::members::levels::check_sites;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, network::admission, network::peers, quorum::confirm, replication::assignment};
use crate::replica_host::copies::forwarding::Forwarder;
use crate::replica_host::copies::{PendingCopies, second_copy};
use crate::replica_host::replicas::apply_limit::ApplyLimiter;
use crate::replica_host::replicas::integrity::repair;
use crate::replica_host::replicas::{Replicas, SharedStore};
use crate::replica_host::transfer;

/// The timeout for the `Hello` message on a new stream.
const HELLO_DEADLINE: Duration = Duration::from_secs(5);

/// How long a session waits for this node to apply a replica assignment that the sender already knows.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of frames (at most 4 MiB) queued between a session's network and disk. QUIC has its own window.
const FRAME_QUEUE_LEN: usize = 4;

/// The server for incoming data sessions.
#[derive(Clone)]
pub struct Receiver {
    pub(crate) node: Node,
    pub(crate) replicas: Replicas,
    senders: Arc<dyn live::LiveRounds>,
    pub(crate) pending: PendingCopies,
    pub(crate) apply_limiter: ApplyLimiter,
    confirmed: confirm::StateFreshness,
    sessions: Arc<Mutex<BTreeMap<VmId, watch::Sender<bool>>>>,
    rounds: Arc<rounds::SharedState>,
}

/// A sender's identity and the parameters of the session that it requests.
struct SessionRequest<'a> {
    source: &'a Source,
    key: Fingerprint,
    vm: VmId,
    epoch: Epoch,
    sender: SenderEpoch,
}

/// The context of an admitted replication session.
struct AdmittedSession {
    vm: VmId,
    source: Source,
    key: Fingerprint,
    epochs: Epochs,
    store: SharedStore,
    /// For a session from a failed-over VM on this host, the number under which its start point is listed again.
    local_fork: Option<u64>,
}

impl Receiver {
    /// Creates a receiver that stores incoming data in `replicas`.
    pub fn new(
        node: Node,
        replicas: Replicas,
        senders: Arc<dyn live::LiveRounds>,
        confirmed: confirm::StateFreshness,
    ) -> Self {
        let (pending, apply_limiter) = (PendingCopies::default(), ApplyLimiter::default());
        Self {
            node,
            replicas,
            senders,
            pending,
            apply_limiter,
            confirmed,
            sessions: Arc::default(),
            rounds: Arc::default(),
        }
    }

    /// Serves the sessions of one connection until it ends.
    pub async fn serve(&self, link: Link) {
        let slots = Arc::new(Semaphore::new(DATA_STREAMS as usize));
        let mut sessions = JoinSet::new();
        while let Ok((send, receive)) = link.connection().accept_bi().await {
            let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
            while sessions.try_join_next().is_some() {}
            let (this, link) = (self.clone(), link.clone());
            sessions.spawn(async move {
                if let Err(error) = this.serve_session(&link, send, receive).await {
                    tracing::debug!(from = %link.remote(), %error, "data session ended");
                    // Penalize only protocol violations. A timeout may just mean that the VM is paused.
                    if error.breaks_protocol() {
                        admission::report_frame_error(&this.node, &link, &error);
                    }
                }
                drop(slot);
            });
        }
        // Let the open sessions finish.
        while sessions.join_next().await.is_some() {}
    }

    async fn serve_session(
        &self,
        link: &Link,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), frame::FrameError> {
        let frame_max = Alpn::Data.frame_max();
        let hello = timeout(HELLO_DEADLINE, frame::receive::<Hello, _>(&mut receive, frame_max));
        let hello = hello.await.unwrap_or(Err(frame::FrameError::Late(HELLO_DEADLINE)))?;
        let caller = link.caller();
        let verb = Verb::of_session(&hello);
        let is_allowed = verb.is_allowed(&admission::caller_roles(&self.node.state(), &caller, None));
        if let Caller::PeerNode { cap, .. } = caller.as_ref()
            && let Err(refusal) = check_sites(&self.node.state(), cap)
        {
            return frame::send(&mut send, &Welcome::Refused(refusal), frame_max).await;
        }
        match (hello, caller.as_ref()) {
            (Hello::Send { vm, epoch, sender_epoch, disks, known }, Caller::PeerNode { cap, member }) if is_allowed => {
                let source = &Source::Primary(cap.clone());
                let request = SessionRequest { source, key: member.key, vm, epoch, sender: sender_epoch };
                self.serve_sender((vm, cap), self.admit(request, disks, known), send, receive).await
            }
            (Hello::Forward { vm, epoch, sender_epoch, disks, failover, .. }, Caller::PeerNode { cap, member })
                if is_allowed =>
            {
                let source = &Source::Forwarder(cap.clone(), failover);
                let request = SessionRequest { source, key: member.key, vm, epoch, sender: sender_epoch };
                self.serve_sender((vm, cap), self.admit(request, disks, Vec::new()), send, receive).await
            }
            (Hello::SendOwn { vm, epoch, disks, .. }, Caller::Member { member }) if member.id == self.node.me => {
                let admitting =
                    async { self.admit_local(member.key, vm, epoch, disks).await.map_err(Welcome::Refused) };
                let Some(site) = self.node.state().cap().cloned() else { return Ok(()) };
                self.serve_sender((vm, &site), admitting, send, receive).await
            }
            (Hello::Rounds(vm), Caller::PeerNode { cap, member }) if is_allowed => {
                Box::pin(self.serve_rounds(rounds::HomeCaller { site: cap, key: member.key, vm }, send, receive)).await
            }
            (Hello::Branch(vm), Caller::Member { member }) if is_allowed => {
                Box::pin(self.serve_branch(member.id, vm, send, receive)).await
            }
            (Hello::Copy { vm, epoch }, Caller::Member { member }) if is_allowed => {
                let params = transfer::CopyParams { to: member.id, vm, epoch };
                Box::pin(transfer::serve_copy(&self.node, &self.replicas, &self.pending, params, send, receive)).await
            }
            (Hello::Leaves { vm }, Caller::Member { member }) if is_allowed => {
                Box::pin(repair::serve_leaves(&self.node, &self.replicas, (member.id, vm), send, receive)).await
            }
            (Hello::Pass(hello), Caller::Member { member }) if is_allowed => {
                Box::pin(second_copy::receive_copy(&self.node, &self.replicas, member.id, *hello, send, receive)).await
            }
            (_, caller) => {
                let refusal = admission::not_allowed_error(caller, verb);
                self.node.events.turn_away("session_refused", &admission::caller_name(caller), &refusal);
                frame::send(&mut send, &Welcome::Refused(refusal), frame_max).await
            }
        }
    }

    /// Admits or rejects the sender of `vm` at `site`, sending keepalives meanwhile, and then receives its data.
    async fn serve_sender(
        &self,
        (vm, site): (VmId, &Fqdn),
        admitting: impl Future<Output = Result<(AdmittedSession, Welcome), Welcome>>,
        mut send: SendStream,
        receive: RecvStream,
    ) -> Result<(), frame::FrameError> {
        let (frame_max, keepalive) = (Alpn::Data.frame_max(), Keepalive::new(&self.replicas, vm));
        let mut admitting = Box::pin(admitting);
        let admitted = loop {
            tokio::select! {
                admitted = &mut admitting => break admitted,
                () = keepalive.wait_until_due() => frame::send(&mut send, &Welcome::Working, frame_max).await?,
            }
        };
        match admitted {
            Ok((admitted, welcome)) => {
                frame::send(&mut send, &welcome, frame_max).await?;
                self.receive_requests(admitted, &keepalive, send, receive).await
            }
            Err(welcome) => {
                if let Welcome::Refused(refusal) = &welcome {
                    self.report_rejection(site, vm, refusal);
                }
                frame::send(&mut send, &welcome, frame_max).await?;
                drop(send.finish());
                Ok(())
            }
        }
    }

    /// Admits a sender, which knows the points `sender_points`. The error is the redirect or rejection to send back.
    #[expect(clippy::result_large_err, reason = "it is returned once for each session")]
    async fn admit(
        &self,
        request: SessionRequest<'_>,
        disks: Vec<DiskSpec>,
        sender_points: Vec<Point>,
    ) -> Result<(AdmittedSession, Welcome), Welcome> {
        let SessionRequest { source, key, vm, epoch, sender } = request;
        if let Some(refusal) = peers::expired_list_error(&self.node, source.site()) {
            return Err(Welcome::Refused(refusal));
        }
        let wait_result = self.node.proposer.wait_applied(epoch.0, Instant::now() + CATCH_UP_TIMEOUT).await;
        let state = wait_result.unwrap_or_else(|_| self.node.state());
        let primary = source.primary_site(&state, vm).map_err(Welcome::Refused)?;
        let Ok(replica) = assignment::replica_visible_to(&state, primary, vm) else { return Err(Welcome::NotHere) };
        if replica.receiver() != self.node.me {
            return Err(self.redirect_location(&state, replica).map_or(Welcome::NotHere, Welcome::Moved));
        }
        if epoch < replica.epoch {
            // The sender's epoch is stale. Send the current assignment so that it reconnects.
            return Err(self.redirect_location(&state, replica).map_or(Welcome::NotHere, Welcome::Moved));
        }
        if epoch > replica.epoch {
            return Err(Welcome::NotHere);
        }
        // TLS may accept a peer that the committed state does not list. The sender retries on `NotHere`.
        let cluster = assignment::peer_ca_fingerprint(&state, source.site(), &key).ok_or(Welcome::NotHere)?;
        let replica = assignment::replica_sent_by(&state, primary, vm).map_err(Welcome::Refused)?;
        if let Some(refusal) = stopped_error(replica).or_else(|| failed_over_error(&state, replica, &self.node)) {
            return Err(Welcome::Refused(refusal));
        }
        let store = self.replicas.store(replica).await.map_err(Welcome::Refused)?;
        let points = replica.recovery_points;
        let mut guard = Arc::clone(&store).lock_owned().await;
        let sender = redirects::sender_epoch(&state, source.site(), sender, guard.manifest().seen_of(&cluster));
        let epochs = Epochs { assignment: epoch, cluster, sender };
        let (this, replica) = (self.clone(), replica.clone());
        let prepared = blocking(move || {
            this.replicas.apply_fork(&replica, &mut guard)?;
            let state = this.prepare_store((vm, epochs), &mut guard, (points, &disks, &sender_points));
            // Check disk space last, because lowering the number of recovery points may free some.
            let state = state.and_then(|state| this.replicas.space.check_shortage(vm).map(|()| state));
            Ok((guard, state))
        })
        .await;
        let (guard, state) = prepared.map_err(Welcome::Refused)?;
        let welcome = self.build_welcome(vm, epoch, guard, state).await.map_err(Welcome::Refused)?;
        self.hold_forwarded_point(source, vm, &welcome).await.map_err(Welcome::Refused)?;
        Ok((AdmittedSession { vm, source: source.clone(), key, epochs, store, local_fork: None }, welcome))
    }

    /// Builds the reply that tells an admitted sender the replica's `state` and recovery points.
    async fn build_welcome(
        &self,
        vm: VmId,
        epoch: Epoch,
        store: OwnedMutexGuard<ReplicaStore>,
        state: Result<ReplicaState, Refusal>,
    ) -> Result<Welcome, Refusal> {
        self.replicas.refresh_stats(vm, epoch, &store);
        let mut points = self.replicas.statistics.points(&store);
        drop(store);
        points.drain(..points.len().saturating_sub(POINTS_TOLD));
        let ReplicaState { newest, staged, comparable, .. } = state?;
        let confirmed = self.confirmed.ensure_fresh(&self.node).await;
        Ok(Welcome::Ready { newest, staged, comparable, points, confirmed })
    }

    /// Prepares `store` for a new session. Performs blocking I/O.
    ///
    /// A fully staged change set is always committed, never dropped, because it may already have been acknowledged.
    fn prepare_store(
        &self,
        (vm, epochs): (VmId, Epochs),
        store: &mut ReplicaStore,
        (retention_count, disks, sender_points): (u8, &[DiskSpec], &[Point]),
    ) -> Result<ReplicaState, Refusal> {
        self.check_new_disks(store, disks)?;
        store.set_recovery_points(retention_count)?;
        let state = store.admit(&epochs, disks, sender_points)?;
        if !state.staged_whole {
            return Ok(state);
        }
        let state = self.node.state();
        let is_established =
            |replica: &&Replica| replica.acknowledged && replica.seeding.is_none() && replica.host == self.node.me;
        if state.vm(vm).replica().filter(is_established).is_none() {
            // No other node has this data and none of it was acknowledged, so commit it locally only.
            store.commit()?;
            self.replicas.retention.record_commit(vm, store);
            return Ok(store.state());
        }
        let mut forwarder = Forwarder::new(self.node.clone(), self.pending.clone(), vm, epochs);
        let check_assigned = || self.check_assignment(vm, epochs.assignment);
        self.commit_staged((vm, epochs.assignment), store, &mut forwarder, Duration::ZERO, &check_assigned)?;
        Ok(store.state())
    }

    /// Receives an admitted sender's requests until it disconnects, a newer session starts, or an error occurs.
    async fn receive_requests(
        &self,
        admitted: AdmittedSession,
        keepalive: &Keepalive<'_>,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), frame::FrameError> {
        let frame_max = Alpn::Data.frame_max();
        let (vm, sender_site) = (admitted.vm, admitted.source.contact(&self.node.state(), admitted.vm));
        let mut replaced = self.begin_session(vm);
        let (requests, incoming) = mpsc::channel(FRAME_QUEUE_LEN);
        let (outgoing, mut answers) = mpsc::channel(FRAME_QUEUE_LEN);
        let this = self.clone();
        let disk_worker = aside(move || this.process_requests(&admitted, incoming, &outgoing));
        let reading = async {
            let mut buffer = Vec::new();
            loop {
                match receive_reusing::<DataRequest, _>(&mut receive, &mut buffer, frame_max).await? {
                    Some((DataRequest::Bye, _)) | None => return Ok(()),
                    Some((request, wire_bytes)) => {
                        // Only `Begin` counts as contact with the sender. Extents may have been buffered for a while.
                        if matches!(request, DataRequest::Begin(_)) {
                            crate::node::network::peer_contact::record(&self.node, &sender_site);
                        } else if matches!(request, DataRequest::End { .. }) {
                            buffer = Vec::new(); // An idle session needs no memory.
                        }
                        self.replicas.statistics.record_traffic(vm, Traffic { sent_bytes: 0, wire_bytes });
                        if requests.send(request).await.is_err() {
                            return Ok(());
                        }
                    }
                }
            }
        };
        let writing = async {
            while let Some(answer) = tokio::select! {
                answer = answers.recv() => answer,
                () = keepalive.wait_until_due() => Some(DataAnswer::Working),
            } {
                let is_last = matches!(answer, DataAnswer::Refused(_) | DataAnswer::Moved(_));
                let frame = frame::encode(&answer, frame_max)?;
                self.replicas.statistics.record_traffic(vm, Traffic { sent_bytes: 0, wire_bytes: frame.len() as u64 });
                send.write_all(&frame).await.map_err(std::io::Error::from)?;
                if is_last {
                    break;
                }
            }
            drop(send.finish());
            Ok::<(), frame::FrameError>(())
        };
        let result = tokio::select! {
            result = reading => result,
            result = writing => result,
            _ = replaced.wait_for(|replaced| *replaced) => Ok(()),
        };
        drop(requests);
        _ = disk_worker.await;
        result
    }

    /// Cancels any earlier session for `vm`. The returned channel signals when the new session is replaced in turn.
    fn begin_session(&self, vm: VmId) -> watch::Receiver<bool> {
        let (replaced_tx, replaced) = watch::channel(false);
        let mut sessions = self.sessions.lock();
        if let Some(earlier) = sessions.insert(vm, replaced_tx) {
            earlier.send_replace(true);
        }
        replaced
    }
}
