//! Types with which `landfall notify` reports its deliveries to the agent, and fetches heartbeats.

use serde::{Deserialize, Serialize};

use super::notice::Notice;

/// A way in which notifications leave a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "DeliveryChannel"))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Channel {
    /// Alerts by email.
    Mail,
    /// Alerts through the hook program.
    Hook,
    /// Heartbeats through the hook program.
    Heartbeat,
}

impl Channel {
    /// All channels.
    pub const ALL: &[Self] = &[Self::Mail, Self::Hook, Self::Heartbeat];

    /// Returns the channel's name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Mail => "mail",
            Self::Hook => "hook",
            Self::Heartbeat => "heartbeat",
        }
    }
}

/// The result of one attempt to deliver a notification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DeliveryAttempt {
    /// The channel that was used.
    pub channel: Channel,
    /// Why the attempt failed. Absent if it succeeded.
    pub error: Option<String>,
}

impl DeliveryAttempt {
    /// Creates the result of an attempt, which failed if there is an `error`.
    pub fn new(channel: Channel, error: Option<String>) -> Self {
        Self { channel, error }
    }
}

/// A notifier's report on its deliveries since its last report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DeliveryReport {
    /// The attempts, oldest first.
    pub attempts: Vec<DeliveryAttempt>,
    /// Whether the caller has a hook program, and so can deliver heartbeats.
    pub hook: bool,
    /// Whether the attempts were a test. If so, `hook` is ignored.
    pub test: bool,
}

/// The response to a report on deliveries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HeartbeatDue {
    /// The heartbeat to pass to the hook program, if one is due.
    pub notice: Option<Notice>,
    /// The worst takeover verdict: `ready`, `unproven` or `not_ready`. Absent without a heartbeat or a verdict.
    pub verdict: Option<String>,
}

/// The state of a host's channels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DeliveryStatus {
    /// The channels whose last delivery failed.
    pub failing: Vec<Channel>,
}
