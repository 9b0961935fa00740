//! The committed state of failovers. A [`Failover`] is the replica cluster's record of one VM's failover. A *departure*
//! is the primary's side of a planned failover.
//!
//! At most one cluster has the right to run a VM. The primary gives up the right with [`FailoverStep::Release`]. The
//! replica cluster then either takes it ([`FailoverStep::Take`]) or declines it irrevocably
//! ([`FailoverStep::Decline`]). An unplanned failover does not take the right: it creates a *branch*, a diverged
//! version of the VM.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Fqdn, MemberId, Position, Root, UnixMillis};
use crate::level::Since;
use crate::model::{Return, Right, Rival, Side};
use crate::refusal::Refusal;

/// The ID of a failover. It is random, so that IDs created independently never collide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FailoverId(pub u128);

impl fmt::Display for FailoverId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl std::str::FromStr for FailoverId {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let digits = (text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(text);
        let number = digits.and_then(|digits| u128::from_str_radix(digits, 16).ok());
        number.map(Self).ok_or_else(|| Refusal::invalid("promotion", text, "give 32 hex digits"))
    }
}

/// Identifies a recovery point by its sequence number and root hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointName {
    /// The sequence number.
    pub sequence: u64,
    /// The root hash over all disks.
    pub root: Root,
}

/// Whether a failover was planned or unplanned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailoverKind {
    /// The primary handed over its right to run.
    Planned,
    /// The primary was not involved, so the failover creates a branch.
    Unplanned,
}

/// The state of a failover at the replica site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailoverState {
    /// The VM may run on the replica host, and the failover can still be cancelled.
    Running,
    /// The failover is being cancelled: the replica host stops the VM and saves its writes as an expiring branch.
    Withdrawing,
    /// The failover is final.
    Completed,
    /// Replication is being reversed: the other cluster is asked to keep a replica.
    Reversing,
    /// Another branch of the VM was chosen: the replica host stops the VM and saves its writes as a branch.
    Abandoning,
}

impl FailoverState {
    /// Returns true if the VM must no longer run under this failover.
    pub fn is_over(self) -> bool {
        matches!(self, Self::Withdrawing | Self::Abandoning)
    }
}

/// The replica cluster's record of a failover. While the record exists, the replica remains on the VM's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The failover's ID.
    pub id: FailoverId,
    /// The failover that the primary ran under, or `None` if the VM had never failed over before.
    pub parent: Option<FailoverId>,
    /// Whether the failover was planned.
    pub kind: FailoverKind,
    /// The recovery point that the VM started from.
    pub point: PointName,
    /// The node that runs the VM.
    #[serde(rename = "holder")]
    pub host: MemberId,
    /// The `Departure::order` of the planned failover that released the right to run, or `None` if the primary released
    /// nothing.
    pub order: Option<Position>,
    /// The current state.
    pub state: FailoverState,
    /// The start time.
    pub started_at: UnixMillis,
    /// The known data loss.
    pub loss: Loss,
}

impl Failover {
    /// Returns true if the failover created a branch (it had no handover) and is not being ended.
    pub fn is_active_branch(&self) -> bool {
        self.order.is_none() && !self.state.is_over()
    }
}

/// The data loss of a failover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The age of the chosen point when the failover began, in milliseconds, or [`Loss::UNKNOWN_MILLIS`].
    pub millis: u64,
    /// The size of the changes in newer points. Excludes writes that the primary never sent, which are unknown.
    pub bytes: u64,
}

impl Loss {
    /// Stands for an age that the clocks do not tell. Older versions show it as very large, which promises nothing.
    pub const UNKNOWN_MILLIS: u64 = u64::MAX;

    /// Returns the age of the chosen point in milliseconds, if it is known.
    pub fn known_millis(self) -> Option<u64> {
        (self.millis != Self::UNKNOWN_MILLIS).then_some(self.millis)
    }
}

/// The data loss of a failover, assuming that the primary site stopped writing when it became unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossIfDied {
    /// When the primary became unreachable, by the replica cluster's clock.
    pub at: UnixMillis,
    /// The age of the chosen point at that time, in milliseconds.
    pub millis: u64,
}

/// A test failover: a copy of the VM that runs from a recovery point while replication continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestFailover {
    /// The test's ID, from which the test VM's UUID is derived.
    pub id: FailoverId,
    /// The recovery point that the test started from.
    pub point: PointName,
    /// The node that runs the test VM.
    pub node: MemberId,
    /// The start time.
    pub started_at: UnixMillis,
}

/// The primary cluster's record of a planned failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The ID, shared with the resulting failover at the replica cluster.
    pub id: FailoverId,
    /// The log position at which the departure was committed, which orders a VM's departures.
    pub order: Position,
    /// The current state.
    pub state: DepartureState,
    /// The start time.
    pub started_at: UnixMillis,
}

/// The state of a planned failover at the primary cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DepartureState {
    /// The VM is kept off while its last change set is sent. The primary still has the right to run it.
    Preparing,
    /// The right to run was released at this point. No node of the primary may start the VM.
    Released(PointName),
    /// The right was released, but an operator cancelled: the replica cluster is asked to decline it.
    Recalling(PointName),
    /// The replica cluster has taken the right to run.
    Departed(PointName),
}

impl DepartureState {
    /// Returns the recovery point at which the right to run was released, if any.
    pub fn released(&self) -> Option<PointName> {
        match self {
            Self::Preparing => None,
            Self::Released(point) | Self::Recalling(point) | Self::Departed(point) => Some(*point),
        }
    }
}

