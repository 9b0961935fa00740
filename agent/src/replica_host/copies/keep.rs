//! Maintains a second copy: stages the change sets that the replica host forwards, and applies them on request.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::MemberId;
use landfall_proto::message::pass::{PassAnswer, PassHello, PassRequest};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::{Epochs, ReplicaStore};
use landfall_store::State;
use landfall_store::state::Fork;
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::codes;
use crate::node::Node;
use crate::node::blocking::blocking;
use crate::replica_host::replicas::space::meter::Meter;
use crate::replica_host::replicas::{Replicas, SharedStore};

/// How long to wait for a log entry that the replica host has already applied.
const CATCH_UP: Duration = Duration::from_secs(2);

/// How often to check for progress while other work has the store locked.
const BUSY_CHECK: Duration = Duration::from_secs(1);

/// The idle timeout of a forwarding stream. Allows for a slow primary and the longest replication interval.
const SILENCE_MAX: Duration = Duration::from_secs(900);

/// Serves one stream of forwarded changes from the replica host `from`.
pub async fn receive_copy(
    node: &Node,
    replicas: &Replicas,
    from: MemberId,
    hello: PassHello,
    mut send: SendStream,
    mut receive: RecvStream,
) -> Result<(), FrameError> {
    let most = Alpn::Data.frame_max();
    let meter = Arc::new(Mutex::new(Meter::of_copy(replicas.clone(), hello.vm)));
    let kept = Kept { node, replicas, from, hello, meter };
    let (store, stands) = match kept.begin().await {
        Ok(begun) => begun,
        Err(refusal) => {
            frame::send(&mut send, &PassAnswer::Refused(refusal), most).await?;
            drop(send.finish());
            return Ok(());
        }
    };
    frame::send(&mut send, &stands, most).await?;
    let mut states = node.consensus.watch_state();
    loop {
        let next = timeout(SILENCE_MAX, frame::receive_or_end::<PassRequest, _>(&mut receive, most));
        let answer = tokio::select! {
            next = next => {
                let Some(request) = next.unwrap_or(Err(FrameError::Late(SILENCE_MAX)))? else { return Ok(()) };
                kept.answer(&store, request).await
            }
            // Stop when the replica is reassigned, so the new replica host need not wait for this stream to time out.
            refusal = kept.superseded(&mut states) => Err(refusal),
        };
        match answer {
            Ok(None) => {}
            Ok(Some(answer)) => frame::send(&mut send, &answer, most).await?,
            Err(refusal) => {
                tracing::info!(vm = %kept.hello.vm, %refusal, "data forwarded by the replica host was refused");
                frame::send(&mut send, &PassAnswer::Refused(refusal), most).await?;
                drop(send.finish());
                return Ok(());
            }
        }
    }
}

struct Kept<'a> {
    node: &'a Node,
    replicas: &'a Replicas,
    from: MemberId,
    hello: PassHello,
    meter: Arc<Mutex<Meter>>,
}

