//! Acquires, renews and releases the leader lease. A tenure is one node's uninterrupted period as owner (leader).
//!
//! The consensus leader commits a claim whose log position is the term, and then holds the lease defined in
//! [`crate::decide::cluster::lease`]. Consensus leadership alone grants no authority: code that acts as the leader must
//! call [`Owner::active_term`], which checks the clock. A witness that wins an election only lets a data node catch up and
//! then hands over to it.
//!
//! Every tenure ends in `Owner::step_down`, which releases the leader's resources ([`LeaderResource`]) before any handover.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use landfall_proto::id::{MemberId, Term, UnixMillis};
use landfall_proto::level::Since;
use landfall_proto::model::{Command, Outcome, Proposal};
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::{Clock, Time};
use landfall_proto::{Class, Refusal};
use landfall_store::consensus::{Consensus, ProposeError, Yielding};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::candidacy::ElectionBlocker;
use super::handover::{self, HandoverRequest, HandoverSlot};
use crate::codes;
use crate::decide::cluster::lease;
use crate::latest::{Latest, LatestAndUpdate};
use crate::node::retention_clock::RetentionClock;

/// How often the leader tests its disk with a small commit, since lease renewal tests only the network. The commit
/// also records each member's log position for [`crate::decide::cluster::rollback`], and the retention time.
const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// The same for a site's only member. No other member could take over or use the positions, and each commit wears
/// the disk.
const SOLE_MEMBER_PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// The timeout for releasing one resource. Removing an IP address takes a single message to the kernel.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause before a failed quorum check is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How many lease periods a sole voter waits for its claim to be committed.
const SOLE_VOTER_LEAD_LEASES: u32 = 30;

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
pub trait LeaderResource: Send + Sync {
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
    pub(crate) retention_clock: RetentionClock,
    pub(crate) elections: ElectionBlocker,
    tenure: watch::Sender<Option<Tenure>>,
    resources: Arc<Mutex<Vec<Arc<dyn LeaderResource>>>>,
    pub(crate) handover: Arc<HandoverSlot>,
}

/// How a tenure ended.
enum TenureEnd<'a> {
    /// Leadership was lost: another node leads, no quorum responds, or the disk hangs.
    Lost,
    /// Leadership is being handed to another node.
    HandOver(HandoverRequest, Yielding<'a>),
}

impl Owner {
    /// Creates an `Owner` without a lease. [`Owner::run`] acquires the lease.
    pub fn new(me: MemberId, witness: bool, lease: Duration, consensus: Consensus, clock: Arc<dyn Clock>) -> Self {
        let elections = ElectionBlocker::new(&consensus);
        let (tenure, resources, handover) = (watch::Sender::new(None), Arc::default(), Arc::default());
        let retention_clock = RetentionClock::new(consensus.clone(), Arc::clone(&clock));
        Self { me, witness, lease, consensus, clock, retention_clock, elections, tenure, resources, handover }
    }

    /// Returns the current term if this node holds an unexpired lease.
    pub fn active_term(&self) -> Option<Term> {
        let now = self.clock.now();
        self.tenure
            .latest()
            .filter(|tenure| now < tenure.ends_at || planted::is(Bug::LeaseNotChecked))
            .map(|tenure| tenure.term)
    }

    /// Returns the lease period: how long a quorum's confirmation remains valid.
    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// Subscribes to tenure changes. A tenure may have expired, so call [`Owner::active_term`] before acting on it.
    pub fn watch(&self) -> watch::Receiver<Option<Tenure>> {
        self.tenure.subscribe()
    }

    /// Registers a resource to release whenever this node steps down. Resources are released in registration order.
    pub fn register_resource(&self, resource: Arc<dyn LeaderResource>) {
        self.resources.lock().push(resource);
    }

    /// Claims and renews the lease whenever this node is the consensus leader. Runs until the task is dropped.
    pub async fn run(self) {
        let mut status = self.consensus.watch_status();
        let mut last_quorum = None;
        loop {
            if !status.latest_and_update().is_leader {
                last_quorum = None;
                if let Ok(Err(_)) = timeout(self.lease / 2, status.changed()).await {
                    return;
                }
                continue;
            }
            if self.witness {
                self.hand_over_to_data_node().await;
                continue;
            }
            // This node has just been elected, or has just lost its lease.
            let since = *last_quorum.get_or_insert_with(|| self.clock.now());
            let Some(tenure) = self.commit_leadership(since).await else {
                self.resign_if_no_quorum(&mut last_quorum).await;
                continue;
            };
            let tenure_end = self.hold_lease(tenure, &mut last_quorum).await;
            let stopped_at = self.clock.now();
            let released = self.step_down(tenure.term).await;
            match tenure_end {
                TenureEnd::HandOver(request, yielding) => {
                    self.transfer_leadership(tenure.term, (request, yielding), stopped_at, released).await;
                }
                TenureEnd::Lost => handover::fail_pending(&self.handover),
            }
        }
    }

    /// Ends the tenure and releases the leader's resources. Fails if a resource may still be held.
    async fn step_down(&self, term: Term) -> Result<(), Refusal> {
        self.tenure.send_replace(None);
        let mut resources = self.resources.lock().clone();
        resources.retain(|_| !planted::is(Bug::NothingGivenBack));
        let mut result = Ok(());
        for resource in resources {
            let released = timeout(RELEASE_TIMEOUT, resource.give_back(term)).await.unwrap_or_else(|_| {
                let message = format!("the leader did not release its resources within {RELEASE_TIMEOUT:?}");
                Err(Refusal::new(Class::Failed, codes::NOT_GIVEN_BACK, message))
            });
            if let Err(refusal) = released {
                tracing::error!(%term, %refusal, "the leader could not release one of its resources");
                result = Err(refusal);
            }
        }
        result
    }

