//! Maintains a second copy: stages the change sets that the replica host forwards, and applies them on request.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::MemberId;
use landfall_proto::message::pass::{PassAnswer, PassHello, PassRequest};
use landfall_proto::model::Replica;
use landfall_proto::replica_record::Fork;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::{Epochs, ReplicaStore};
use landfall_store::State;
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::codes;
use crate::latest::LatestAndUpdate;
use crate::node::Node;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::space::meter::SpaceMeter;
use crate::replica_host::replicas::{Replicas, SharedStore};

/// How long to wait for a Raft log entry that the replica host has already applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How often to check for progress while other work has the store locked.
const BUSY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The idle timeout of a forwarding stream. Allows for a slow primary and the longest replication interval.
const IDLE_TIMEOUT: Duration = Duration::from_secs(900);

/// Serves one stream of forwarded changes from the replica host `from`.
pub async fn receive_copy(
    node: &Node,
    replicas: &Replicas,
    from: MemberId,
    hello: PassHello,
    mut send: SendStream,
    mut receive: RecvStream,
) -> Result<(), FrameError> {
    let frame_max = Alpn::Data.frame_max();
    let meter = Arc::new(Mutex::new(SpaceMeter::for_copy(replicas.space.clone(), hello.vm)));
    let session = CopySession { node, replicas, from, hello, meter };
    let (store, copy_state) = match session.handshake().await {
        Ok(opened) => opened,
        Err(refusal) => {
            frame::send(&mut send, &PassAnswer::Refused(refusal), frame_max).await?;
            drop(send.finish());
            return Ok(());
        }
    };
    frame::send(&mut send, &copy_state, frame_max).await?;
    let mut states = node.consensus.watch_state();
    loop {
        let next = timeout(IDLE_TIMEOUT, frame::receive_or_end::<PassRequest, _>(&mut receive, frame_max));
        let answer = tokio::select! {
            next = next => {
                let Some(request) = next.unwrap_or(Err(FrameError::Late(IDLE_TIMEOUT)))? else { return Ok(()) };
                session.handle_request(&store, request).await
            }
            // Stop when the replica is reassigned, so the new replica host need not wait for this stream to time out.
            refusal = session.wait_until_superseded(&mut states) => Err(refusal),
        };
        match answer {
            Ok(None) => {}
            Ok(Some(answer)) => frame::send(&mut send, &answer, frame_max).await?,
            Err(refusal) => {
                tracing::info!(vm = %session.hello.vm, %refusal, "data forwarded by the replica host was refused");
                frame::send(&mut send, &PassAnswer::Refused(refusal), frame_max).await?;
                drop(send.finish());
                return Ok(());
            }
        }
    }
}

struct CopySession<'a> {
    node: &'a Node,
    replicas: &'a Replicas,
    from: MemberId,
    hello: PassHello,
    meter: Arc<Mutex<SpaceMeter>>,
}

