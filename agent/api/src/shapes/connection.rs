//! `site connect`: TCP connections to the copies of a drill, one request for each piece.

use landfall_proto::id::VmId;
use serde::{Deserialize, Serialize};

use crate::codes;

/// The most bytes of one piece.
pub const PIECE_MAX: usize = 32 << 10;
/// The code of the refusal to open more connections at a time.
pub const TOO_MANY: &str = codes::TOO_MANY_CONNECTIONS;

/// What is done with a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "action", rename_all = "snake_case", deny_unknown_fields)]
pub enum ConnectionRequest {
    /// Only finds out whether the port is open.
    Try {
        /// The copy's TCP port.
        port: u16,
    },
    /// Opens one. It ends if no request names it for two minutes.
    Open {
        /// The copy's TCP port.
        port: u16,
    },
    /// Sends as much as the copy takes within a second.
    Send {
        /// Its number.
        connection: u64,
        /// How many bytes were sent before.
        offset: u64,
        /// At most 32 KiB, in Base64. None end this direction.
        data: String,
    },
    /// Waits a second for bytes of the copy.
    Receive {
        /// Its number.
        connection: u64,
        /// How many bytes were received before.
        offset: u64,
    },
    /// Ends it.
    Close {
        /// Its number.
        connection: u64,
    },
}

/// What has come of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ConnectionStatus {
    /// The VM.
    pub uuid: VmId,
    /// The number of the connection.
    pub connection: u64,
    /// How many of the bytes were sent.
    pub sent: u64,
    /// What was received, in Base64.
    pub data: String,
    /// Whether the copy sends no more.
    pub has_ended: bool,
}
