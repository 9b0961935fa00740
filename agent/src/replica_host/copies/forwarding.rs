//! Forwards change sets from the replica host to the second copies, using one stream per change set and copy.
//!
//! A change set is forwarded as it arrives. The stream's window bounds the data in flight, and a node that stalls for
//! [`COPY_TIMEOUT`] is skipped. If a node missed the start (it joined later, or the session was resumed), the change
//! set is replayed from the local log once it is fully staged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::calls::Session;
use landfall_proto::display::format_duration;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::data::{ChangeSet, Extent, Hello, Tip};
use landfall_proto::message::pass::{PassAnswer, PassHello, PassRequest};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::{Epochs, ReplicaStore, StagedLog};
use landfall_replica::image::change_set::ChangeSetReader;
use landfall_vm::aside::wait;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{COPY_TIMEOUT, PendingCopies};
use crate::codes;
use crate::latest::LatestAndUpdate;
use crate::node::Node;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::targets::data_target;

/// The pause before a copy that failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A forwarding stream to one second copy.
#[derive(Debug)]
struct CopyStream {
    session: Session,
    newest: Option<Tip>,
    staged: Option<Tip>,
    /// True if the current change set is forwarded on this stream as it arrives.
    is_streaming: bool,
}

/// Forwards the change sets of one replication session to the second copies. The methods perform blocking network I/O.
pub struct Forwarder {
    node: Node,
    pending: PendingCopies,
    vm: VmId,
    epochs: Epochs,
    streams: BTreeMap<MemberId, CopyStream>,
    /// The time of the first failure and the latest error, for each copy to which forwarding failed.
    failed: BTreeMap<MemberId, (Instant, Refusal)>,
}

/// The outcome of staging a change set on the second copies.
#[derive(Debug, Default)]
pub struct StagingOutcome {
    /// The nodes that have durably staged the whole change set, or have already applied it.
    pub staged_on: BTreeSet<MemberId>,
    /// The nodes that failed to stage the change set, with their errors.
    pub failed_on: BTreeMap<MemberId, Refusal>,
}

impl Forwarder {
    /// Creates a forwarder for `vm` with no open streams. Use it only on a thread that may block.
    pub fn new(node: Node, pending: PendingCopies, vm: VmId, epochs: Epochs) -> Self {
        Self { node, pending, vm, epochs, streams: BTreeMap::new(), failed: BTreeMap::new() }
    }

    fn required_copies(&self) -> BTreeSet<MemberId> {
        self.pending.required_copies(self.node.state().vm(self.vm).replica(), self.node.me)
    }

    /// Opens a stream to each second copy, for a change set that `store` stages from its first extent.
    pub fn begin_change_set(&mut self, store: &ReplicaStore, set: &ChangeSet) {
        self.streams.clear();
        self.failed.clear();
        for member in self.required_copies() {
            let started_at = Instant::now();
            let removed = wait_until_removed(self.node.clone(), self.pending.clone(), self.vm, member);
            let opened = async {
                let mut stream = self.open_when_free(member, store).await?;
                stream.send(&PassRequest::Begin(set.clone())).await?;
                self.send_arrival_time(&mut stream, store, set.tip).await?;
                stream.is_streaming = true;
                Ok(stream)
            };
            let result = wait(async {
                tokio::select! {
                    opened = opened => opened,
                    refusal = removed => Err(refusal),
                }
            });
            match result {
                Ok(stream) => drop(self.streams.insert(member, stream)),
                Err(refusal) => self.record_failure(member, started_at, refusal),
            }
        }
    }

    /// Defers forwarding until the change set is fully staged here. Used when a transfer resumes partway through.
    pub fn defer_change_set(&mut self) {
        self.streams.clear();
        self.failed.clear();
    }

    /// Forwards one extent of the current change set.
    pub fn forward_extent(&mut self, extent: Extent) {
        if self.streams.is_empty() {
            return;
        }
        self.send_all(&PassRequest::Extent(extent));
    }

    /// Tells the second copies that the current change set is complete and has `extents` extents.
    pub fn end_change_set(&mut self, extents: u64) {
        self.send_all(&PassRequest::End { extents });
    }

    fn send_all(&mut self, request: &PassRequest) {
        let (started_at, mut failed) = (Instant::now(), Vec::new());
        for (member, stream) in self.streams.iter_mut().filter(|(_, stream)| stream.is_streaming) {
            if let Err(refusal) = wait(stream.send(request)) {
                failed.push((*member, refusal));
            }
        }
        failed.into_iter().for_each(|(member, refusal)| self.record_failure(member, started_at, refusal));
    }

    fn record_failure(&mut self, member: MemberId, since: Instant, refusal: Refusal) {
        tracing::info!(vm = %self.vm, %member, %refusal, "a second copy has fallen behind");
        self.streams.remove(&member);
        let since = self.failed.get(&member).map_or(since, |(first, _)| *first);
        self.failed.insert(member, (since, refusal));
    }