    /// Commits a leadership claim. Returns `None` if this node no longer leads or the commit failed. `last_quorum` is
    /// when a majority last responded.
    async fn commit_leadership(&self, last_quorum: Time) -> Option<Tenure> {
        let vote_term = self.consensus.status().vote_term;
        if let Some(from) = self.consensus.counts_from(vote_term) {
            sleep(from.since(self.clock.now())).await;
        }
        let t0 = self.clock.now();
        self.consensus.hold_votes_until(lease::vote_withheld_until(t0, self.lease));
        let at = self.clock.wall();
        let proposal = Proposal { request: None, at, term: None, command: Command::Lead(self.me) };
        let claim_timeout = (self.lease * 2).saturating_sub(t0.since(last_quorum)).max(self.lease / 2);
        // A sole voter has no successor to yield to. If it timed out on a slow disk, new claims would only queue up.
        let claim_timeout =
            if self.consensus.status().voters.len() == 1 { self.lease * SOLE_VOTER_LEAD_LEASES } else { claim_timeout };
        match timeout(claim_timeout, self.consensus.propose(proposal)).await {
            Ok(Ok(applied)) => match applied.answer {
                Ok(Outcome::Leads { term, vacant }) => {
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
    async fn resign_if_no_quorum(&self, last_quorum: &mut Option<Time>) {
        let now = self.clock.now();
        let quorum_overdue = last_quorum.is_some_and(|at| now.since(at) >= self.lease * 2);
        if !quorum_overdue || !self.consensus.status().is_leader {
            return;
        }
        match timeout(self.lease, self.consensus.linearizable()).await {
            Ok(Ok(_)) => *last_quorum = Some(now),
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
    async fn hold_lease(&self, mut tenure: Tenure, last_quorum: &mut Option<Time>) -> TenureEnd<'_> {
        let started_at = self.clock.now();
        let (term, mut last_probe) = (tenure.term, started_at);
        loop {
            let t0 = self.clock.now();
            self.consensus.hold_votes_until(lease::vote_withheld_until(t0, self.lease));
            match timeout(self.lease, self.consensus.linearizable()).await {
                Ok(Ok(_)) => {}
                // A confirmation that was lost under load is retried while the lease lasts.
                Ok(Err(ProposeError::NoQuorum)) if self.clock.now() < tenure.ends_at => {
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                Ok(Err(error)) => {
                    tracing::info!(%term, %error, "the leader lease cannot be renewed");
                    return TenureEnd::Lost;
                }
                Err(_) => {
                    tracing::warn!(%term, "no quorum for a whole lease period; this host is no longer acting as leader");
                    return TenureEnd::Lost;
                }
            }
            *last_quorum = Some(t0);
            if self.consensus.state().cluster.leadership.map(|leader| leader.term) != Some(term) {
                tracing::info!(%term, "a newer leader term has started");
                return TenureEnd::Lost;
            }
            tenure.ends_at = lease::ends_at(t0, self.lease);
            self.tenure.send_replace(Some(tenure));
            if self.clock.now().since(last_probe) >= self.disk_probe_interval() {
                last_probe = self.clock.now();
                if !planted::is(Bug::HungDiskOwns) && !self.probe_disk(term).await {
                    return TenureEnd::Lost;
                }
            }
            let next_renewal = t0.after(lease::renewal_interval(self.lease));
            // Do not hand over during the first lease period: a failed predecessor's lease may not have expired yet.
            let may_yield = self.clock.now().since(started_at) >= self.lease;
            if let Some((request, yielding)) = self.next_handover(next_renewal.since(self.clock.now()), may_yield).await
            {
                return TenureEnd::HandOver(request, yielding);
            }
        }
    }

    fn disk_probe_interval(&self) -> Duration {
        let status = self.consensus.status();
        let is_alone = status.voters.iter().chain(&status.learners).all(|member| *member == self.me);
        if is_alone { SOLE_MEMBER_PROBE_INTERVAL } else { DISK_PROBE_INTERVAL }
    }

    /// Returns true if a small commit is applied within two lease periods.
    ///
    /// On timeout, steps down and suspends heartbeats until the local write completes, so that a node with a working
    /// disk is elected.
    async fn probe_disk(&self, term: Term) -> bool {
        let command = Command::Mark(self.consensus.status().marks(self.me), Since(self.retention_clock.propose()));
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
                    self.consensus.hold_votes_until(lease::vote_withheld_until(t0, self.lease));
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
        let _election_guard = self.elections.block();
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
    async fn hand_over_to_data_node(&self) {
        let mut status = self.consensus.watch_status();
        loop {
            let (is_leader, next) = {
                let status = status.latest_and_update();
                let state = self.consensus.state();
                let electable = |member: &MemberId| {
                    status.voters.contains(member)
                        && state.cluster.members.get(member).is_some_and(|member| !member.witness)
                };
                let mut caught_up = status.followers.iter().filter(|(_, progress)| progress.lag == 0);
                let next = caught_up.find(|(member, _)| electable(member)).map(|(member, _)| *member);
                (status.is_leader, next.zip(status.last_log))
            };
            if !is_leader {
                return;
            }
            if let Some((next, upto)) = next {
                tracing::info!(%next, "a witness cannot be the leader; handing over to an up-to-date host");
                let _election_guard = self.elections.block();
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
