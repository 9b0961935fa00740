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
use super::bar::Bar;
use crate::codes;
use crate::decide::cluster::lease;
use crate::node::no_quorum::no_quorum;

/// How long the leader tries to start a handover. Allows for the rest of its first lease, and for a lagging node to
/// catch up or a voter change to finish.
const BEGIN_DEADLINE: Duration = Duration::from_secs(6);

/// The pause between attempts to start a handover.
const TRY_INTERVAL: Duration = Duration::from_millis(50);

/// The new leader, its term, and the time at which this node stopped leading.
type Followed = (MemberId, Term, Time);

/// A request to hand leadership to the member `to`.
pub(crate) struct Order {
    pub(crate) to: MemberId,
    pub(crate) at: Time,
    pub(crate) answer: oneshot::Sender<Result<Followed, Refusal>>,
}

impl Order {
    fn end(self, result: Result<Followed, Refusal>) {
        // The requester may have stopped waiting.
        drop(self.answer.send(result));
    }
}

/// Holds at most one pending handover request.
#[derive(Default)]
pub(crate) struct Orders {
    waiting: Mutex<Option<Order>>,
    given: Notify,
}

impl Orders {
    pub(crate) fn place(&self, order: Order) -> Result<(), Refusal> {
        let mut waiting = self.waiting.lock();
        if waiting.is_some() {
            return Err(Refusal::new(
                Class::Failed,
                codes::BUSY,
                "a change of the site's leader is already in progress",
            )
            .remedy("check `landfall broker status` in a few seconds"));
        }
        *waiting = Some(order);
        self.given.notify_one();
        Ok(())
    }

    pub(crate) fn take(&self) -> Option<Order> {
        self.waiting.lock().take()
    }
}

impl Owner {
    /// Waits up to `wait` for a handover request and prepares it. Returns `None` if no handover can start yet.
    pub(crate) async fn due_order(&self, wait: Duration, may_yield: bool) -> Option<(Order, Yielding<'_>)> {
        let until = self.clock.now().after(wait);
        loop {
            let left = until.since(self.clock.now());
            let Some(order) = self.orders.take() else {
                if left.is_zero() || timeout(left, self.orders.given.notified()).await.is_err() {
                    return None;
                }
                continue;
            };
            let why_not = match may_yield {
                true => match self.consensus.begin_to_yield(order.to).await {
                    Ok(yielding) => return Some((order, yielding)),
                    Err(error) => error.refusal(),
                },
                false => Refusal::new(
                    Class::Failed,
                    codes::TOO_YOUNG,
                    "this host became the site's leader only a moment ago",
                ),
            };
            if self.clock.now().since(order.at) >= BEGIN_DEADLINE {
                order.end(Err(why_not.remedy("nothing was changed; try again, or choose another host")));
                continue;
            }
            *self.orders.waiting.lock() = Some(order);
            if left.is_zero() {
                return None;
            }
            sleep(TRY_INTERVAL.min(left)).await;
        }
    }

    /// Transfers leadership after this node has stepped down. Aborts if releasing the leader's resources failed.
    pub(crate) async fn yield_to(
        &self,
        term: Term,
        (order, yielding): (Order, Yielding<'_>),
        stopped: Time,
        given_back: Result<(), Refusal>,
    ) {
        if let Err(refusal) = given_back {
            return order.end(Err(
                refusal.remedy("the site's leader has not changed; check `journalctl -u landfall` on the leader")
            ));
        }
        // An action that checked the lease a moment ago may still be in flight.
        sleep(lease::MARGIN).await;
        let command = Command::Yield(self.me);
        let proposal = Proposal { request: None, at: self.clock.wall(), term: Some(term), command };
        let upto = match timeout(self.lease, self.consensus.propose(proposal)).await {
            Ok(Ok(applied)) if applied.answer.is_ok() => applied.position.index(),
            Ok(Ok(applied)) => return order.end(applied.answer.map(|_| (self.me, term, stopped))),
            Ok(Err(error)) => return order.end(Err(error.refusal())),
            Err(_) => return order.end(Err(no_quorum())),
        };
        let bar = self.standing.bar();
        match yielding.finish(upto).await {
            Ok(()) => {}
            // This node is still the consensus leader and will claim the lease again.
            Err(error @ ProposeError::Busy(_)) => return order.end(Err(error.refusal())),
            Err(error) => {
                tracing::warn!(%term, to = %order.to, %error, "the handover failed; the other hosts will elect a new leader")
            }
        }
        tracing::info!(%term, to = %order.to, "stepped down as leader");
        tokio::spawn(self.clone().follow(term, order, stopped, bar));
    }

    /// Waits for a claim newer than `term` and completes the request. This node stays out of elections for up to one
    /// lease period, so that its successor can win.
    async fn follow(self, term: Term, order: Order, stopped: Time, bar: Bar) {
        let mut states = self.consensus.watch_state();
        let mut next = async || {
            let next = states.wait_for(|state| state.claim.is_some_and(|claim| claim.term > term));
            next.await.ok().and_then(|state| state.claim)
        };
        let mut claim = timeout(self.lease, next()).await.ok().flatten();
        drop(bar);
        if claim.is_none() {
            // R9: once failures stop, there is a leader within four lease periods plus 2 s.
            claim = timeout(self.lease * 3 + Duration::from_secs(2), next()).await.ok().flatten();
        }
        order.end(claim.map(|claim| (claim.member, claim.term, stopped)).ok_or_else(no_quorum));
    }
}

/// Fails the pending handover request, if any, after this node has lost leadership.
pub(crate) fn lost(orders: &Arc<Orders>) {
    if let Some(order) = orders.take() {
        order.end(Err(no_quorum()));
    }
}
