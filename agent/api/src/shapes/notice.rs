//! Word on trouble, between the agent, which decides on it, and `landfall notify`, which delivers it.

use serde::{Deserialize, Serialize};

use crate::shapes::doctor::{Finding, Level};

/// Asks whether a notice is due.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct NoticePoll {
    /// Whether the caller has a hook program. With neither that nor `notify_mail` nothing is checked.
    pub hook: bool,
    /// Whether the notice of the last answer has reached somebody. If not, it comes again.
    pub delivered: bool,
    /// Asks for a trial notice, and changes nothing.
    pub test: bool,
}

/// The answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NoticeDue {
    /// What is to be delivered now.
    pub notice: Option<Notice>,
    /// The setting `notify_mail`.
    pub mail: Option<String>,
    /// When to ask again.
    pub again_seconds: u64,
}

/// One message to operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Notice {
    /// That of the worst finding; `ok` if all is over.
    pub level: Level,
    /// One line.
    pub subject: String,
    /// The whole message.
    pub text: String,
    /// What is open, the worst first.
    pub findings: Vec<Finding>,
}

/// The sendmail program of this machine.
pub fn sendmail() -> Option<std::path::PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(["/usr/sbin".into()]);
    folders.map(|folder| folder.join("sendmail")).find(|program| program.exists())
}

/// What helps if there is none.
pub const INSTALL_SENDMAIL: &str =
    "install and configure a mail program, for example with `apt install msmtp-mta` or `dnf install postfix`";
