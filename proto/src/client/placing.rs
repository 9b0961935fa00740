//! Asking for a replica.

use std::time::Duration;

use super::BrokerClient;
use crate::id::Epoch;
use crate::level::{Form, Since};
use crate::message::broker::{BrokerAnswer, BrokerRequest, Location, PassedOver, Place};
use crate::model::{Frequency, PromotionId, VmSpec};
use crate::refusal::Refusal;

/// Renamed to [`ReplicaRequest`].
#[deprecated(note = "renamed to ReplicaRequest")]
pub type Wish = ReplicaRequest;

/// A request for a replica: [`Place`] without its request id, which the client adds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaRequest {
    /// The VM.
    pub vm: VmSpec,
    /// The change set interval.
    pub frequency: Frequency,
    /// Older points to keep, 0-24.
    pub recovery_points: u8,
    /// The epoch at which the node placed earlier did not answer, where nothing was acknowledged yet.
    pub instead_of: Option<Epoch>,
    /// The promotion under which the primary runs; `None` for a VM as it was first enabled.
    pub lineage: Option<PromotionId>,
}

impl BrokerClient {
    /// Finds a node for a replica; where there is one already, that is the answer.
    pub async fn place(
        &self,
        replica: ReplicaRequest,
        deadline: Duration,
    ) -> Result<(Location, Vec<PassedOver>), Refusal> {
        self.placed(replica, None, BrokerRequest::Place, deadline).await
    }

    /// As [`BrokerClient::place`], for a VM whose images take `allocated` bytes of its disks. A cluster of the first level
    /// does not take the request.
    pub async fn place_thin(
        &self,
        replica: ReplicaRequest,
        allocated: u64,
        deadline: Duration,
    ) -> Result<(Location, Vec<PassedOver>), Refusal> {
        self.placed(replica, Some(allocated), BrokerRequest::Place, deadline).await
    }

    /// As [`BrokerClient::place`]; a replica that is another cluster's becomes this one's, with its recovery points.
    pub async fn take_over(
        &self,
        replica: ReplicaRequest,
        deadline: Duration,
    ) -> Result<(Location, Vec<PassedOver>), Refusal> {
        self.placed(replica, None, |place| BrokerRequest::TakeOver(Form, place), deadline).await
    }

    async fn placed(
        &self,
        replica: ReplicaRequest,
        allocated: Option<u64>,
        ask: impl Fn(Box<Place>) -> BrokerRequest,
        deadline: Duration,
    ) -> Result<(Location, Vec<PassedOver>), Refusal> {
        let ReplicaRequest { vm, frequency, recovery_points, instead_of, lineage } = replica;
        let (id, allocated) = (vm.id, Since(allocated));
        let make = |request| {
            let vm = vm.clone();
            let place = Place { request, vm, frequency, recovery_points, instead_of, lineage, allocated };
            ask(Box::new(place))
        };
        self.change(make, deadline, |answer| match answer {
            BrokerAnswer::Placed { at, passed_over } => {
                self.state.lock().record_location(id, &at);
                Ok((at, passed_over))
            }
            other => Err(Box::new(other)),
        })
        .await
    }
}
