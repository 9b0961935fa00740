//! Errors from calls to other agents, and their conversion into errors with a remedy for the operator.

use std::time::Duration;

use thiserror::Error;

use crate::codes;
use crate::endpoint::DialError;
use crate::endpoint::close::Close;
use crate::level::Level;
use crate::limits::POOL_MAX;
use crate::refusal::{Class, Refusal};

/// An error from a call to another agent.
#[derive(Clone, Debug, Error)]
pub enum CallError {
    /// The connection could not be established. Nothing was sent.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The peer closed the connection with a reason. The request may have been executed.
    #[error("{close}: {reason}")]
    Closed {
        /// The close code.
        close: Close,
        /// The peer's explanation.
        reason: String,
    },
    /// The connection was lost. The request may have been executed.
    #[error("the connection was lost: {0}")]
    Lost(String),
    /// No packets arrived on the connection. The request may have been executed.
    #[error("the other host stopped responding")]
    Silent,
    /// The call timed out. The request may have been executed.
    #[error("no answer within {:.1} s", .0.as_secs_f32())]
    Late(Duration),
    /// The request or the response violates the protocol.
    #[error("{0}")]
    Protocol(String),
    /// The remote agent is too old for this request. Nothing was sent.
    #[error("{address} runs an older version of Landfall (level {speaks}), but this request needs level {needs}")]
    TooOld {
        /// The remote agent's address.
        address: std::net::SocketAddr,
        /// The level that the remote agent supports.
        speaks: Level,
        /// The level that the request requires.
        needs: Level,
    },
    /// The connection pool is full. Nothing was sent.
    #[error("this agent has reached its limit of {POOL_MAX} open connections")]
    Full,
}

impl CallError {
    /// Returns the [`DialError::rejection_remedy`] of a connection that could not be established.
    pub fn rejection_remedy(&self) -> Option<&'static str> {
        if let Self::Dial(error) = self { error.rejection_remedy() } else { None }
    }
}

impl From<CallError> for Refusal {
    fn from(error: CallError) -> Self {
        let text = error.to_string();
        match error {
            CallError::Dial(error) => error.into(),
            CallError::Closed { close, .. } if !close.is_passing() => {
                Self::new(Class::Refused, codes::NOT_ADMITTED, text).remedy(close.remedy())
            }
            CallError::Closed { .. } | CallError::Lost(_) | CallError::Silent | CallError::Late(_) => {
                Self::new(Class::Unreachable, codes::UNREACHABLE, text)
            }
            CallError::Protocol(_) => Self::new(Class::Failed, codes::PROTOCOL, text).remedy(Self::UPGRADE),
            CallError::TooOld { .. } => Self::new(Class::Refused, codes::OLDER_VERSION, text).remedy(Self::UPGRADE),
            CallError::Full => Self::new(Class::Failed, codes::TOO_MANY_CONNECTIONS, text),
        }
    }
}
