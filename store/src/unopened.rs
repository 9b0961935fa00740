//! Why a store does not open, and what to do about it.

use std::path::PathBuf;

use landfall_proto::id::NodeName;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::durable_sled::FORMAT;

/// Why a store could not be opened. Nothing in the folder was changed by us.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has it open.
    #[error("{} is open in another process", .folder.display())]
    InUse {
        /// The folder.
        folder: PathBuf,
    },
    /// The system does not let this process have it.
    #[error("{} cannot be used: {why}", .folder.display())]
    Unusable {
        /// The folder.
        folder: PathBuf,
        /// What the system says.
        why: String,
    },
    /// It belongs to a node of another name.
    #[error("{} holds the data of host {owner}, not of {node}", .folder.display())]
    OtherNode {
        /// The folder.
        folder: PathBuf,
        /// Whose it is.
        owner: String,
        /// The node that was to open it.
        node: NodeName,
    },
    /// Its layout is one that this version does not know.
    #[error("{} has store format {found}; this version supports only format {FORMAT}", .folder.display())]
    OtherFormat {
        /// The folder.
        folder: PathBuf,
        /// What it has.
        found: String,
    },
    /// There are files in the folder, but no store.
    #[error("{} is not empty and does not contain a Landfall state database", .folder.display())]
    NotAStore {
        /// The folder.
        folder: PathBuf,
    },
    /// It is damaged, and its journal does not bring it back.
    #[error("cannot open the state database in {}: {why}", .folder.display())]
    Damaged {
        /// The folder.
        folder: PathBuf,
        /// What went wrong.
        why: String,
    },
}

impl OpenError {
    /// The error as it is shown, with what to do.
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
