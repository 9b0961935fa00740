//! The type configuration for openraft. Members are identified by ID only; the transport looks up their addresses in
//! the committed state.

use std::io::Cursor;

use landfall_proto::id::Position;
use landfall_proto::model::{Answer, Proposal};
use serde::{Deserialize, Serialize};

use super::runtime::NodeRuntime;

/// The result of applying a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The entry's position in the log.
    pub position: Position,
    /// The result of the entry's command.
    pub answer: Answer,
}

openraft::declare_raft_types!(
    /// The openraft type configuration.
    pub Types:
        D = Proposal,
        R = Applied,
        NodeId = u64,
        Node = openraft::EmptyNode,
        Entry = openraft::Entry<Types>,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = NodeRuntime,
);

pub(super) type LogId = openraft::LogId<u64>;
pub(super) type Vote = openraft::Vote<u64>;
pub(super) type LogEntry = openraft::Entry<Types>;
pub(super) type Membership = openraft::StoredMembership<u64, openraft::EmptyNode>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<u64, openraft::EmptyNode>;
pub(super) type StorageError = openraft::StorageError<u64>;
pub(super) type StorageIOError = openraft::StorageIOError<u64>;
pub(super) type Raft = openraft::Raft<Types>;
