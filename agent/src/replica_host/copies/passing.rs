//! Forwards change sets from the replica host to the second copies, using one stream per change set and copy.
//!
//! A change set is forwarded as it arrives. The stream's window bounds the data in flight, and a node that stalls for
//! [`COPY_PATIENCE`] is skipped. If a node missed the start (it joined later, or the session was resumed), the change
//! set is replayed from the local log once it is fully staged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::calls::Session;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::data::{ChangeSet, Extent, Hello, Tip};
use landfall_proto::message::pass::{PassAnswer, PassHello, PassRequest};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::{Epochs, ReplicaStore, StagedLog};
use landfall_replica::image::change_set::ChangeSetReader;
use landfall_vm::aside::wait;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{COPY_PATIENCE, Pending};
use crate::codes;
use crate::node::Node;
use crate::node::answers::mismatched;
use crate::node::targets::data_target;

/// The pause before a copy that failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A forwarding stream to one second copy.
#[derive(Debug)]
struct Link {
    session: Session,
    newest: Option<Tip>,
    staged: Option<Tip>,
    /// True if the current change set is forwarded on this stream as it arrives.
    follows: bool,
}

/// Forwards the change sets of one replication session to the second copies. The methods perform blocking network I/O.
pub struct Passing {
    node: Node,
    pending: Pending,
    vm: VmId,
    epochs: Epochs,
    links: BTreeMap<MemberId, Link>,
    /// The time of the first failure and the latest error, for each copy to which forwarding failed.
    failed: BTreeMap<MemberId, (Instant, Refusal)>,
}

/// The outcome of staging a change set on the second copies.
#[derive(Debug, Default)]
pub struct Gathered {
    /// The nodes that have durably staged the whole change set, or have already applied it.
    pub have: BTreeSet<MemberId>,
    /// The nodes that failed to stage the change set, with their errors.
    pub lost: BTreeMap<MemberId, Refusal>,
}

impl Passing {
    /// Creates a forwarder for `vm` with no open streams. Use it only on a thread that may block.
    pub fn new(node: Node, pending: Pending, vm: VmId, epochs: Epochs) -> Self {
        Self { node, pending, vm, epochs, links: BTreeMap::new(), failed: BTreeMap::new() }
    }

    fn others(&self) -> BTreeSet<MemberId> {
        self.pending.others(self.node.state().replicas.get(&self.vm), self.node.me)
    }

    /// Opens a stream to each second copy, for a change set that `store` stages from its first extent.
    pub fn begin(&mut self, store: &ReplicaStore, set: &ChangeSet) {
        self.links.clear();
        self.failed.clear();
        for member in self.others() {
            let asked = Instant::now();
            let gone = left(self.node.clone(), self.pending.clone(), self.vm, member);
            let opened = async {
                let mut link = self.open_when_free(member, store).await?;
                link.send(&PassRequest::Begin(set.clone())).await?;
                self.pass_date(&mut link, store, set.tip).await?;
                link.follows = true;
                Ok(link)
            };
            let begun = wait(async {
                tokio::select! {
                    opened = opened => opened,
                    refusal = gone => Err(refusal),
                }
            });
            match begun {
                Ok(link) => drop(self.links.insert(member, link)),
                Err(refusal) => self.fail(member, asked, refusal),
            }
        }
    }

    /// Defers forwarding until the change set is fully staged here. Used when a transfer resumes partway through.
    pub fn hold_back(&mut self) {
        self.links.clear();
        self.failed.clear();
    }

    /// Forwards one extent of the current change set.
    pub fn extent(&mut self, extent: Extent) {
        if self.links.is_empty() {
            return;
        }
        self.send_all(&PassRequest::Extent(extent));
    }

    /// Tells the second copies that the current change set is complete.
    pub fn end(&mut self, extents: u64) {
        self.send_all(&PassRequest::End { extents });
    }

    fn send_all(&mut self, request: &PassRequest) {
        let (asked, mut failed) = (Instant::now(), Vec::new());
        for (member, link) in self.links.iter_mut().filter(|(_, link)| link.follows) {
            if let Err(refusal) = wait(link.send(request)) {
                failed.push((*member, refusal));
            }
        }
        failed.into_iter().for_each(|(member, refusal)| self.fail(member, asked, refusal));
    }

    fn fail(&mut self, member: MemberId, since: Instant, refusal: Refusal) {
        tracing::info!(vm = %self.vm, %member, %refusal, "a second copy has fallen behind");
        self.links.remove(&member);
        let since = self.failed.get(&member).map_or(since, |(first, _)| *first);
        self.failed.insert(member, (since, refusal));
    }

