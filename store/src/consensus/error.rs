//! The errors of the consensus layer.

use landfall_proto::id::MemberId;
use landfall_proto::level::Level;
use landfall_proto::{Class, Refusal};
use openraft::EmptyNode;
use openraft::error::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};

use crate::codes;
use crate::limits;

/// The reason a proposal, leadership check or membership change failed. Except with [`ProposeError::Stopped`], nothing
/// was written. A cancelled call may still take effect.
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
    /// The proposal exceeds the size limit for a log entry.
    #[error("the request has {size} bytes; at most {} are allowed", limits::PROPOSAL_BYTES)]
    TooLarge {
        /// The encoded size of the proposal, in bytes.
        size: usize,
    },
    /// A member runs a version that is too old to decode the entry.
    #[error(
        "this needs level {needs}, but the site is at level {speaks} because a member still runs an older \
         version of Landfall"
    )]
    OldMembers {
        /// The format level that the entry requires.
        needs: Level,
        /// The cluster's current format level.
        speaks: Level,
    },
    /// Too many proposals are queued, or a membership change is in progress.
    #[error("the site is busy: {0}")]
    Busy(&'static str),
    /// The membership change is invalid, or the proposal cannot be encoded.
    #[error("{0}")]
    Membership(String),
    /// Consensus has stopped on this node.
    #[error("consensus has stopped on this host: {0}")]
    Stopped(String),
}

/// The error code for an operation that fails because a host runs an older version.
pub const OLDER_VERSION: &str = codes::OLDER_VERSION;

impl ProposeError {
    /// Converts this error to its user-facing form.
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
        let refusal = Refusal::new(class, code, self.to_string());
        match self {
            Self::Busy(_) => refusal.remedy("try again in a moment"),
            Self::Stopped(_) => refusal.remedy("run `journalctl -u landfall` on this host to find the cause"),
            _ => refusal,
        }
    }
}

/// The reason an RPC from another member was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServeError {
    /// Voting is suspended because a leader's lease may still be valid.
    #[error("voting is suspended until the leader's lease has expired")]
    VotesHeld,
    /// The payload is not a valid request for this RPC.
    #[error("the call cannot be read: {0}")]
    Malformed(String),
    /// Consensus has stopped on this node.
    #[error("consensus has stopped on this host: {0}")]
    Stopped(String),
}

/// The reason consensus failed to start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The heartbeat interval and election timeouts are inconsistent.
    #[error("the consensus timeouts are invalid: {0}")]
    Timing(String),
    /// The stored log or snapshot is unusable.
    #[error("{0}")]
    Store(String),
}

pub(super) fn stopped_error(error: &Fatal<u64>) -> ProposeError {
    ProposeError::Stopped(error.to_string())
}

pub(super) fn serve_error(error: &impl std::error::Error) -> ServeError {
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
        RaftError::Fatal(error) => stopped_error(&error),
    }
}
