//! Types for alerts (notices). The agent decides when to send one, and `landfall notify` polls for and delivers it.

use serde::{Deserialize, Serialize};

use crate::shapes::doctor::{Finding, Level};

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
    pub findings: Vec<Finding>,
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