    /// Waits until every second copy has staged the change set in `log`, failed or timed out. A copy that needs a
    /// replay gets `staging_time`, the duration of local staging, as extra time.
    pub fn gather(&mut self, store: &ReplicaStore, log: &StagedLog, own: Duration) -> Gathered {
        let mut gathered = Gathered::default();
        let begun = Instant::now();
        for member in self.others() {
            match wait(self.gather_one(member, store, log, begun, own)) {
                Ok(()) => drop(gathered.have.insert(member)),
                Err(refusal) => drop(gathered.lost.insert(member, refusal)),
            }
        }
        gathered
    }

    async fn gather_one(
        &mut self,
        member: MemberId,
        store: &ReplicaStore,
        log: &StagedLog,
        begun: Instant,
        own: Duration,
    ) -> Result<(), Refusal> {
        loop {
            if let Some((since, refusal)) = self.failed.get(&member)
                && (since.elapsed() >= COPY_PATIENCE || !is_retryable(refusal) || !self.others().contains(&member))
            {
                return Err(refusal.clone());
            }
            let gone = left(self.node.clone(), self.pending.clone(), self.vm, member);
            let trying = async {
                match self.links.get_mut(&member) {
                    Some(link) if link.follows => link.staged(log.set.tip, begun + COPY_PATIENCE).await,
                    _ => self.replay(member, store, log, own).await,
                }
            };
            let tried = tokio::select! {
                tried = trying => tried,
                refusal = gone => Err(refusal),
            };
            let Err(refusal) = tried else { return Ok(()) };
            self.fail(member, begun, refusal);
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends the staged change set to `member` from the local log.
    async fn replay(
        &mut self,
        member: MemberId,
        store: &ReplicaStore,
        log: &StagedLog,
        own: Duration,
    ) -> Result<(), Refusal> {
        let tip = log.set.tip;
        let mut link = self.open_when_free(member, store).await?;
        if link.newest != Some(tip) && link.staged != Some(tip) {
            link.send(&PassRequest::Begin(ChangeSet { resume_at: 0, ..log.set.clone() })).await?;
            let mut reader = ChangeSetReader::open_sealed(&log.path)?;
            while let Some(extent) = reader.next_extent()? {
                link.send(&PassRequest::Extent(extent)).await?;
            }
            link.send(&PassRequest::End { extents: log.extents }).await?;
            link.staged(tip, Instant::now() + COPY_PATIENCE + own).await?;
        }
        self.pass_date(&mut link, store, tip).await?;
        self.links.insert(member, link);
        Ok(())
    }

    /// Tells a second copy when `tip` started to arrive here, if the rewind journal is enabled.
    async fn pass_date(&self, link: &mut Link, store: &ReplicaStore, tip: Tip) -> Result<(), Refusal> {
        let Some(at) = self.node.state().rewind_span().and(store.date_of(tip)) else { return Ok(()) };
        link.send(&PassRequest::Dated(Form, tip, at)).await
    }

    /// Opens a stream, retrying while the second copy reports progress on applying an earlier change set.
    async fn open_when_free(&self, member: MemberId, store: &ReplicaStore) -> Result<Link, Refusal> {
        let begun = Instant::now();
        loop {
            match self.open(member, store, Instant::now() + COPY_PATIENCE).await {
                Err(refusal) if refusal.code == codes::COPY_BUSY && begun.elapsed() < APPLY_DEADLINE => {
                    store.pulse().beat()
                }
                opened => return opened,
            }
        }
    }

    /// Opens a stream and reads the second copy's state. Fails if the copy is out of sync with `store`.
    async fn open(&self, member: MemberId, store: &ReplicaStore, by: Instant) -> Result<Link, Refusal> {
        let state = self.node.state();
        let target = data_target(&state, member).ok_or_else(|| Refusal::not_found("node", &member.to_string()))?;
        let newest = store.manifest().newest().map(|point| point.tip());
        let newest = newest.ok_or_else(|| Refusal::not_found("point", "newest"))?;
        let staged = store.staged_log().map(|log| log.set.tip);
        let Epochs { assignment: epoch, cluster, sender } = self.epochs;
        let hello = Hello::Pass(Box::new(PassHello { vm: self.vm, epoch, cluster, sender, newest, staged }));
        let opened = async {
            let session = self.node.calls.open(&target, Alpn::Data, COPY_PATIENCE).await?;
            let mut link = Link { session, newest: None, staged: None, follows: false };
            frame::send(&mut link.session.send, &hello, Alpn::Data.frame_max())
                .await
                .map_err(|error| broken(&error))?;
            match link.receive().await? {
                PassAnswer::Stands { newest, staged } => (link.newest, link.staged) = (newest, staged),
                PassAnswer::Refused(refusal) => return Err(refusal),
                _ => return Err(unexpected()),
            }
            Ok(link)
        };
        let link = timeout_at(by, opened).await.unwrap_or_else(|_| Err(late()))?;
        if link.newest == Some(newest) || (staged.is_some() && link.newest == staged) {
            return Ok(link);
        }
        let show = |tip: Option<Tip>| tip.map_or("nothing".to_owned(), |tip| format!("point {}", tip.sequence));
        let message = format!(
            "the second copy is out of sync: it has {}, but the replica is at {}",
            show(link.newest),
            show(Some(newest))
        );
        Err(Refusal::new(Class::Failed, codes::COPY_BEHIND, message))
    }

    /// Tells the second copies to apply the staged change set `tip`. Does not wait for them to finish.
    pub fn apply(&mut self, tip: Tip) {
        for (_, mut link) in std::mem::take(&mut self.links) {
            if link.newest == Some(tip) {
                continue;
            }
            let sent = wait(link.send(&PassRequest::Apply(tip)));
            let (pending, vm) = (self.pending.clone(), self.vm);
            tokio::spawn(async move {
                let answered = async { sent.is_ok() && matches!(link.receive().await, Ok(PassAnswer::Applied(_))) };
                if !timeout(APPLY_DEADLINE, answered).await.unwrap_or(false) {
                    pending.unnotified(vm);
                }
            });
        }
    }

    /// Tells the second copies the newest recovery point without sending data. Returns true if all of them now list it.
    pub fn tell(&mut self, store: &ReplicaStore) -> bool {
        let by = Instant::now() + TELL_PATIENCE;
        let others = self.others();
        others.into_iter().all(|member| match wait(self.open(member, store, by)) {
            Ok(_) => true,
            Err(refusal) => {
                tracing::debug!(vm = %self.vm, %member, %refusal, "failed to send the list of recovery points to a second copy");
                false
            }
        })
    }
}

/// The timeout for `sync_newest_point`. Short, because the sender may be blocked meanwhile.
const TELL_PATIENCE: Duration = Duration::from_secs(1);

/// How long a second copy may take to apply a change set before it is notified again or the next change set skips it.
const APPLY_DEADLINE: Duration = Duration::from_secs(60);

impl Link {
    async fn send(&mut self, request: &PassRequest) -> Result<(), Refusal> {
        let sent = timeout(COPY_PATIENCE, frame::send(&mut self.session.send, request, Alpn::Data.frame_max()));
        match sent.await {
            Ok(Ok(())) => Ok(()),
            // The second copy may have sent an error before it closed the stream.
            Ok(Err(error)) => match timeout(RETRY_PAUSE, self.receive()).await {
                Ok(Ok(PassAnswer::Refused(refusal))) => Err(refusal),
                _ => Err(broken(&error)),
            },
            Err(_) => Err(late()),
        }
    }

    async fn receive(&mut self) -> Result<PassAnswer, Refusal> {
        let received = frame::receive(&mut self.session.receive, Alpn::Data.frame_max()).await;
        received.map_err(|error| broken(&error))
    }

    /// Waits until the second copy confirms that `tip` is staged.
    async fn staged(&mut self, tip: Tip, by: Instant) -> Result<(), Refusal> {
        if self.staged == Some(tip) {
            return Ok(());
        }
        match timeout_at(by, self.receive()).await.unwrap_or_else(|_| Err(late()))? {
            PassAnswer::Staged(staged) if staged == tip => {
                self.staged = Some(tip);
                Ok(())
            }
            PassAnswer::Refused(refusal) => Err(refusal),
            _ => Err(unexpected()),
        }
    }
}

/// Returns an error once `member` has left the in-sync set or the replica has moved to another host.
async fn left(node: Node, pending: Pending, vm: VmId, member: MemberId) -> Refusal {
    let mut states = node.consensus.watch_state();
    loop {
        let others = pending.others(states.borrow_and_update().replicas.get(&vm), node.me);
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

fn broken(error: &FrameError) -> Refusal {
    Refusal::new(
        Class::Unreachable,
        codes::COPY_UNREACHABLE,
        format!("the host with the second copy cannot be reached: {error}"),
    )
}

fn late() -> Refusal {
    let message = format!("the host with the second copy has not answered for {} s", COPY_PATIENCE.as_secs());
    Refusal::new(Class::Unreachable, codes::COPY_LATE, message)
}

fn unexpected() -> Refusal {
    mismatched("the host with the second copy")
}
