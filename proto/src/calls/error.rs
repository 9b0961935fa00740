//! Why a call gave no answer, and what an operator is to do then.

use std::time::Duration;

use thiserror::Error;

use crate::close::Close;
use crate::codes;
use crate::endpoint::DialError;
use crate::level::Level;
use crate::limits::POOL_MAX;
use crate::refusal::{Class, Refusal};

/// Why a call gave no answer.
#[derive(Clone, Debug, Error)]
pub enum CallError {
    /// There was no connection: nothing was sent.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The other side closed the connection and says why. The request may have been carried out.
    #[error("{close}: {reason}")]
    Closed {
        /// The code.
        close: Close,
        /// The sentence.
        reason: String,
    },
    /// The connection died. The request may have been carried out.
    #[error("the connection was lost: {0}")]
    Lost(String),
    /// Nothing at all came back on the connection. The request may have been carried out.
    #[error("the other host stopped responding")]
    Silent,
    /// No answer in time. The request may have been carried out.
    #[error("no answer within {:.1} s", .0.as_secs_f32())]
    Late(Duration),
    /// Request or answer is not what the protocol allows.
    #[error("{0}")]
    Protocol(String),
    /// The agent there is too old for this: nothing was sent.
    #[error("{address} runs an older version of Landfall (level {speaks}), but this request needs level {needs}")]
    TooOld {
        /// Where it answers.
        address: std::net::SocketAddr,
        /// What it speaks.
        speaks: Level,
        /// What would be needed.
        needs: Level,
    },
    /// Too many connections are kept already: nothing was sent.
    #[error("this agent has reached its limit of {POOL_MAX} open connections")]
    Full,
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
