//! The committed steps of a failback, at the recovery site and at the VM's home site, and the VM's original definition.
//! Each *round* of a failback writes one recovery point into the VM's disks at the home site.

use serde::{Deserialize, Serialize};

use super::{FailoverId, PointName, VmSpec};
use crate::id::{MemberId, NodeName, UnixMillis};
use crate::refusal::Refusal;

/// The recovery point that one failback round transfers to the home site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The point.
    pub point: PointName,
    /// The point's capture time.
    pub taken_at: UnixMillis,
}

/// The state of a VM's disks at its home site during a failback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeContent {
    /// The disks are unchanged since the failback started.
    Old,
    /// The round is fully logged on the host, which can finish writing it without the other site.
    Logged(Round),
    /// The round is fully written.
    Written(Round),
    /// A round is partially written, and only the other site has the rest.
    Torn,
}

impl HomeContent {
    /// Returns the round that the disks contain, or can complete without the other site.
    pub fn round(self) -> Option<Round> {
        match self {
            Self::Logged(round) | Self::Written(round) => Some(round),
            Self::Old | Self::Torn => None,
        }
    }

    /// Returns true if the disks are consistent, so the VM could start from them.
    pub fn is_whole(self) -> bool {
        matches!(self, Self::Old | Self::Written(_))
    }
}

/// A committed step of one VM's failback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FailbackStep {
    /// At the recovery site: offers the point that the home site fetches next.
    Offer {
        /// The ID that both sites' halves of the failback share (`SiteRun::token`).
        token: FailoverId,
        /// The point.
        point: PointName,
        /// Whether the VM is off and blocked from starting, and the point has all its writes.
        is_last: bool,
    },
    /// At the recovery site: the home site is about to overwrite its old copy, which is saved in this branch.
    Overwrite(FailoverId),
    /// At the home site: a step by the host that has the VM's disks.
    Home(MemberId, HomeStep),
}

/// A failback step that is committed by the VM's host at the home site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HomeStep {
    /// Records the new state of the disks.
    Holds(HomeContent),
    /// The host begins to replace the VM's definition.
    Define,
    /// Returns the VM to normal operation. If a round was written, carries the VM's specification from the recovery
    /// site.
    Arrive(Option<Box<VmSpec>>),
    /// The VM failed to start with this error. It never ran and is now blocked from starting.
    Refuse(Box<Refusal>),
}

/// The maximum size of a committed definition, chosen so that its command fits into a control frame.
pub const HOME_DEFINITION_MAX: usize = 48 * 1024;

/// The libvirt definition that a VM had when it left its home site. Committed, so that every node there has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeDefinition {
    /// The failover that moved the VM away.
    pub left_by: FailoverId,
    /// The node that the VM ran on.
    pub node: NodeName,
    /// The domain's XML.
    pub xml: String,
}
