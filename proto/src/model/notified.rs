//! What a cluster has notified its operators of. It is committed, so that the next owner of the CAP does not repeat it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::UnixMillis;

/// The conditions that people know to be open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notified {
    /// When the last notice was sent.
    pub at: UnixMillis,
    /// How many notices in a row had nothing new.
    pub reminders: u8,
    /// Each condition by its name, and when it began.
    pub conditions: BTreeMap<String, UnixMillis>,
}

impl Notified {
    /// The most conditions, and the most bytes of a name: all of them fit into one entry of the log.
    pub const MAX: usize = 128;

    /// Whether it is within those bounds.
    pub fn fits(&self) -> bool {
        self.conditions.len() <= Self::MAX && self.conditions.keys().all(|name| name.len() <= Self::MAX)
    }
}
