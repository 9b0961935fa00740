//! The ALPN names of the six protocols. Each name ends in a [`Level`] (a format version), so TLS negotiates the highest
//! level that both ends support.

use std::fmt;

use crate::level::Level;
use crate::limits::{CONTROL_FRAME_MAX, DATA_FRAME_MAX, RAFT_FRAME_MAX};

/// A protocol between agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Alpn {
    /// `landfall-gossip/1`
    Gossip,
    /// `landfall-raft/1`
    Raft,
    /// `landfall-control/1`
    Control,
    /// `landfall-broker/1`
    Broker,
    /// `landfall-data/1`
    Data,
    /// `landfall-join/1`
    Join,
}

impl Alpn {
    /// Every protocol.
    pub const ALL: [Self; 6] = [Self::Gossip, Self::Raft, Self::Control, Self::Broker, Self::Data, Self::Join];

    /// The protocols that the control endpoint serves.
    pub const CONTROL_ENDPOINT: &[Self] = &[Self::Gossip, Self::Raft, Self::Control, Self::Broker, Self::Join];

    /// The protocols that the data endpoint serves.
    pub const DATA_ENDPOINT: &[Self] = &[Self::Data];

    /// Returns the protocol's ALPN name at level 1.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Gossip => "landfall-gossip/1",
            Self::Raft => "landfall-raft/1",
            Self::Control => "landfall-control/1",
            Self::Broker => "landfall-broker/1",
            Self::Data => "landfall-data/1",
            Self::Join => "landfall-join/1",
        }
    }

    /// Returns the protocol's ALPN names for all supported levels, highest first.
    pub fn names(self) -> impl Iterator<Item = Vec<u8>> {
        let stem = self.name().trim_end_matches('1');
        Level::all().map(move |level| format!("{stem}{level}").into_bytes())
    }

    /// Returns the protocol with the given ALPN name.
    pub fn from_name(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|alpn| alpn.names().any(|supported_name| supported_name == name))
    }

    /// Parses the level at the end of an ALPN name.
    fn parse_level(name: &[u8]) -> Option<Level> {
        std::str::from_utf8(name).ok()?.rsplit('/').next()?.parse().ok().map(Level)
    }

    /// Returns the maximum frame size on this protocol's streams.
    pub const fn frame_max(self) -> usize {
        match self {
            Self::Raft => RAFT_FRAME_MAX,
            Self::Data => DATA_FRAME_MAX,
            Self::Gossip | Self::Control | Self::Broker | Self::Join => CONTROL_FRAME_MAX,
        }
    }

    /// Returns the protocol and level that a connection negotiated, or `None` if it is not a Landfall protocol.
    pub(crate) fn negotiated(connection: &quinn::Connection) -> Option<(Self, Level)> {
        let data = connection.handshake_data()?.downcast::<quinn::crypto::rustls::HandshakeData>().ok()?;
        let name = data.protocol.as_deref()?;
        Self::from_name(name).zip(Self::parse_level(name))
    }
}

impl fmt::Display for Alpn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
