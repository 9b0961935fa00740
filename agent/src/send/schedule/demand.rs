//! Creates recovery points on request.
//!
//! The disks are captured after the request arrives. The next cycle is delayed so that the requester can label the
//! point.

use std::time::Duration;

use landfall_proto::message::control::{Point, PointState};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Sender;
use crate::send::spool::record::PointContent;

/// The capacity of a sender's request queue. Further requesters wait until there is space.
pub(crate) const WAITING: usize = 4;
/// The longest time that a requester can delay the next cycle.
const HOLD: Duration = Duration::from_secs(30);

/// A request for an immediate recovery point.
pub struct Demand {
    /// Whether to freeze the guest's file systems for an application-consistent point.
    pub(crate) application: bool,
    pub(crate) answer: oneshot::Sender<Taken>,
}

/// A requested recovery point. The next cycle waits until this value is dropped, or at most `HOLD_TIMEOUT`.
pub(crate) struct Taken {
    pub(crate) point: Point,
    pub(crate) content: PointContent,
    _hold: oneshot::Sender<()>,
}

impl Sender {
    /// Runs a cycle for `request`, and replies with the new recovery point.
    pub(super) async fn meet(&mut self, demand: Demand) {
        // An already spooled change set predates the request, so deliver it first.
        if self.spool.flight.is_some() {
            Box::pin(self.one_cycle()).await;
        }
        self.source.is_freeze_asked = demand.application && !demand.answer.is_closed();
        Box::pin(self.one_cycle()).await;
        self.source.is_freeze_asked = false;
        let point = self
            .spool
            .record
            .points
            .last()
            .filter(|point| point.state == PointState::Listed && !self.transport.is_holder_unconfirmed);
        if let Some((point, content)) = point.cloned().zip(self.spool.record.acknowledged.clone()) {
            let (hold, released) = oneshot::channel();
            drop(demand.answer.send(Taken { point, content, _hold: hold }));
            _ = timeout(HOLD, released).await;
        }
    }
}
