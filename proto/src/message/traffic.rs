//! Byte counters for replication traffic.

use serde::{Deserialize, Serialize};

/// The replication traffic of a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// Bytes of disk content before compression, excluding zeroes.
    pub sent_bytes: u64,
    /// Bytes of all session frames in both directions, including hashes and control messages. Excludes QUIC's overhead
    /// of about 3 %.
    pub wire_bytes: u64,
}

impl Traffic {
    /// Returns the sum of both counters.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            sent_bytes: self.sent_bytes.saturating_add(other.sent_bytes),
            wire_bytes: self.wire_bytes.saturating_add(other.wire_bytes),
        }
    }

    /// Returns the traffic since the earlier reading `before`.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        Self {
            sent_bytes: self.sent_bytes.saturating_sub(before.sent_bytes),
            wire_bytes: self.wire_bytes.saturating_sub(before.wire_bytes),
        }
    }
}
