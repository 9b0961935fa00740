//! Acquires, renews and releases the leader lease. A tenure is one node's uninterrupted period as owner (leader).
//!
//! The consensus leader commits a claim whose log position is the term, and then holds the lease defined in
//! [`crate::decide::cluster::lease`]. Consensus leadership alone grants no authority: code that acts as the leader must
//! call [`Owner::acting`], which checks the clock. A witness that wins an election only lets a data node catch up and
//! then hands over to it.
//!
//! Every tenure ends in `Owner::step_down`, which releases the leader's resources ([`GiveBack`]) before any handover.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use landfall_proto::id::{MemberId, Term, UnixMillis};
use landfall_proto::model::{Command, Outcome, Proposal};
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::{Clock, Time};
use landfall_proto::{Class, Refusal};
use landfall_store::consensus::{Consensus, ProposeError, Yielding};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::bar::ElectionBars;
use super::orders::{self, Order, Orders};
use crate::codes;
use crate::decide::cluster::lease;

/// How often the leader tests its disk with a small commit, since lease renewal tests only the network. The commit
/// records each member's log position for [`crate::decide::cluster::rollback`].
const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// The timeout for releasing one resource. Removing an IP address takes a single message to the kernel.
const GIVE_BACK_DEADLINE: Duration = Duration::from_millis(500);

/// The pause before a failed quorum check is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How many lease periods a sole voter waits for its claim to be committed.
const ALONE_WAITS: u32 = 30;

/// This node's time-limited right to act as the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tenure {
    /// The log position of the committed claim.
    pub term: Term,
    /// When the lease expires unless it is renewed.
    pub ends_at: Time,
    /// The wall-clock time of the claim, for display.
    pub since: UnixMillis,
    /// True if no former leader can still hold resources: there was none, or it handed over cleanly after more than one
    /// lease period. If false, the former leader may have failed without releasing them.
    pub vacant: bool,
}

/// A resource that the leader holds in addition to its lease, such as the CAP's IP address.
#[async_trait]
pub trait GiveBack: Send + Sync {
    /// Releases the resource held during `term`. Called whenever this node steps down, before any handover.
    ///
    /// An error means that the resource may still be held, and cancels the handover.
    async fn give_back(&self, term: Term) -> Result<(), Refusal>;
}

/// Manages the leader lease on this node.
#[derive(Clone)]
pub struct Owner {
    pub(crate) me: MemberId,
    witness: bool,
    pub(crate) lease: Duration,
    pub(crate) consensus: Consensus,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) standing: ElectionBars,
    tenure: watch::Sender<Option<Tenure>>,
    held: Arc<Mutex<Vec<Arc<dyn GiveBack>>>>,
    pub(crate) orders: Arc<Orders>,
}

/// How a tenure ended.
enum Ended<'a> {
    /// Leadership was lost: another node leads, no quorum responds, or the disk hangs.
    Lost,
    /// Leadership is being handed to another node.
    HandOver(Order, Yielding<'a>),
}

impl Owner {
    /// Creates an `Owner` without a lease. [`Owner::run`] acquires the lease.
    pub fn new(me: MemberId, witness: bool, lease: Duration, consensus: Consensus, clock: Arc<dyn Clock>) -> Self {
        let standing = ElectionBars::new(&consensus);
        let (tenure, held, orders) = (watch::Sender::new(None), Arc::default(), Arc::default());
        Self { me, witness, lease, consensus, clock, standing, tenure, held, orders }
    }

    /// Returns the current term if this node holds an unexpired lease.
    pub fn acting(&self) -> Option<Term> {
        let now = self.clock.now();
        self.tenure
            .borrow()
            .filter(|tenure| now < tenure.ends_at || planted::is(Bug::LeaseNotChecked))
            .map(|tenure| tenure.term)
    }

    /// Returns the lease period: how long a quorum's confirmation remains valid.
    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// Subscribes to tenure changes. A tenure may have expired, so call [`Owner::acting`] before acting on it.
    pub fn watch(&self) -> watch::Receiver<Option<Tenure>> {
        self.tenure.subscribe()
    }

    /// Registers a resource to release whenever this node steps down. Resources are released in registration order.
    pub fn gives_back(&self, held: Arc<dyn GiveBack>) {
        self.held.lock().push(held);
    }