impl Kept<'_> {
    fn epochs(&self) -> Epochs {
        Epochs { assignment: self.hello.epoch, cluster: self.hello.cluster, sender: self.hello.sender }
    }

    /// Returns the replica. Fails unless the caller hosts it at the stream's epoch and this node is assigned a copy.
    fn held<'a>(&self, state: &'a State) -> Result<&'a Replica, Refusal> {
        let vm = self.hello.vm;
        let replica = state.replicas.get(&vm).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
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

    async fn begin(&self) -> Result<(SharedStore, PassAnswer), Refusal> {
        let reached = self.node.proposer.applied(self.hello.epoch.0, Instant::now() + CATCH_UP).await;
        let state = reached.unwrap_or_else(|_| self.node.state());
        let replica = self.held(&state)?;
        let store = self.replicas.store(replica).await?;
        let (epochs, PassHello { newest, staged, .. }) = (self.epochs(), self.hello.clone());
        let points = replica.recovery_points;
        let mut guard = tokio::select! {
            biased;
            guard = self.locked(&store) => guard?,
            refusal = self.busy() => return Err(refusal),
        };
        let has_it = guard.has_fork(newest.sequence) || guard.state().staged.is_some_and(|here| here.tip == newest);
        if !has_it && state.knows_own_points() {
            // The replica host may have committed a fork that this node has not applied yet.
            let mut states = self.node.consensus.watch_state();
            let is_it = |fork: Fork| fork.number == newest.sequence;
            drop(timeout(CATCH_UP, states.wait_for(|state| state.fork_of(self.hello.vm).is_some_and(is_it))).await);
        }
        let (replicas, replica) = (self.replicas.clone(), replica.clone());
        let (guard, (newest, staged)) = blocking(move || {
            guard.set_recovery_points(points)?;
            if guard.manifest().newest().is_some_and(|own| own.sequence < newest.sequence) {
                replicas.follow_fork(&replica, &mut guard)?;
            }
            let stands = guard.agree(&epochs, newest, staged)?;
            Ok((guard, stands))
        })
        .await?;
        self.replicas.record(self.hello.vm, epochs.assignment, &guard);
        drop(guard);
        Ok((store, PassAnswer::Stands { newest, staged }))
    }

    /// Returns a "busy" error once other work on the store makes progress. Never returns if the disk hangs.
    async fn busy(&self) -> Refusal {
        let before = self.replicas.beats(self.hello.vm);
        while self.replicas.beats(self.hello.vm) == before {
            sleep(BUSY_CHECK).await;
        }
        Refusal::new(
            Class::Unreachable,
            codes::COPY_BUSY,
            "the host with the second copy is still writing earlier changes",
        )
    }

    /// Waits until a change in the committed state invalidates this stream, and returns the reason.
    async fn superseded(&self, states: &mut watch::Receiver<Arc<State>>) -> Refusal {
        loop {
            if let Err(refusal) = self.held(&states.borrow_and_update().clone()) {
                return refusal;
            }
            if states.changed().await.is_err() {
                return Refusal::new(Class::Unreachable, codes::ENDING, "the agent is stopping");
            }
        }
    }

    /// Locks the store, or fails as soon as the stream is superseded. This avoids a deadlock if this node has become
    /// the replica host and holds the lock while it waits for the caller.
    async fn locked(&self, store: &SharedStore) -> Result<OwnedMutexGuard<ReplicaStore>, Refusal> {
        let mut states = self.node.consensus.watch_state();
        tokio::select! {
            guard = Arc::clone(store).lock_owned() => Ok(guard),
            refusal = self.superseded(&mut states) => Err(refusal),
        }
    }

    async fn answer(&self, store: &SharedStore, request: PassRequest) -> Result<Option<PassAnswer>, Refusal> {
        let state = self.node.state();
        let replica = self.held(&state)?;
        let points = replica.recovery_points;
        let meter = Arc::clone(&self.meter);
        let disks_at_once = state.resolved_settings().apply_disk_limit;
        let epochs = self.epochs();
        let mut guard = self.locked(store).await?;
        let (guard, answer) = blocking(move || {
            let answer = match request {
                PassRequest::Begin(set) if guard.lacks_parts_of(&set) => {
                    // A batch is missing, so the batches stored so far can never form a recovery point.
                    guard.check_session(&epochs).and_then(|()| guard.drop_parts()).and(Err(parts_missed()))
                }
                PassRequest::Begin(set) => guard.begin(&epochs, &set).map(|_| {
                    meter.lock().restart(guard.partly_staged_bytes().unwrap_or_default(), guard.growth_by(&set));
                    None
                }),
                PassRequest::Dated(_, tip, at) => {
                    guard.date(tip, at);
                    Ok(None)
                }
                PassRequest::Extent(extent) => {
                    meter.lock().stage(&guard, &extent)?;
                    guard.append(&epochs, &extent).map(|()| None)
                }
                PassRequest::End { extents } => {
                    guard.finish(&epochs, extents).map(|staged| Some(PassAnswer::Staged(staged.tip)))
                }
                PassRequest::Apply(tip) => {
                    guard.set_disks_at_once(disks_at_once);
                    let applied = guard.check_session(&epochs).and_then(|()| guard.apply(tip));
                    meter.lock().restart(0, None);
                    applied.and_then(|()| guard.set_recovery_points(points)).map(|()| Some(PassAnswer::Applied(tip)))
                }
                _ => Err(Refusal::invalid("request", "unknown", "upgrade Landfall on this host")),
            };
            Ok((guard, answer))
        })
        .await?;
        if !matches!(answer, Ok(None)) {
            // Record failures too, because the leader must learn of them.
            self.replicas.record(self.hello.vm, epochs.assignment, &guard);
        }
        answer
    }
}

fn parts_missed() -> Refusal {
    Refusal::new(Class::Refused, Code::BaseMismatch.word(), "the second copy missed one batch of a large transfer")
}
