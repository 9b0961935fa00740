//! Types for `site connect`, which tunnels TCP to a drill's test VMs, with one request per chunk of data.

use landfall_proto::id::VmId;
use serde::{Deserialize, Serialize};

use crate::codes;

/// The maximum size of one chunk in bytes.
pub const PIECE_MAX: usize = 32 << 10;
/// The error code returned when too many connections are open.
pub const TOO_MANY: &str = codes::TOO_MANY_CONNECTIONS;

/// An operation on a TCP connection to a test VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "action", rename_all = "snake_case", deny_unknown_fields)]
pub enum ConnectionRequest {
    /// Checks whether the port is open.
    Try {
        /// The test VM's TCP port.
        port: u16,
    },
    /// Opens a connection, which is closed after two minutes without a request.
    Open {
        /// The test VM's TCP port.
        port: u16,
    },
    /// Sends as much data as the test VM accepts within one second.
    Send {
        /// The connection ID.
        connection: u64,
        /// The number of bytes sent so far.
        offset: u64,
        /// At most 32 KiB, in Base64. An empty string shuts down the sending direction.
        data: String,
    },
    /// Waits up to one second for data from the test VM.
    Receive {
        /// The connection ID.
        connection: u64,
        /// The number of bytes received so far.
        offset: u64,
    },
    /// Closes the connection.
    Close {
        /// The connection ID.
        connection: u64,
    },
}

/// The result of an operation on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ConnectionStatus {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The connection ID.
    pub connection: u64,
    /// The number of bytes that this request sent.
    pub sent: u64,
    /// The received data, in Base64.
    pub data: String,
    /// Whether the test VM has closed its side of the connection.
    pub has_ended: bool,
}
