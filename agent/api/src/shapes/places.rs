//! Types for reporting files across a site's hosts, and the hosts that could not be queried.

use std::fmt;
use std::path::PathBuf;

use landfall_proto::id::NodeName;
use serde::{Deserialize, Serialize};

/// A file or directory on a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePath {
    /// The host's name.
    pub node: NodeName,
    /// The path on the host.
    pub path: PathBuf,
}

/// A host whose files are missing from a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SilentNode {
    /// The host's name.
    pub node: NodeName,
    /// Why the host's files could not be listed.
    pub reason: String,
}

impl fmt::Display for NodePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.path.display(), self.node)
    }
}

impl fmt::Display for SilentNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.node, self.reason)
    }
}
