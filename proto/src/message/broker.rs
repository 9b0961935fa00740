//! Messages of `landfall-broker/1`, with which a primary places and locates replicas through a cluster's client access
//! point (CAP). Any agent accepts them, and forwards them to the cluster's owner (leader) if needed.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Fqdn, MemberId, NodeName, Position, RequestId, VmId};
use crate::level::Since;
use crate::model::{FailoverId, Frequency, VmSpec};
use crate::refusal::Refusal;

/// A request to the broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrokerRequest {
    /// Asks whether the caller may replicate to this cluster.
    Probe,
    /// Chooses a node for a VM's replica.
    Place(Box<Place>),
    /// Asks for the location of a VM's replica.
    Locate {
        /// The VM.
        vm: VmId,
        /// The answering node must have applied this position; one that is behind waits or forwards.
        at_least: Position,
    },
    /// Ends a VM's replication relationship.
    Remove {
        /// The ID that makes retries idempotent.
        request: RequestId,
        /// The VM.
        vm: VmId,
    },
    /// The primary's disks or adapters changed.
    Respecify {
        /// The ID that makes retries idempotent.
        request: RequestId,
        /// The VM's current specification.
        vm: Box<VmSpec>,
    },
    /// Like [`BrokerRequest::Place`], for a VM that came from another cluster. The caller becomes the primary of the
    /// existing replica and its recovery points.
    TakeOver(Box<Place>),
}

/// A request for a new replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The ID that makes retries idempotent.
    pub request: RequestId,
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
    /// The allocated size of the VM's images in bytes. Unallocated ranges of a thin disk need no space.
    pub allocated: Since<2, Option<u64>>,
}

/// The broker's answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrokerAnswer {
    /// The response to [`BrokerRequest::Probe`].
    Ready {
        /// The cluster's CAP.
        cap: Fqdn,
        /// The addresses of the CAP and of every agent, for the client to remember.
        agents: Vec<SocketAddr>,
        /// Whether this cluster accepts replication from the caller at all, and if not, why.
        authorized: Result<(), Refusal>,
    },
    /// The response to `Place` and `TakeOver`.
    Placed {
        /// The replica's location.
        at: Location,
        /// The other nodes, and why each was not chosen.
        passed_over: Vec<PassedOver>,
    },
    /// The response to `Locate`.
    Located(Location),
    /// The response to `Remove` and `Respecify`.
    Done {
        /// The position of the change in the responding cluster's log.
        position: Position,
    },
    /// A referral to the cluster's owner (leader).
    Owner {
        /// The owner's control address.
        control: SocketAddr,
    },
    /// The request was rejected or failed. Nothing was changed.
    Refused(Refusal),
}

/// The node that receives a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The node's name.
    pub node: NodeName,
    /// The node's member ID.
    pub member: MemberId,
    /// The node's data address.
    pub data: SocketAddr,
    /// The epoch of the assignment. A primary follows the highest epoch that it has seen.
    pub epoch: Epoch,
    /// The last log position that the answering node has applied. The client passes it as `at_least` in its next
    /// `Locate`.
    pub position: Position,
}

/// A node that was not chosen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassedOver {
    /// The node.
    pub node: NodeName,
    /// The reason, or `not drawn` if the node was eligible but lost the random choice.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub reason: String,
}
