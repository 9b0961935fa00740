//! Types for the agent's event log, which `event tail` prints.

use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::{NodeName, VmId};
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;

/// The severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// No action is needed.
    Info,
    /// An operator should check this soon.
    Warning,
    /// An operator should check this now.
    Critical,
}

/// One event of `event tail`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Event {
    /// The sequence number since the agent started. A gap means that the client read too slowly and missed events.
    pub id: u64,
    /// When the event occurred.
    pub at: Utc,
    /// The severity of the event.
    pub severity: Severity,
    /// A stable identifier for scripts, such as `owner_changed`.
    pub kind: String,
    /// The affected host, if any.
    pub node: Option<NodeName>,
    /// The affected VM, if any.
    pub vm: Option<VmId>,
    /// A human-readable description.
    pub message: String,
    /// Structured details for scripts.
    pub fields: BTreeMap<String, String>,
}

/// The query parameters of `event tail`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct EventQuery {
    /// The number of past events to send first.
    pub recent: u32,
    /// Whether to keep streaming new events after the past ones.
    pub follow: bool,
}

/// The number of past events that an agent keeps, and the maximum that a client may request.
pub const RECENT_MAX: u32 = 1000;

/// The default number of past events for `event tail`.
pub const RECENT_DEFAULT: u32 = 20;

impl EventQuery {
    /// Creates a query. Fails if `recent` exceeds `RECENT_MAX`.
    pub fn new(recent: Option<u32>, follow: bool) -> Result<Self, Refusal> {
        match recent.unwrap_or(RECENT_DEFAULT) {
            recent @ 0..=RECENT_MAX => Ok(Self { recent, follow }),
            other => Err(Refusal::invalid("recent", &other.to_string(), "request 0 to 1000 events")),
        }
    }
}
