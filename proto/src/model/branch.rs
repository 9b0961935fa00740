//! State after a failover: reversed replication, and split brain, in which two diverged *branches* of a VM exist. Also
//! determines which cluster has the right to run a VM after `cluster recover`, which may have lost recent commits.

use serde::{Deserialize, Serialize};

use crate::id::{Fqdn, Position, UnixMillis};
use crate::level::{Form, Since};
use crate::model::{FailoverId, PointName};

/// A reversal: a VM that used to run in this cluster is now replicated to it. The node with the VM's old disks becomes
/// the replica host, and imports those disks before receiving changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Return {
    /// The failover that the new primary runs under.
    pub id: FailoverId,
    /// The recovery point that the failover started from.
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
    /// The failover that created the branch.
    pub id: FailoverId,
    /// The failover that the VM runs under in this cluster, or `None` if it had never failed over before.
    pub parent: Option<FailoverId>,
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
    pub fn new(from: &Fqdn, id: FailoverId, parent: Option<FailoverId>, point: PointName) -> Self {
        Self { id, parent, from: from.clone(), point, since: UnixMillis(0), keep: None, yielded: false }
    }
}

/// What a site knows about the version of a VM that an unplanned failover left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The failover.
    pub id: FailoverId,
    /// At the site that the VM left: when the failover began by this site's clock, once the other site has reported it.
    pub failed_over_at: Option<UnixMillis>,
    /// Set if that version may be in production.
    pub second: Option<SecondVersion>,
}

/// The time of a failover, by the clock of the site that uses this value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverTime {
    /// The failover began at this time.
    At(UnixMillis),
    /// The failover began after the VM was last replicated, and before this time.
    Before(UnixMillis),
}

/// Why the disks that an unplanned failover left behind may be in production, and so are more than an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecondVersion {
    /// The VM kept running through the failover.
    RanThrough,
    /// Since the failover, the old copy was started other than by its host's boot, or has run for an hour.
    RanLong,
    /// An operator has chosen this version over the failover, whose site did not follow that choice.
    Chosen,
    /// It may be in production for one of the first two reasons, but has run for less time than the failed-over VM.
    RanShorter(Form<10>),
}

/// What one version of a VM has done since a failover, on one host or at a whole site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionActivity {
    /// Whether it was running when the failover began, and kept running.
    pub ran_through: bool,
    /// How long it has run since.
    pub ran_millis: u64,
    /// How much its guest has written that was not replicated, or `None` if that is unknown.
    pub written_bytes: Option<u64>,
    /// Whether it is running now.
    pub is_running: bool,
    /// Whether it may also have run unobserved.
    pub has_gaps: bool,
    /// Whether it was started since, other than by its host's boot.
    pub was_started: Since<10, bool>,
}

/// Records that this cluster does not know whether it may run a VM, because its last commits may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownRight {
    /// The time of the recovery, by the recovering node's clock.
    pub since: UnixMillis,
    /// Whether the VM's node was dropped in the recovery, so the VM may still be running on it.
    pub lost_instance: bool,
    /// The cluster that an operator gave the right to, pending the other cluster's response.
    pub decided: Option<Side>,
}

/// A cluster's report on the right to run a VM that it shares with the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Right {
    /// The responder is the primary and has not released the right.
    Kept {
        /// The responder's log position for this report. Any earlier release is void.
        at: Position,
    },
    /// The responder is the primary and has released the right.
    Released {
        /// The ID of the planned failover.
        id: FailoverId,
        /// The position of the planned failover in the primary's log (`Departure::order`).
        order: Position,
        /// The recovery point at which the right was released.
        point: PointName,
    },
    /// The responder has a replica and has not taken the right. It will reject releases from the caller's earlier
    /// incarnations.
    NotTaken,
    /// The responder has a replica and has taken the right.
    Taken {
        /// The ID of the planned failover, which both clusters share.
        id: FailoverId,
        /// The position of the planned failover in the primary's log (`Departure::order`).
        order: Position,
        /// The recovery point that the VM started from.
        point: PointName,
    },
    /// The responder runs a branch without having the right.
    Branch {
        /// The ID of the failover that created the branch.
        id: FailoverId,
        /// The earlier failover that the VM ran under before this one, if any.
        parent: Option<FailoverId>,
        /// The recovery point that the branch started from.
        point: PointName,
    },
    /// The responder does not know who has the right, or does not know the VM.
    Unknown,
}
