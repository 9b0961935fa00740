//! A failback in rounds: what the site that runs the VM commits, and what its home commits.

use serde::{Deserialize, Serialize};

use super::{PointName, PromotionId, VmSpec};
use crate::id::{MemberId, UnixMillis};
use crate::refusal::Refusal;

/// The point that one round brings home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The point.
    pub point: PointName,
    /// Its instant.
    pub taken_at: UnixMillis,
}

/// What a VM's disks at its home hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeContent {
    /// What they held when the failback began.
    Old,
    /// Some of this round. Their host has all of it in a log, and completes it alone.
    Logged(Round),
    /// This round.
    Written(Round),
    /// Some of a round whose rest only the other site has.
    Torn,
}

impl HomeContent {
    /// The round that the disks hold, or will hold without the other site.
    pub fn round(self) -> Option<Round> {
        match self {
            Self::Logged(round) | Self::Written(round) => Some(round),
            Self::Old | Self::Torn => None,
        }
    }

    /// Whether a VM could start from the disks as they are.
    pub fn is_whole(self) -> bool {
        matches!(self, Self::Old | Self::Written(_))
    }
}

/// A step of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum FailbackStep {
    /// Where it runs: home fetches this point next.
    Offer {
        /// The token of the site run.
        token: PromotionId,
        /// The point.
        point: PointName,
        /// Whether the VM is off and barred, and the point has all that it wrote.
        is_last: bool,
    },
    /// Where it runs: home is about to overwrite its old copy, which this branch keeps.
    Overwrite(PromotionId),
    /// At home: a step of the host that has its disks.
    Home(MemberId, HomeStep),
}

/// What the host at a VM's home commits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HomeStep {
    /// The disks hold this from now on.
    Holds(HomeContent),
    /// The host begins to replace the VM's definition.
    Define,
    /// The VM is an ordinary one again. It had this description at the other site, if a round was written.
    Arrive(Option<Box<VmSpec>>),
    /// It does not start for this reason, is barred, and has never run.
    Refuse(Box<Refusal>),
}
