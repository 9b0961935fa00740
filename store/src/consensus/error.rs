//! What consensus refuses or cannot do.

use landfall_proto::id::MemberId;
use landfall_proto::level::Level;
use landfall_proto::{Class, Refusal};
use openraft::EmptyNode;
use openraft::error::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};

use crate::codes;
use crate::limits;

/// Why something was not proposed, confirmed or changed. Except for [`ProposeError::Stopped`] nothing was written; a
/// call that was cut short may still take effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader.
    #[error("this host is not the leader")]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<MemberId>,
    },
    /// No majority answered.
    #[error("the site has no quorum, because this host cannot reach a majority of the voting hosts")]
    NoQuorum,
    /// The proposal is larger than an entry may be.
    #[error("the request has {size} bytes; at most {} are allowed", limits::PROPOSAL_BYTES)]
    TooLarge {
        /// Its size.
        size: usize,
    },
    /// A member could not read the entry.
    #[error(
        "this needs level {needs}, but the site is at level {speaks} because a member still runs an older \
         version of Landfall"
    )]
    OldMembers {
        /// What the entry needs.
        needs: Level,
        /// What the cluster speaks.
        speaks: Level,
    },
    /// Too many proposals wait already, or a change of voters is under way.
    #[error("the site is busy: {0}")]
    Busy(&'static str),
    /// A change of voters that makes no sense.
    #[error("{0}")]
    Membership(String),
    /// Consensus has stopped on this node.
    #[error("consensus has stopped on this host: {0}")]
    Stopped(String),
}

/// The code of what an older version keeps from being done.
pub const OLDER_VERSION: &str = codes::OLDER_VERSION;

impl ProposeError {
    /// The error as it is shown.
    pub fn refusal(&self) -> Refusal {
        let (class, code) = match self {
            Self::NotLeader { .. } => (Class::Unreachable, codes::NOT_LEADER),
            Self::NoQuorum => (Class::Unreachable, codes::NO_QUORUM),
            Self::TooLarge { .. } => (Class::Usage, codes::TOO_LARGE),
            Self::OldMembers { .. } => (Class::Refused, OLDER_VERSION),
            Self::Busy(_) => (Class::Failed, codes::BUSY),
            Self::Membership(_) => (Class::Failed, codes::MEMBERSHIP),
            Self::Stopped(_) => (Class::Failed, codes::STOPPED),
        };
        Refusal::new(class, code, self.to_string())
    }
}

/// Why a call of another member got no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServeError {
    /// Votes are held: a lease may still be alive.
    #[error("voting is suspended until the leader's lease has expired")]
    VotesHeld,
    /// The bytes are no such call.
    #[error("the call cannot be read: {0}")]
    Malformed(String),
    /// Consensus has stopped on this node.
    #[error("consensus has stopped on this host: {0}")]
    Stopped(String),
}

/// Why consensus did not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The clocks contradict one another.
    #[error("the consensus timeouts are invalid: {0}")]
    Timing(String),
    /// What is stored cannot be read.
    #[error("{0}")]
    Store(String),
}

pub(super) fn stopped(error: &Fatal<u64>) -> ProposeError {
    ProposeError::Stopped(error.to_string())
}

pub(super) fn serve_fault(error: &RaftError<u64>) -> ServeError {
    ServeError::Stopped(error.to_string())
}

pub(super) fn write_error(error: RaftError<u64, ClientWriteError<u64, EmptyNode>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            ProposeError::NotLeader { leader: forward.leader_id.map(MemberId::from_number) }
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))) => {
            ProposeError::Busy("a membership change is in progress")
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            ProposeError::Membership(error.to_string())
        }
        RaftError::Fatal(error) => stopped(&error),
    }
}
