//! Files on the nodes of a cluster, and nodes that do not say which they have.

use std::fmt;
use std::path::PathBuf;

use landfall_proto::id::NodeName;
use serde::{Deserialize, Serialize};

/// A file or folder on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePath {
    /// The node.
    pub node: NodeName,
    /// Where it is there.
    pub path: PathBuf,
}

/// A node whose files are not in an answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SilentNode {
    /// The node.
    pub node: NodeName,
    /// Why.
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
