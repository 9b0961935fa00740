//! Reasons for closing a connection. The peer receives a code to act on and a message to log.

use std::fmt;

use quinn::VarInt;

use crate::codes;
use crate::limits::REASON_MAX;
use crate::refusal::Refusal;

/// A QUIC application close code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Close {
    /// The agent no longer needs the connection.
    Done,
    /// This caller may not use this protocol.
    NotAllowed,
    /// The certificate is valid, but its node is not on the member list.
    Removed,
    /// A newer connection with the same identity replaced this connection.
    Replaced,
    /// A limit is reached; try again later.
    Busy,
    /// The peer violated the protocol.
    Protocol,
    /// The agent is stopping and answers no more requests.
    Stops,
}

impl Close {
    const ALL: [Self; 7] =
        [Self::Done, Self::NotAllowed, Self::Removed, Self::Replaced, Self::Busy, Self::Protocol, Self::Stops];

    /// Returns the numeric code that is sent on the wire.
    pub const fn code(self) -> VarInt {
        VarInt::from_u32(match self {
            Self::Done => 0,
            Self::NotAllowed => 1,
            Self::Removed => 2,
            Self::Replaced => 3,
            Self::Busy => 4,
            Self::Protocol => 5,
            Self::Stops => 6,
        })
    }

    /// Returns the close code and reason if the peer closed the connection with a known code.
    pub fn of(error: &quinn::ConnectionError) -> Option<(Self, String)> {
        let quinn::ConnectionError::ApplicationClosed(close) = error else { return None };
        let code = Self::ALL.into_iter().find(|code| code.code() == close.error_code)?;
        let reason = String::from_utf8_lossy(&close.reason[..close.reason.len().min(REASON_MAX)]).into_owned();
        Some((code, crate::received_text::Text::cleaned(reason)))
    }

    /// Returns the name of the rejected item, for an error's `field`, or `None` if nothing was rejected.
    pub const fn field(self) -> Option<&'static str> {
        match self {
            Self::NotAllowed => Some(codes::PROTOCOL),
            Self::Removed => Some("certificate"),
            Self::Protocol => Some("message"),
            Self::Done | Self::Replaced | Self::Busy | Self::Stops => None,
        }
    }

    /// Returns advice for the operator of the rejected node.
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::Done | Self::Replaced | Self::Busy | Self::Stops => "try again in a moment",
            Self::NotAllowed => {
                "to add a host to a site, run `landfall cluster join TOKEN`; to pair two sites, run `landfall \
                 peer invite` at one and `landfall peer accept CODE` at the other"
            }
            Self::Removed => {
                "if both hosts are in one site, run `landfall cluster leave --force` here, then `landfall \
                 cluster join TOKEN`; otherwise check that the other site has quorum (`landfall cluster status`) \
                 and is paired with this one (`landfall peer list`)"
            }
            Self::Protocol => Refusal::UPGRADE,
        }
    }

    /// Returns true if the cause is transient, so an immediate reconnect may succeed.
    pub const fn is_passing(self) -> bool {
        matches!(self, Self::Done | Self::Replaced | Self::Busy | Self::Stops)
    }

    /// Closes `connection` with this code. `reason` is truncated to fit into one packet.
    pub fn apply(self, connection: &quinn::Connection, reason: &str) {
        let reason = reason.as_bytes();
        connection.close(self.code(), &reason[..reason.len().min(REASON_MAX)]);
    }
}

impl fmt::Display for Close {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Done => "the other agent no longer needs the connection",
            Self::NotAllowed => "not allowed on this protocol",
            Self::Removed => "not on the member list",
            Self::Replaced => "replaced by a newer connection",
            Self::Busy => "the other agent has reached a limit",
            Self::Protocol => "the protocol was violated",
            Self::Stops => "the other agent is stopping",
        })
    }
}
