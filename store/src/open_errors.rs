//! The errors from opening a store, with advice for the operator.

use std::path::PathBuf;

use landfall_proto::id::NodeName;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::durable_sled::FORMAT;

/// The reason a store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has the store open.
    #[error("{} is open in another process", .folder.display())]
    InUse {
        /// The store's directory.
        folder: PathBuf,
    },
    /// An I/O error, such as a full disk or missing permission.
    #[error("{} cannot be used: {why}", .folder.display())]
    Unusable {
        /// The store's directory.
        folder: PathBuf,
        /// The operating system's error message.
        why: String,
    },
    /// The store belongs to a different node.
    #[error("{} holds the data of host {owner}, not of {node}", .folder.display())]
    OtherNode {
        /// The store's directory.
        folder: PathBuf,
        /// The node name recorded in the store.
        owner: String,
        /// The node that tried to open the store.
        node: NodeName,
    },
    /// The store has a format that this version does not support.
    #[error("{} has store format {found}; this version supports only format {FORMAT}", .folder.display())]
    OtherFormat {
        /// The store's directory.
        folder: PathBuf,
        /// The format that was found.
        found: String,
    },
    /// There are files in the folder, but no store.
    #[error("{} is not empty and does not contain a Landfall state database", .folder.display())]
    NotAStore {
        /// The directory.
        folder: PathBuf,
    },
    /// The store is damaged and cannot be restored from its journal.
    #[error("cannot open the state database in {}: {why}", .folder.display())]
    Damaged {
        /// The store's directory.
        folder: PathBuf,
        /// A description of the damage.
        why: String,
    },
}

impl OpenError {
    /// Converts this error to its user-facing form, with a remedy.
    pub fn refusal(&self) -> Refusal {
        let refusal =
            |code, remedy: String| Refusal::new(Class::Failed, code, self.to_string()).field("data_dir").remedy(remedy);
        match self {
            Self::InUse { .. } => refusal(
                codes::STORE_IN_USE,
                "stop the other agent; if two hosts run on this machine, give each its own data_dir".into(),
            ),
            Self::Unusable { .. } => refusal(
                codes::STORE_UNUSABLE,
                "free up disk space, repair the file system, or make the agent's user the owner of the directory \
                 (`chown`), then restart the agent"
                    .into(),
            ),
            Self::OtherNode { owner, .. } => refusal(
                codes::STORE_OF_OTHER_NODE,
                format!("give this host its own data_dir, or change its name back to {owner}"),
            ),
            Self::OtherFormat { .. } => {
                refusal(codes::STORE_FORMAT, "run the version of Landfall that wrote this directory".into())
            }
            Self::NotAStore { .. } => refusal(codes::NOT_A_STORE, "set data_dir to an empty directory".into()),
            Self::Damaged { .. } => refusal(
                codes::STORE_DAMAGED,
                "if the site has no other host, restore the whole directory from a backup".into(),
            ),
        }
    }
}
