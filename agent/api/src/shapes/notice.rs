//! Types for alerts (notices) and heartbeats. The agent decides when to send one. `landfall notify` polls for it,
//! delivers it, and reports the result.

use landfall_proto::id::Fqdn;
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;
use crate::shapes::doctor::{Level, Problem};

/// The request of `notify --silence`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SilenceRequest {
    /// For how long from now, up to a week. Zero ends the silence.
    pub seconds: u64,
    /// The paired site whose alerts are held back. Null means all alerts.
    #[serde(default)]
    pub peer: Option<Fqdn>,
}

/// A time during which alerts are held back, except for split brain, corruption and unusual change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Silence {
    /// The paired site whose alerts are held back. Null means all alerts.
    pub peer: Option<Fqdn>,
    /// When the silence ends. What is still open alerts then.
    pub until: Utc,
}

impl std::fmt::Display for Silence {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.peer {
            Some(peer) => write!(out, "alerts about {peer} are silenced until {}", self.until),
            None => write!(out, "alerts are silenced until {}", self.until),
        }
    }
}

/// A poll for a pending alert.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct NoticePoll {
    /// Whether the caller has a hook program. Without any recipient, the agent runs no checks.
    pub hook: bool,
    /// Whether the caller can send mail. Without a hook or `notify_mail`, alerts then go to root.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sendmail: bool,
    /// Whether the alert in the previous response was delivered. If not, the agent repeats it.
    pub delivered: bool,
    /// Requests a test alert, without changing any state.
    pub test: bool,
    /// With `test`: leaves the test alert for this host's notifier, which receives it with its next poll.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub queue: bool,
}

/// The response to a poll for alerts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NoticeDue {
    /// The alert to deliver, if any.
    pub notice: Option<Notice>,
    /// The recipients of mail: the value of the `notify_mail` setting, or root if alerts would reach nobody else.
    pub mail: Option<String>,
    /// How long to wait before polling again.
    pub again_seconds: u64,
    /// A queued test alert, to deliver once on every channel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test: Option<Notice>,
}

/// An alert for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Notice {
    /// The severity of the worst finding, or `ok` if all problems are resolved.
    pub level: Level,
    /// A one-line summary.
    pub subject: String,
    /// The whole message.
    pub text: String,
    /// The unresolved findings, most severe first.
    pub findings: Vec<Problem>,
}

/// Finds the `sendmail` program in `PATH` or `/usr/sbin`.
pub fn sendmail() -> Option<std::path::PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(["/usr/sbin".into()]);
    folders.map(|folder| folder.join("sendmail")).find(|program| program.exists())
}

/// The remedy for a missing `sendmail`.
pub const INSTALL_SENDMAIL: &str =
    "install and configure a mail program, for example with `apt install msmtp-mta` or `dnf install postfix`";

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