    /// Claims and renews the lease whenever this node is the consensus leader. Runs until the task is dropped.
    pub async fn run(self) {
        let mut status = self.consensus.watch_status();
        let mut heard = None;
        loop {
            if !status.borrow_and_update().is_leader {
                heard = None;
                if let Ok(Err(_)) = timeout(self.lease / 2, status.changed()).await {
                    return;
                }
                continue;
            }
            if self.witness {
                self.let_a_node_lead().await;
                continue;
            }
            // This node has just been elected, or has just lost its lease.
            let since = *heard.get_or_insert_with(|| self.clock.now());
            let Some(tenure) = self.claim(since).await else {
                self.step_aside_where_deaf(&mut heard).await;
                continue;
            };
            let ended = self.hold(tenure, &mut heard).await;
            let stopped = self.clock.now();
            let given_back = self.step_down(tenure.term).await;
            match ended {
                Ended::HandOver(order, yielding) => {
                    self.yield_to(tenure.term, (order, yielding), stopped, given_back).await;
                }
                Ended::Lost => orders::lost(&self.orders),
            }
        }
    }

    /// Ends the tenure and releases the leader's resources. Fails if a resource may still be held.
    async fn step_down(&self, term: Term) -> Result<(), Refusal> {
        self.tenure.send_replace(None);
        let mut held = self.held.lock().clone();
        held.retain(|_| !planted::is(Bug::NothingGivenBack));
        let mut result = Ok(());
        for held in held {
            let given = timeout(GIVE_BACK_DEADLINE, held.give_back(term)).await.unwrap_or_else(|_| {
                let message = format!("the leader did not release its resources within {GIVE_BACK_DEADLINE:?}");
                Err(Refusal::new(Class::Failed, codes::NOT_GIVEN_BACK, message))
            });
            if let Err(refusal) = given {
                tracing::error!(%term, %refusal, "the leader could not release one of its resources");
                result = Err(refusal);
            }
        }
        result
    }

    /// Commits a leadership claim. Returns `None` if this node no longer leads or the commit failed. `last_quorum` is
    /// when a majority last responded.
    async fn claim(&self, heard: Time) -> Option<Tenure> {
        let vote_term = self.consensus.status().vote_term;
        if let Some(from) = self.consensus.counts_from(vote_term) {
            sleep(from.since(self.clock.now())).await;
        }
        let t0 = self.clock.now();
        self.consensus.hold_votes_until(lease::vote_hold(t0, self.lease));
        let at = self.clock.wall();
        let proposal = Proposal { request: None, at, term: None, command: Command::Claim(self.me) };
        let patience = (self.lease * 2).saturating_sub(t0.since(heard)).max(self.lease / 2);
        // A sole voter has no successor to yield to. If it timed out on a slow disk, new claims would only queue up.
        let patience = if self.consensus.status().voters.len() == 1 { self.lease * ALONE_WAITS } else { patience };
        match timeout(patience, self.consensus.propose(proposal)).await {
            Ok(Ok(applied)) => match applied.answer {
                Ok(Outcome::Claimed { term, vacant }) => {
                    tracing::info!(%term, vacant, "claimed the CAP");
                    Some(Tenure { term, ends_at: Time::default(), since: at, vacant })
                }
                Ok(other) => {
                    tracing::error!(?other, "the leader sent an answer that does not match the request");
                    None
                }
                // The cluster is still being created, or this member has just been removed.
                Err(refusal) => {
                    tracing::debug!(%refusal, "claim refused");
                    sleep(lease::renewal_interval(self.lease)).await;
                    None
                }
            },
            Ok(Err(error)) => {
                tracing::debug!(%error, "claim not committed");
                sleep(lease::renewal_interval(self.lease)).await;
                None
            }
            Err(_) => None,
        }
    }

    /// Gives up consensus leadership if no majority has responded for two lease periods. The other nodes may still
    /// receive this node's heartbeats, and would never start an election.
    async fn step_aside_where_deaf(&self, heard: &mut Option<Time>) {
        let now = self.clock.now();
        let deaf = heard.is_some_and(|at| now.since(at) >= self.lease * 2);
        if !deaf || !self.consensus.status().is_leader {
            return;
        }
        match timeout(self.lease, self.consensus.linearizable()).await {
            Ok(Ok(_)) => *heard = Some(now),
            Ok(Err(ProposeError::NoQuorum)) | Err(_) => {
                tracing::warn!("no quorum for two lease periods; stepping down as leader");
                if let Err(error) = self.consensus.step_aside().await {
                    tracing::warn!(%error, "this host has no quorum but failed to step down as leader");
                }
            }
            Ok(Err(error)) => tracing::debug!(%error, "this host is no longer the leader"),
        }
    }