/// A step of a failover, committed in the log of either the primary or the replica cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverStep {
    /// Replica side: starts a test failover.
    Test {
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The test's ID.
        id: FailoverId,
        /// The recovery point to start from.
        point: PointName,
    },
    /// Replica side: ends a test failover. Its node stops and removes the test VM.
    EndTest {
        /// The test's ID.
        id: FailoverId,
    },
    /// Replica side: starts an unplanned failover, without involving the primary.
    Unplanned {
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The new failover.
        id: FailoverId,
        /// The recovery point to start from.
        point: PointName,
        /// The data lost by starting from that point.
        loss: Loss,
        /// The data loss if the primary site is dead. `None` unless that site is known to be unreachable.
        if_died: Since<4, Option<LossIfDied>>,
    },
    /// Replica side: checks that the replica host may start the VM now.
    Start {
        /// The ID of the failover.
        id: FailoverId,
    },
    /// Replica side: makes the failover final.
    Complete {
        /// The ID of the failover.
        id: FailoverId,
    },
    /// Replica side: starts cancelling the failover.
    Withdraw {
        /// The ID of the failover.
        id: FailoverId,
    },
    /// Replica side: finishes the cancellation, after the host has stopped the VM and ended its run.
    Withdrawn {
        /// The ID of the failover.
        id: FailoverId,
    },
    /// Primary side: starts a planned failover.
    Depart {
        /// The new departure's ID.
        id: FailoverId,
    },
    /// Primary side: releases the right to run the VM, which is off and whose last change set is acknowledged.
    Release {
        /// The ID of the planned failover.
        id: FailoverId,
        /// The last acknowledged recovery point.
        point: PointName,
    },
    /// Primary side: an operator cancels the planned failover.
    Recall {
        /// The ID of the planned failover.
        id: FailoverId,
    },
    /// Primary side: records that the replica cluster has taken the right to run.
    Departed {
        /// The ID of the planned failover.
        id: FailoverId,
    },
    /// Primary side: keeps the right to run, because it was not yet released or was declined.
    Reinstate {
        /// The ID of the planned failover.
        id: FailoverId,
    },
    /// Replica side: takes the right to run that the primary released.
    Take {
        /// The replica's expected epoch.
        epoch: Epoch,
        /// The ID of the failover.
        id: FailoverId,
        /// The position of the departure in the primary's log (`Departure::order`).
        order: Position,
        /// The primary cluster, verified from its certificate.
        from: Fqdn,
        /// The recovery point to start from.
        point: PointName,
    },
    /// Replica side: irrevocably declines the released right to run.
    Decline {
        /// The ID of the failover.
        id: FailoverId,
        /// The position of the departure in the primary's log (`Departure::order`).
        order: Position,
        /// The primary cluster, verified from its certificate.
        from: Fqdn,
    },
    /// Replica side: starts reversing the replication.
    Reverse {
        /// The ID of the failover.
        id: FailoverId,
    },
    /// Replica side: finishes the reversal. This cluster is now the primary, and the other cluster has the replica.
    Reversed {
        /// The ID of the failover.
        id: FailoverId,
    },
    /// Replica side: ends replication permanently. The VM now belongs to this cluster.
    Detach {
        /// The ID of the failover.
        id: FailoverId,
    },
    /// Primary side: turns the local VM into a replica for the cluster that now runs it.
    Return {
        /// The failover that is being reversed.
        back: Return,
        /// The earlier failover that the VM ran under before this one, if any.
        parent: Option<FailoverId>,
        /// The cluster that runs the VM, verified from its certificate.
        from: Fqdn,
    },
    /// Primary side: records that the VM's old disks were imported as a recovery point.
    Returned {
        /// The failover that the VM runs under.
        id: FailoverId,
    },
    /// Primary side: records a split brain, in which the replica cluster runs a branch.
    Branch(Box<Rival>),
    /// Primary side: records which branch the operator chose to keep.
    Resolve {
        /// The ID of the failover that created the other cluster's branch.
        id: FailoverId,
        /// The side whose branch is kept.
        keep: Side,
    },
    /// Primary side: records that the VM is permanently off here, in favor of the other branch.
    Yielded {
        /// The ID of the failover that created the other cluster's branch.
        id: FailoverId,
    },
    /// Primary side: records that the other branch has ended.
    Merged {
        /// The ID of the failover that created the other cluster's branch.
        id: FailoverId,
    },
    /// Replica side: abandons this cluster's branch.
    Abandon {
        /// The ID of the failover.
        id: FailoverId,
        /// Whether the other cluster made the decision.
        decided_there: bool,
    },
    /// Tells a cluster that went through `cluster recover` who has the right to run the VM. Any right that it released
    /// before the recovery can no longer be taken.
    Account {
        /// The start of the recovered cluster's current incarnation.
        before: Position,
        /// The recovered cluster, verified from its certificate.
        from: Fqdn,
        /// Whether that cluster's operator claimed the right, which turns a failover here into a branch.
        contested: bool,
    },
    /// After `cluster recover`: records the other cluster's report on who has the right to run.
    Learn {
        /// The other cluster's report.
        right: Right,
    },
    /// After `cluster recover`: records an operator's decision on who has the right to run.
    Decide {
        /// The cluster that gets the right.
        keep: Side,
        /// The other cluster's report, or `Unknown` if there is none.
        right: Right,
        /// The expected epoch and the starting point, if this cluster takes a released right.
        begin: Option<(Epoch, PointName)>,
    },
    /// Replica side: ends the failover after an operator confirmed that its node is permanently lost.
    GiveUp {
        /// The ID of the failover.
        id: FailoverId,
    },
}

/// The state of a VM's handover at the replica cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandOff {
    /// The replica cluster has taken the right to run.
    Taken,
    /// The replica cluster has irrevocably declined this handover.
    Declined,
    /// The replica cluster has not decided yet.
    Open,
}
