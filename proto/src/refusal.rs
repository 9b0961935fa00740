//! Landfall's common error type, with a code, a message, the offending field and a remedy.
//!
//! A [`Refusal`] can be sent over every protocol and is shown to users, so it never contains a secret. A node that
//! returns this error has changed nothing, unless the message says that the outcome is unknown.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::code::Code;
use crate::codes;

/// The category of an error, which determines the command line's exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Class {
    /// The operation failed, but a retry may succeed (exit 1).
    Failed,
    /// The request is invalid (exit 2).
    Usage,
    /// The request was rejected because it could lose data or compromise security (exit 3).
    Refused,
    /// The requested object does not exist (exit 4).
    NotFound,
    /// No quorum, or no node answers (exit 5).
    Unreachable,
}

impl Class {
    /// Returns the command line's exit code for this class.
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Failed => 1,
            Self::Usage => 2,
            Self::Refused => 3,
            Self::NotFound => 4,
            Self::Unreachable => 5,
        }
    }
}

/// An error: a request was rejected, or an operation failed. A failed operation may have done part of its work. If the
/// outcome is unknown because the leader was lost meanwhile, the message says so.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Refusal {
    /// The category, which determines the exit code.
    pub class: Class,
    /// A stable, machine-readable code, such as `stale_epoch`.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub code: String,
    /// A human-readable description that includes the offending value.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub message: String,
    /// The offending field, as the user wrote it.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub field: Option<String>,
    /// The suggested fix.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub remedy: Option<String>,
}

/// The maximum number of characters of peer or user input quoted in a message, to keep log lines short.
const QUOTE_MAX: usize = 128;

/// Quotes `text` for a message, escaping control characters and truncating long input.
pub fn quoted(text: &str) -> String {
    let mut short: String = text.chars().take(QUOTE_MAX).flat_map(char::escape_debug).collect();
    if text.chars().count() > QUOTE_MAX {
        short.push_str("...");
    }
    format!("'{short}'")
}

impl Refusal {
    /// Creates an error with a class, a stable `code` and a message.
    pub fn new(class: Class, code: &str, message: impl Into<String>) -> Self {
        Self { class, code: code.to_owned(), message: message.into(), field: None, remedy: None }
    }

    /// Creates the error for an invalid `value` of `field`. `remedy` describes the valid values.
    pub fn invalid(field: &str, value: &str, remedy: &str) -> Self {
        Self::new(Class::Usage, codes::INVALID_VALUE, format!("{field}: {} is not allowed", quoted(value)))
            .field(field)
            .remedy(remedy)
    }

    /// Creates the error for a missing object of kind `what` called `name`.
    pub fn not_found(what: &str, name: &str) -> Self {
        Self::new(Class::NotFound, codes::NOT_FOUND, format!("there is no {what} {}", quoted(name))).field(what)
    }

    /// Sets the offending field.
    #[must_use]
    pub fn field(mut self, field: &str) -> Self {
        self.field = Some(field.to_owned());
        self
    }

    /// Sets the suggested fix.
    #[must_use]
    pub fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }

    /// The remedy for a protocol mismatch between agents.
    pub const UPGRADE: &str = "the agents' versions may differ too much: upgrade the older one";

    /// Returns true if the request was certainly not applied, so it may be retried in a new session. `attempts` is the
    /// number of times that it was sent.
    ///
    /// An idle session is eventually evicted, after which its requests are rejected as too old. That is only conclusive
    /// on the first attempt. Otherwise an earlier attempt may have been applied, and a retry could apply the request
    /// twice (R6 in ARCHITECTURE.md).
    pub fn never_applied(&self, attempts: u32) -> bool {
        Code::of(self) == Some(Code::TooOld) && attempts == 1
    }

    /// Returns true if retrying the same request may succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(self.class, Class::Failed | Class::Unreachable)
    }

    /// Returns the error for a host or site that is older than version 0.7.0. It is retryable, so that work resumes
    /// after the upgrade.
    pub fn outdated(message: impl Into<String>) -> Self {
        Self::new(Class::Failed, codes::OLDER_VERSION, message.into()).remedy(Self::INSTALL)
    }

    /// The remedy for [`Refusal::outdated`].
    pub const INSTALL: &str = concat!(
        "install Landfall ",
        env!("CARGO_PKG_VERSION"),
        " on every host that runs a version older than 0.7.0; `landfall cluster status` lists the versions of a site"
    );
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.remedy {
            Some(remedy) => write!(f, "; {remedy}"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Refusal {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_is_truncated_and_has_no_control_characters() {
        let line = quoted(&format!("a\nb\u{1b}[31m{}", "x".repeat(400)));
        assert!(!line.contains('\n') && !line.contains('\u{1b}'));
        assert!(line.len() < 200, "{line}");
    }
}
