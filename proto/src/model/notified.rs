//! The record of sent alerts. It is committed so that the next owner (leader) does not send them again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::UnixMillis;

/// The open alert conditions that operators have been notified of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notified {
    /// When the last notice was sent.
    pub at: UnixMillis,
    /// The number of consecutive notifications without a new condition.
    pub reminders: u8,
    /// The start time of each condition, by name.
    pub conditions: BTreeMap<String, UnixMillis>,
}

impl Notified {
    /// The limit on both the number of conditions and the length of a name, so that the record fits one log entry.
    pub const MAX: usize = 128;

    /// Returns true if the number of conditions and their names are within `MAX`.
    pub fn fits(&self) -> bool {
        self.conditions.len() <= Self::MAX && self.conditions.keys().all(|name| name.len() <= Self::MAX)
    }
}
