//! The broker client's requests to place a replica on a node of the remote cluster.

use std::time::Duration;

use super::BrokerClient;
use crate::id::Epoch;
use crate::level::Since;
use crate::message::broker::{BrokerAnswer, BrokerRequest, Location, PassedOver, Place};
use crate::model::{FailoverId, Frequency, VmSpec};
use crate::refusal::Refusal;

/// A request for a replica: [`Place`] without its request id, which the client adds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaRequest {
    /// The VM.
    pub vm: VmSpec,
    /// The change set interval.
    pub frequency: Frequency,
    /// The number of older recovery points to retain, 0-24.
    pub recovery_points: u8,
    /// The epoch of an earlier placement to replace, because its node is unreachable and has acknowledged nothing.
    pub instead_of: Option<Epoch>,
    /// The failover that the primary runs under, or `None` if the VM has never failed over.
    pub lineage: Option<FailoverId>,
}

impl BrokerClient {
    /// Asks the cluster to choose a node for a replica. Returns the existing location if it is already placed.
    pub async fn place(
        &self,
        replica: ReplicaRequest,
        deadline: Duration,
    ) -> Result<(Location, Vec<PassedOver>), Refusal> {
        self.request_placement(replica, None, BrokerRequest::Place, deadline).await
    }

    /// Like [`BrokerClient::place`], for thin disks with `allocated` bytes in use. A level 1 cluster does not support
    /// this request.
    pub async fn place_thin(
        &self,
        replica: ReplicaRequest,
        allocated: u64,
        deadline: Duration,
    ) -> Result<(Location, Vec<PassedOver>), Refusal> {
        self.request_placement(replica, Some(allocated), BrokerRequest::Place, deadline).await
    }

    /// Like [`BrokerClient::place`], but takes over another cluster's replica along with its recovery points.
    pub async fn take_over(
        &self,
        replica: ReplicaRequest,
        deadline: Duration,
    ) -> Result<(Location, Vec<PassedOver>), Refusal> {
        self.request_placement(replica, None, BrokerRequest::TakeOver, deadline).await
    }

    async fn request_placement(
        &self,
        replica: ReplicaRequest,
        allocated: Option<u64>,
        wrap_request: impl Fn(Box<Place>) -> BrokerRequest,
        deadline: Duration,
    ) -> Result<(Location, Vec<PassedOver>), Refusal> {
        let ReplicaRequest { vm, frequency, recovery_points, instead_of, lineage } = replica;
        let (id, allocated) = (vm.id, Since(allocated));
        let build_request = |request| {
            let vm = vm.clone();
            let place = Place { request, vm, frequency, recovery_points, instead_of, lineage, allocated };
            wrap_request(Box::new(place))
        };
        self.send_mutation(build_request, deadline, |answer| match answer {
            BrokerAnswer::Placed { at, passed_over } => {
                self.state.lock().record_location(id, &at);
                Ok((at, passed_over))
            }
            other => Err(Box::new(other)),
        })
        .await
    }
}
