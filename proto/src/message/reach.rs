//! Whether a port of a node can be reached.

use serde::{Deserialize, Serialize};

use crate::calls::routes::Route;
use crate::level::Since;

/// The result of a connectivity check on one port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// The path MTU, if the connection succeeded.
    pub mtu: Option<u16>,
    /// The error, if the connection failed.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub fault: Option<String>,
    /// How the connection was made.
    pub route: Since<4, Route>,
}