impl CopySession<'_> {
    fn epochs(&self) -> Epochs {
        Epochs { assignment: self.hello.epoch, cluster: self.hello.cluster, sender: self.hello.sender }
    }

    /// Returns the replica. Fails unless the caller hosts it at the stream's epoch and this node is assigned a copy.
    fn check_assignment<'a>(&self, state: &'a State) -> Result<&'a Replica, Refusal> {
        let vm = self.hello.vm;
        let replica = state.vm(vm).replica().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        if replica.receiver() != self.from || replica.epoch != self.hello.epoch {
            let message = format!(
                "the replica of {} is no longer assigned to member {} at epoch {}",
                replica.vm.name, self.from, self.hello.epoch
            );
            return Err(Refusal::new(Class::Refused, Code::StaleEpoch.word(), format!("outdated request: {message}"))
                .field("epoch"));
        }
        let me = self.node.me;
        if !replica.in_sync.contains(&me) && replica.copying_since(me).is_none() {
            let message = format!("this host is not assigned to store a copy of the replica of {}", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NO_COPY, message).field("vm"));
        }
        Ok(replica)
    }

    async fn handshake(&self) -> Result<(SharedStore, PassAnswer), Refusal> {
        let wait_result = self.node.proposer.wait_applied(self.hello.epoch.0, Instant::now() + CATCH_UP_TIMEOUT).await;
        let state = wait_result.unwrap_or_else(|_| self.node.state());
        let replica = self.check_assignment(&state)?;
        let store = self.replicas.store(replica).await?;
        let (epochs, PassHello { newest, staged, .. }) = (self.epochs(), self.hello.clone());
        let points = replica.recovery_points;
        let mut guard = tokio::select! {
            biased;
            guard = self.lock_store(&store) => guard?,
            refusal = self.wait_for_busy_error() => return Err(refusal),
        };
        let has_newest =
            guard.has_fork(newest.sequence) || guard.state().staged.is_some_and(|local| local.tip == newest);
        if !has_newest {
            // The replica host may have committed a fork (an older point becomes the newest) that is not applied here.
            let mut states = self.node.consensus.watch_state();
            let is_newest = |fork: Fork| fork.number == newest.sequence;
            drop(
                timeout(
                    CATCH_UP_TIMEOUT,
                    states.wait_for(|state| state.vm(self.hello.vm).fork().is_some_and(is_newest)),
                )
                .await,
            );
        }
        let (replicas, replica) = (self.replicas.clone(), replica.clone());
        let (guard, (newest, staged)) = blocking(move || {
            guard.set_recovery_points(points)?;
            if guard.manifest().newest().is_some_and(|local_point| local_point.sequence < newest.sequence) {
                replicas.apply_fork(&replica, &mut guard)?;
            }
            let tips = guard.agree(&epochs, newest, staged)?;
            Ok((guard, tips))
        })
        .await?;
        self.replicas.refresh_stats(self.hello.vm, epochs.assignment, &guard);
        drop(guard);
        Ok((store, PassAnswer::Stands { newest, staged }))
    }

    /// Returns a "busy" error once other work on the store makes progress. Never returns if the disk hangs.
    async fn wait_for_busy_error(&self) -> Refusal {
        let initial_count = self.replicas.progress_count(self.hello.vm);
        while self.replicas.progress_count(self.hello.vm) == initial_count {
            sleep(BUSY_POLL_INTERVAL).await;
        }
        Refusal::new(
            Class::Unreachable,
            codes::COPY_BUSY,
            "the host with the second copy is still writing earlier changes",
        )
    }

    /// Waits until a change in the committed state invalidates this stream, and returns the reason.
    async fn wait_until_superseded(&self, states: &mut watch::Receiver<Arc<State>>) -> Refusal {
        loop {
            if let Err(refusal) = self.check_assignment(&states.latest_and_update()) {
                return refusal;
            }
            if states.changed().await.is_err() {
                return Refusal::new(Class::Unreachable, codes::ENDING, "the agent is stopping");
            }
        }
    }

    /// Locks the store, or fails as soon as the stream is superseded. This avoids a deadlock if this node has become
    /// the replica host and holds the lock while it waits for the caller.
    async fn lock_store(&self, store: &SharedStore) -> Result<OwnedMutexGuard<ReplicaStore>, Refusal> {
        let mut states = self.node.consensus.watch_state();
        tokio::select! {
            guard = Arc::clone(store).lock_owned() => Ok(guard),
            refusal = self.wait_until_superseded(&mut states) => Err(refusal),
        }
    }

    async fn handle_request(&self, store: &SharedStore, request: PassRequest) -> Result<Option<PassAnswer>, Refusal> {
        let state = self.node.state();
        let replica = self.check_assignment(&state)?;
        let points = replica.recovery_points;
        let meter = Arc::clone(&self.meter);
        let disks_at_once = state.resolved_settings().apply_disk_limit;
        let (epochs, vm, replicas) = (self.epochs(), self.hello.vm, self.replicas.clone());
        let mut guard = self.lock_store(store).await?;
        let (guard, answer) = blocking(move || {
            let answer = match request {
                PassRequest::Begin(set) if guard.lacks_parts_of(&set) => {
                    // A batch is missing, so the batches stored so far can never form a recovery point.
                    guard.check_session(&epochs).and_then(|()| guard.drop_parts()).and(Err(missed_part_error()))
                }
                PassRequest::Begin(set) => guard.begin(&epochs, &set).map(|_| {
                    replicas.retention.changes.hold_replaced_point(vm, &guard, &set);
                    meter.lock().reset(guard.partly_staged_bytes().unwrap_or_default(), guard.growth_by(&set));
                    None
                }),
                PassRequest::Dated(tip, at) => {
                    guard.date(tip, at);
                    Ok(None)
                }
                PassRequest::Extent(extent) => {
                    meter.lock().reserve_extent(&guard, &extent)?;
                    guard.append(&epochs, &extent).map(|()| None)
                }
                PassRequest::End { extents } => {
                    guard.finish(&epochs, extents).map(|staged| Some(PassAnswer::Staged(staged.tip)))
                }
                PassRequest::Apply(tip) => {
                    guard.set_disks_at_once(disks_at_once);
                    let applied = guard.check_session(&epochs).and_then(|()| guard.apply(tip));
                    meter.lock().reset(0, None);
                    applied.and_then(|()| guard.set_recovery_points(points)).map(|()| Some(PassAnswer::Applied(tip)))
                }
                _ => Err(Refusal::invalid("request", "unknown", "upgrade Landfall on this host")),
            };
            Ok((guard, answer))
        })
        .await?;
        if !matches!(answer, Ok(None)) {
            // Record failures too, because the leader must learn of them.
            self.replicas.refresh_stats(self.hello.vm, epochs.assignment, &guard);
        }
        answer
    }
}

fn missed_part_error() -> Refusal {
    Refusal::new(Class::Refused, Code::BaseMismatch.word(), "the second copy missed one batch of a large transfer")
}
