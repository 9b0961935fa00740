//! Planned leadership handover: queues the request and carries it out on the current leader.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{MemberId, Term};
use landfall_proto::model::{Command, Proposal};
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_store::consensus::{ProposeError, Yielding};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::Owner;
use super::candidacy::ElectionGuard;
use crate::codes;
use crate::decide::cluster::lease;
use crate::node::quorum::no_quorum::no_quorum_error;

/// How long the leader tries to start a handover. Allows for its first lease period to end, and for a lagging node to
/// catch up or a voter change to finish.
const HANDOVER_START_TIMEOUT: Duration = Duration::from_secs(6);

/// The pause between attempts to start a handover.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The new leader, its term, and the time at which this node stopped leading.
type HandoverOutcome = (MemberId, Term, Time);

/// A request to hand leadership to the member `to`.
pub(crate) struct HandoverRequest {
    pub(crate) to: MemberId,
    pub(crate) requested_at: Time,
    pub(crate) reply: oneshot::Sender<Result<HandoverOutcome, Refusal>>,
}

impl HandoverRequest {
    fn complete(self, result: Result<HandoverOutcome, Refusal>) {
        // The requester may have stopped waiting.
        drop(self.reply.send(result));
    }
}

/// Holds at most one pending handover request.
#[derive(Default)]
pub(crate) struct HandoverSlot {
    pending: Mutex<Option<HandoverRequest>>,
    submitted: Notify,
}

impl HandoverSlot {
    pub(crate) fn submit(&self, request: HandoverRequest) -> Result<(), Refusal> {
        let mut pending = self.pending.lock();
        if pending.is_some() {
            return Err(Refusal::new(
                Class::Failed,
                codes::BUSY,
                "a change of the site's leader is already in progress",
            )
            .remedy("check `landfall broker status` in a few seconds"));
        }
        *pending = Some(request);
        self.submitted.notify_one();
        Ok(())
    }

    pub(crate) fn take(&self) -> Option<HandoverRequest> {
        self.pending.lock().take()
    }
}

impl Owner {
    /// Waits up to `wait` for a handover request and prepares it. Returns `None` if no handover can start yet.
    /// `may_yield` is false during this leader's first lease period, in which requests are put off.
    pub(crate) async fn next_handover(
        &self,
        wait: Duration,
        may_yield: bool,
    ) -> Option<(HandoverRequest, Yielding<'_>)> {
        let until = self.clock.now().after(wait);
        loop {
            let remaining = until.since(self.clock.now());
            let Some(request) = self.handover.take() else {
                if remaining.is_zero() || timeout(remaining, self.handover.submitted.notified()).await.is_err() {
                    return None;
                }
                continue;
            };
            let refusal = match may_yield {
                true => match self.consensus.begin_to_yield(request.to).await {
                    Ok(yielding) => return Some((request, yielding)),
                    Err(error) => error.refusal(),
                },
                false => Refusal::new(
                    Class::Failed,
                    codes::TOO_YOUNG,
                    "this host became the site's leader only a moment ago",
                )
                .remedy("try again in a few seconds"),
            };
            if self.clock.now().since(request.requested_at) >= HANDOVER_START_TIMEOUT {
                request.complete(Err(refusal.remedy("nothing was changed; try again, or choose another host")));
                continue;
            }
            *self.handover.pending.lock() = Some(request);
            if remaining.is_zero() {
                return None;
            }
            sleep(RETRY_INTERVAL.min(remaining)).await;
        }
    }

    /// Transfers leadership after this node has stepped down. Aborts if releasing the leader's resources failed.
    pub(crate) async fn transfer_leadership(
        &self,
        term: Term,
        (request, yielding): (HandoverRequest, Yielding<'_>),
        stopped_at: Time,
        released: Result<(), Refusal>,
    ) {
        if let Err(refusal) = released {
            return request.complete(Err(
                refusal.remedy("the site's leader has not changed; check `journalctl -u landfall` on the leader")
            ));
        }
        // An action that checked the lease a moment ago may still be in flight.
        sleep(lease::MARGIN).await;
        let command = Command::Yield(self.me);
        let proposal = Proposal { request: None, at: self.clock.wall(), term: Some(term), command };
        let last_index = match timeout(self.lease, self.consensus.propose(proposal)).await {
            Ok(Ok(applied)) if applied.answer.is_ok() => applied.position.index(),
            Ok(Ok(applied)) => return request.complete(applied.answer.map(|_| (self.me, term, stopped_at))),
            Ok(Err(error)) => return request.complete(Err(error.refusal())),
            Err(_) => return request.complete(Err(no_quorum_error())),
        };
        let election_guard = self.elections.block();
        match yielding.finish(last_index).await {
            Ok(()) => {}
            // This node is still the consensus leader and will claim the lease again.
            Err(error @ ProposeError::Busy(_)) => return request.complete(Err(error.refusal())),
            Err(error) => {
                tracing::warn!(%term, to = %request.to, %error, "the handover failed; the other hosts will elect a new leader")
            }
        }
        tracing::info!(%term, to = %request.to, "stepped down as leader");
        tokio::spawn(self.clone().await_successor(term, request, stopped_at, election_guard));
    }

    /// Waits for a claim newer than `term` and completes the request. This node stays out of elections for up to one
    /// lease period, so that its successor can win.
    async fn await_successor(
        self,
        term: Term,
        request: HandoverRequest,
        stopped_at: Time,
        election_guard: ElectionGuard,
    ) {
        let mut states = self.consensus.watch_state();
        let mut next_leadership = async || {
            let next_leadership =
                states.wait_for(|state| state.cluster.leadership.is_some_and(|leader| leader.term > term));
            next_leadership.await.ok().and_then(|state| state.cluster.leadership)
        };
        let mut leader = timeout(self.lease, next_leadership()).await.ok().flatten();
        drop(election_guard);
        if leader.is_none() {
            // Invariant R9: once failures stop, there is a leader within four lease periods plus 2 s.
            leader = timeout(self.lease * 3 + Duration::from_secs(2), next_leadership()).await.ok().flatten();
        }
        request.complete(leader.map(|leader| (leader.member, leader.term, stopped_at)).ok_or_else(no_quorum_error));
    }
}

/// Fails the pending handover request, if any, after this node has lost leadership.
pub(crate) fn fail_pending(slot: &Arc<HandoverSlot>) {
    if let Some(request) = slot.take() {
        request.complete(Err(no_quorum_error()));
    }
}
