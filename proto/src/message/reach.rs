//! Whether a port of a node can be reached.

use serde::{Deserialize, Serialize};

use crate::level::Since;
use crate::routes::Route;

/// What trying one port gave.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// The size of the packets, where a connection was made.
    pub mtu: Option<u16>,
    /// Why none was.
    pub fault: Option<String>,
    /// How the connection was made.
    pub route: Since<4, Route>,
}