    /// Waits until every second copy has staged the change set in `log`, failed or timed out. A copy that needs a
    /// replay gets `staging_time`, the duration of local staging, as extra time.
    pub fn wait_for_copies(&mut self, store: &ReplicaStore, log: &StagedLog, staging_time: Duration) -> StagingOutcome {
        let mut outcome = StagingOutcome::default();
        let started_at = Instant::now();
        for member in self.required_copies() {
            match wait(self.wait_for_copy(member, store, log, started_at, staging_time)) {
                Ok(()) => drop(outcome.staged_on.insert(member)),
                Err(refusal) => drop(outcome.failed_on.insert(member, refusal)),
            }
        }
        outcome
    }

    async fn wait_for_copy(
        &mut self,
        member: MemberId,
        store: &ReplicaStore,
        log: &StagedLog,
        started_at: Instant,
        staging_time: Duration,
    ) -> Result<(), Refusal> {
        loop {
            if let Some((since, refusal)) = self.failed.get(&member)
                && (since.elapsed() >= COPY_TIMEOUT
                    || !is_retryable(refusal)
                    || !self.required_copies().contains(&member))
            {
                return Err(refusal.clone());
            }
            let removed = wait_until_removed(self.node.clone(), self.pending.clone(), self.vm, member);
            let attempt = async {
                match self.streams.get_mut(&member) {
                    Some(stream) if stream.is_streaming => {
                        stream.wait_until_staged(log.set.tip, started_at + COPY_TIMEOUT).await
                    }
                    _ => self.replay_log(member, store, log, staging_time).await,
                }
            };
            let result = tokio::select! {
                result = attempt => result,
                refusal = removed => Err(refusal),
            };
            let Err(refusal) = result else { return Ok(()) };
            self.record_failure(member, started_at, refusal);
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends the staged change set to `member` from the local log.
    async fn replay_log(
        &mut self,
        member: MemberId,
        store: &ReplicaStore,
        log: &StagedLog,
        staging_time: Duration,
    ) -> Result<(), Refusal> {
        let tip = log.set.tip;
        let mut stream = self.open_when_free(member, store).await?;
        if stream.newest != Some(tip) && stream.staged != Some(tip) {
            stream.send(&PassRequest::Begin(ChangeSet { resume_at: 0, ..log.set.clone() })).await?;
            let mut reader = ChangeSetReader::open_sealed(&log.path)?;
            while let Some(extent) = reader.next_extent()? {
                stream.send(&PassRequest::Extent(extent)).await?;
            }
            stream.send(&PassRequest::End { extents: log.extents }).await?;
            stream.wait_until_staged(tip, Instant::now() + COPY_TIMEOUT + staging_time).await?;
        }
        self.send_arrival_time(&mut stream, store, tip).await?;
        self.streams.insert(member, stream);
        Ok(())
    }

    /// Tells a second copy when the change set `tip` started to arrive here, if the rewind journal is enabled.
    async fn send_arrival_time(&self, stream: &mut CopyStream, store: &ReplicaStore, tip: Tip) -> Result<(), Refusal> {
        let Some(at) = store.date_of(tip).filter(|_| self.node.state().vm(store.manifest().vm).may_have_journal())
        else {
            return Ok(());
        };
        stream.send(&PassRequest::Dated(tip, at)).await
    }

    /// Opens a stream, retrying while the second copy reports progress on applying an earlier change set.
    async fn open_when_free(&self, member: MemberId, store: &ReplicaStore) -> Result<CopyStream, Refusal> {
        let started_at = Instant::now();
        loop {
            match self.open_stream(member, store, Instant::now() + COPY_TIMEOUT).await {
                Err(refusal) if refusal.code == codes::COPY_BUSY && started_at.elapsed() < APPLY_DEADLINE => {
                    store.pulse().beat()
                }
                opened => return opened,
            }
        }
    }

    /// Opens a stream and reads the second copy's state. Fails if the copy is out of sync with `store`.
    async fn open_stream(
        &self,
        member: MemberId,
        store: &ReplicaStore,
        deadline: Instant,
    ) -> Result<CopyStream, Refusal> {
        let state = self.node.state();
        let target = data_target(&state, member).ok_or_else(|| Refusal::not_found("node", &member.to_string()))?;
        let newest = store.manifest().newest().map(|point| point.tip());
        let newest = newest.ok_or_else(|| Refusal::not_found("point", "newest"))?;
        let staged = store.staged_log().map(|log| log.set.tip);
        let Epochs { assignment: epoch, cluster, sender } = self.epochs;
        let hello = Hello::Pass(Box::new(PassHello { vm: self.vm, epoch, cluster, sender, newest, staged }));
        let opened = async {
            let session = self.node.calls.open(&target, Alpn::Data, COPY_TIMEOUT).await?;
            let mut stream = CopyStream { session, newest: None, staged: None, is_streaming: false };
            frame::send(&mut stream.session.send, &hello, Alpn::Data.frame_max())
                .await
                .map_err(|error| stream_error(&error))?;
            match stream.receive().await? {
                PassAnswer::Stands { newest, staged } => (stream.newest, stream.staged) = (newest, staged),
                PassAnswer::Refused(refusal) => return Err(refusal),
                _ => return Err(unexpected_answer_error()),
            }
            Ok(stream)
        };
        let stream = timeout_at(deadline, opened).await.unwrap_or_else(|_| Err(timeout_error()))?;
        if stream.newest == Some(newest) || (staged.is_some() && stream.newest == staged) {
            return Ok(stream);
        }
        let show = |tip: Option<Tip>| tip.map_or("nothing".to_owned(), |tip| format!("point {}", tip.sequence));
        let message = format!(
            "the second copy is out of sync: it has {}, but the replica is at {}",
            show(stream.newest),
            show(Some(newest))
        );
        Err(Refusal::new(Class::Failed, codes::COPY_BEHIND, message))
    }

    /// Tells the second copies to apply the staged change set `tip`. Does not wait for them to finish.
    pub fn request_apply(&mut self, tip: Tip) {
        for (_, mut stream) in std::mem::take(&mut self.streams) {
            if stream.newest == Some(tip) {
                continue;
            }
            let sent = wait(stream.send(&PassRequest::Apply(tip)));
            let (pending, vm) = (self.pending.clone(), self.vm);
            tokio::spawn(async move {
                let answered = async { sent.is_ok() && matches!(stream.receive().await, Ok(PassAnswer::Applied(_))) };
                if !timeout(APPLY_DEADLINE, answered).await.unwrap_or(false) {
                    pending.mark_unnotified(vm);
                }
            });
        }
    }

    /// Tells the second copies the newest recovery point without sending data. Returns true if all of them now list it.
    pub fn sync_newest_point(&mut self, store: &ReplicaStore) -> bool {
        let deadline = Instant::now() + SYNC_TIMEOUT;
        let others = self.required_copies();
        others.into_iter().all(|member| match wait(self.open_stream(member, store, deadline)) {
            Ok(_) => true,
            Err(refusal) => {
                tracing::debug!(vm = %self.vm, %member, %refusal, "failed to send the list of recovery points to a second copy");
                false
            }
        })
    }
}

/// The timeout for `sync_newest_point`. Short, because the sender may be blocked meanwhile.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a second copy may take to apply a change set before it is notified again or the next change set skips it.
const APPLY_DEADLINE: Duration = Duration::from_secs(60);

impl CopyStream {
    async fn send(&mut self, request: &PassRequest) -> Result<(), Refusal> {
        let sent = timeout(COPY_TIMEOUT, frame::send(&mut self.session.send, request, Alpn::Data.frame_max()));
        match sent.await {
            Ok(Ok(())) => Ok(()),
            // The second copy may have sent an error before it closed the stream.
            Ok(Err(error)) => match timeout(RETRY_PAUSE, self.receive()).await {
                Ok(Ok(PassAnswer::Refused(refusal))) => Err(refusal),
                _ => Err(stream_error(&error)),
            },
            Err(_) => Err(timeout_error()),
        }
    }

    async fn receive(&mut self) -> Result<PassAnswer, Refusal> {
        let received = frame::receive(&mut self.session.receive, Alpn::Data.frame_max()).await;
        received.map_err(|error| stream_error(&error))
    }

    /// Waits until the second copy confirms that `tip` is staged.
    async fn wait_until_staged(&mut self, tip: Tip, deadline: Instant) -> Result<(), Refusal> {
        if self.staged == Some(tip) {
            return Ok(());
        }
        match timeout_at(deadline, self.receive()).await.unwrap_or_else(|_| Err(timeout_error()))? {
            PassAnswer::Staged(staged) if staged == tip => {
                self.staged = Some(tip);
                Ok(())
            }
            PassAnswer::Refused(refusal) => Err(refusal),
            _ => Err(unexpected_answer_error()),
        }
    }
}

/// Returns an error once `member` has left the in-sync set or the replica has moved to another host.
async fn wait_until_removed(node: Node, pending: PendingCopies, vm: VmId, member: MemberId) -> Refusal {
    let mut states = node.consensus.watch_state();
    loop {
        let others = pending.required_copies(states.latest_and_update().vm(vm).replica(), node.me);
        if !others.contains(&member) || states.changed().await.is_err() {
            return Refusal::new(
                Class::Refused,
                codes::NO_COPY,
                format!("the copy of the replica on member {member} is no longer in sync"),
            );
        }
    }
}

/// Returns true if a retry may succeed after this error.
fn is_retryable(refusal: &Refusal) -> bool {
    refusal.class == Class::Unreachable || Code::of(refusal) == Some(Code::ReplicaInUse)
}

fn stream_error(error: &FrameError) -> Refusal {
    Refusal::new(
        Class::Unreachable,
        codes::COPY_UNREACHABLE,
        format!("the host with the second copy cannot be reached: {error}"),
    )
}

fn timeout_error() -> Refusal {
    let message =
        format!("the host with the second copy has not answered for {}", format_duration(COPY_TIMEOUT.as_secs()));
    Refusal::new(Class::Unreachable, codes::COPY_LATE, message)
}

fn unexpected_answer_error() -> Refusal {
    unexpected_response_error("the host with the second copy")
}
