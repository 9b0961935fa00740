//! A point that somebody waits for: its instant is taken after the request, and the next one waits until it is labelled.

use std::time::Duration;

use landfall_proto::message::control::{Point, PointState};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Sender;
use crate::send::spool::record::PointContent;

/// How many requests wait for a sender; others wait for a place.
pub(crate) const WAITING: usize = 4;
/// How long the next cycle waits for whoever has got a point.
const HOLD: Duration = Duration::from_secs(30);

/// A request for a point.
pub struct Demand {
    /// Whether the guest is to be frozen for it.
    pub(crate) application: bool,
    pub(crate) answer: oneshot::Sender<Taken>,
}

/// The newest point of a VM. It stays so until this is dropped.
pub(crate) struct Taken {
    pub(crate) point: Point,
    pub(crate) content: PointContent,
    _hold: oneshot::Sender<()>,
}

impl Sender {
    /// Does a cycle for `demand`.
    pub(super) async fn meet(&mut self, demand: Demand) {
        // One that was left in flight has an earlier instant.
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
