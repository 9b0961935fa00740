//! Types for the agent's event log, which `event tail` prints, and for the stored history of `event list`.

mod month;

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, NodeName, VmId};
use serde::{Deserialize, Serialize};

pub use self::month::{GapCause, Month, MonthQuery, MonthReport, ReportedDay, ReportedRun, ReportedVm, RpoGap};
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

/// The kind of the event that records a user's request to change something.
pub const REQUEST_KIND: &str = "request";

/// The kind of the event that records the result of a run.
pub const RUN_ENDED_KIND: &str = "run_ended";

impl Event {
    /// Returns true if the event records a user's request.
    pub fn is_request(&self) -> bool {
        self.kind == REQUEST_KIND
    }
}

/// An event as a host has stored it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StoredEvent {
    /// The fields that `event tail` also shows.
    #[serde(flatten)]
    pub event: Event,
    /// The host that recorded the event.
    pub recorded_by: NodeName,
    /// The name that the affected VM had at the time, if it was replicated.
    pub vm_name: Option<String>,
    /// The other sites that the event concerns, directly or through a VM or a run.
    pub peers: BTreeSet<Fqdn>,
}

/// The response to `event list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EventList {
    /// The newest matching events of all hosts, oldest first.
    pub events: Vec<StoredEvent>,
    /// Whether the limit has left older events out.
    pub has_older: bool,
    /// The hosts whose events are missing, in whole or in part.
    pub missing: Vec<MissingHost>,
}

/// A host whose events could not be read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MissingHost {
    /// The host's name.
    pub node: NodeName,
    /// Why its events could not be read.
    pub reason: String,
}

/// The query parameters of `event list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HistoryQuery {
    /// Omits events before this time.
    pub since: Option<Utc>,
    /// Omits events at or after this time.
    pub until: Option<Utc>,
    /// Omits events that do not concern this site.
    pub peer: Option<Fqdn>,
    /// The maximum number of events.
    pub limit: usize,
}

/// The default number of events for `event list`.
pub const LIST_DEFAULT: u64 = 1000;

/// The most events that a client may list at once. At their usual size, they fill an eighth of its response limit.
pub const LIST_MAX: u64 = 10_000;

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
