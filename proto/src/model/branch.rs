//! State after a failover: reversed replication, and split brain, in which two diverged *branches* of a VM exist.

use serde::{Deserialize, Serialize};

use crate::id::{Fqdn, UnixMillis};
use crate::model::{PointName, PromotionId};

/// A reversal: a VM that used to run in this cluster is now replicated to it. The node with the VM's old disks becomes
/// the replica host, and imports those disks before receiving changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Return {
    /// The promotion (failover) that the new primary runs under.
    pub id: PromotionId,
    /// The recovery point that the promotion started from.
    pub point: PointName,
    /// Whether the local disks must be saved as a branch, because the VM was not handed over.
    pub branch: bool,
}

/// One side of a replication relationship, from this cluster's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Side {
    /// This cluster.
    Here,
    /// The other cluster.
    There,
}

/// A split brain, seen from the primary: the replica cluster runs a branch of the VM without a handover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rival {
    /// The promotion (failover) that created the branch.
    pub id: PromotionId,
    /// The promotion that the VM runs under in this cluster, or `None` if it had never failed over before.
    pub parent: Option<PromotionId>,
    /// The cluster that runs the branch.
    pub from: Fqdn,
    /// The recovery point that the branch started from.
    pub point: PointName,
    /// When this cluster learned of the branch.
    pub since: UnixMillis,
    /// Which branch is to be kept, once an operator has decided.
    pub keep: Option<Side>,
    /// Whether this cluster has permanently stopped the VM and given up the right to run it.
    pub yielded: bool,
}

impl Rival {
    /// Returns the undecided branch `id` at the cluster `from`. The commit that records it sets `since`.
    pub fn new(from: &Fqdn, id: PromotionId, parent: Option<PromotionId>, point: PointName) -> Self {
        Self { id, parent, from: from.clone(), point, since: UnixMillis(0), keep: None, yielded: false }
    }
}