    /// Renews the lease until renewal fails or a handover starts. Updates `last_quorum` after each renewal.
    async fn hold(&self, mut tenure: Tenure, heard: &mut Option<Time>) -> Ended<'_> {
        let begun = self.clock.now();
        let (term, mut probed) = (tenure.term, begun);
        loop {
            let t0 = self.clock.now();
            self.consensus.hold_votes_until(lease::vote_hold(t0, self.lease));
            match timeout(self.lease, self.consensus.linearizable()).await {
                Ok(Ok(_)) => {}
                // A confirmation that was lost under load is retried while the lease lasts.
                Ok(Err(ProposeError::NoQuorum)) if self.clock.now() < tenure.ends_at => {
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                Ok(Err(error)) => {
                    tracing::info!(%term, %error, "the leader lease cannot be renewed");
                    return Ended::Lost;
                }
                Err(_) => {
                    tracing::warn!(%term, "no quorum for a whole lease period; this host is no longer acting as leader");
                    return Ended::Lost;
                }
            }
            *heard = Some(t0);
            if self.consensus.state().claim.map(|claim| claim.term) != Some(term) {
                tracing::info!(%term, "a newer leader term has started");
                return Ended::Lost;
            }
            tenure.ends_at = lease::ends_at(t0, self.lease);
            self.tenure.send_replace(Some(tenure));
            if self.clock.now().since(probed) >= DISK_PROBE_INTERVAL {
                probed = self.clock.now();
                if !planted::is(Bug::HungDiskOwns) && !self.disk_answers(term).await {
                    return Ended::Lost;
                }
            }
            let renewed = t0.after(lease::renewal_interval(self.lease));
            // Do not hand over during the first lease period: a failed predecessor's lease may not have expired yet.
            let may_yield = self.clock.now().since(begun) >= self.lease;
            if let Some((order, yielding)) = self.due_order(renewed.since(self.clock.now()), may_yield).await {
                return Ended::HandOver(order, yielding);
            }
        }
    }

    /// Returns true if a small commit is applied within two lease periods.
    ///
    /// On timeout, steps down and suspends heartbeats until the local write completes, so that a node with a working
    /// disk is elected.
    async fn disk_answers(&self, term: Term) -> bool {
        let command = Command::Mark(self.consensus.status().marks(self.me));
        let probe = Proposal { request: None, at: self.clock.wall(), term: Some(term), command };
        let pending = self.consensus.propose(probe);
        tokio::pin!(pending);
        let mut renew = tokio::time::interval(lease::renewal_interval(self.lease));
        let started = self.clock.now();
        while self.clock.now().since(started) < self.lease * 2 {
            tokio::select! {
                result = &mut pending => return result.is_ok(),
                _ = renew.tick() => {
                    let t0 = self.clock.now();
                    self.consensus.hold_votes_until(lease::vote_hold(t0, self.lease));
                    if let Ok(Ok(_)) = timeout(self.lease, self.consensus.linearizable()).await {
                        let ends_at = lease::ends_at(t0, self.lease);
                        self.tenure.send_modify(|tenure| {
                            if let Some(tenure) = tenure {
                                tenure.ends_at = ends_at;
                            }
                        });
                    }
                }
            }
        }
        tracing::error!(%term, "stepping down as leader because a small commit took over two lease periods; check this host's disk \
             and network");
        drop(self.step_down(term).await);
        let _barred = self.standing.bar();
        self.consensus.set_heartbeats(false);
        if planted::is(Bug::StandsOnceCommitted) {
            let _ = pending.await;
        }
        // Wait for the local write, not the commit: if no other node has the entry, only this node can be elected.
        self.consensus.written().await;
        self.consensus.set_heartbeats(true);
        false
    }

    /// On a leading witness, waits until a data node has the whole log and then transfers leadership to it.
    async fn let_a_node_lead(&self) {
        let mut status = self.consensus.watch_status();
        loop {
            let (leads, next) = {
                let status = status.borrow_and_update();
                let state = self.consensus.state();
                let electable = |member: &MemberId| {
                    status.voters.contains(member) && state.members.get(member).is_some_and(|member| !member.witness)
                };
                let mut whole = status.followers.iter().filter(|(_, progress)| progress.lag == 0);
                let next = whole.find(|(member, _)| electable(member)).map(|(member, _)| *member);
                (status.is_leader, next.zip(status.last_log))
            };
            if !leads {
                return;
            }
            if let Some((next, upto)) = next {
                tracing::info!(%next, "a witness cannot be the leader; handing over to an up-to-date host");
                let _barred = self.standing.bar();
                let yielded = async { self.consensus.begin_to_yield(next).await?.finish(upto).await };
                if let Err(error) = yielded.await {
                    tracing::info!(%next, %error, "failed to hand over the leader role");
                }
                // Give the data node time to win before this node may run again.
                drop(timeout(self.lease, status.wait_for(|status| !status.is_leader)).await);
                sleep(self.lease / 2).await;
                continue;
            }
            if status.changed().await.is_err() {
                return;
            }
        }
    }
}
