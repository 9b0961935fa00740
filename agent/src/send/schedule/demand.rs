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
pub(crate) const REQUEST_QUEUE_CAPACITY: usize = 4;
/// The longest time that a requester can delay the next cycle.
const HOLD_TIMEOUT: Duration = Duration::from_secs(30);

/// A request for an immediate recovery point.
pub struct PointRequest {
    /// Whether to freeze the guest's file systems for an application-consistent point.
    pub(crate) freeze_guest: bool,
    pub(crate) reply: oneshot::Sender<RequestedPoint>,
}

/// A requested recovery point. The next cycle waits until this value is dropped, or at most `HOLD_TIMEOUT`.
pub(crate) struct RequestedPoint {
    pub(crate) point: Point,
    pub(crate) content: PointContent,
    _hold: oneshot::Sender<()>,
}

impl Sender {
    /// Runs a cycle for `request`, and replies with the new recovery point.
    pub(super) async fn serve_point_request(&mut self, request: PointRequest) {
        // An already spooled change set predates the request, so deliver it first.
        if self.spool.in_flight.is_some() {
            Box::pin(self.run_cycle()).await;
        }
        self.source.is_freeze_requested = request.freeze_guest && !request.reply.is_closed();
        Box::pin(self.run_cycle()).await;
        self.source.is_freeze_requested = false;
        let point = self
            .spool
            .record
            .points
            .last()
            .filter(|point| point.state == PointState::Listed && !self.transport.is_host_unconfirmed);
        if let Some((point, content)) = point.cloned().zip(self.spool.record.acknowledged.clone()) {
            let (hold, released) = oneshot::channel();
            drop(request.reply.send(RequestedPoint { point, content, _hold: hold }));
            _ = timeout(HOLD_TIMEOUT, released).await;
        }
    }
}
