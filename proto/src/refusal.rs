//! Landfall's common error type, with a code, a message, the offending field and a remedy.
//!
//! A [`Refusal`] can be sent over every protocol and is shown to users, so it never contains a secret. A node that
//! returns this error has changed nothing, unless the message says that the outcome is unknown.
//!
//! [`Code`] has the codes that agents match on. Codes are sent as strings, and agents of other versions match on them
//! too, so they must never change. The `codes` module declares the strings for these and all other codes.

use std::fmt;

use serde::{Deserialize, Serialize};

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

macro_rules! typed_codes {
    ($($(#[$doc:meta])* $code:ident = $word:path,)*) => {
        /// An error code that affects control flow.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $($(#[$doc])* $code,)*
        }

        impl Code {
            /// Returns the code's string, as used in a `Refusal`.
            pub const fn word(self) -> &'static str {
                match self {
                    $(Self::$code => $word,)*
                }
            }

            /// Returns the code of `refusal`, or `None` if this enum has no variant for it.
            pub fn of(refusal: &Refusal) -> Option<Self> {
                match refusal.code.as_str() {
                    $($word => Some(Self::$code),)*
                    _ => None,
                }
            }
        }
    };
}

typed_codes! {
    /// The request is too old to tell whether it was applied (R6 in ARCHITECTURE.md).
    TooOld = codes::TOO_OLD,
    /// The proposal or instruction comes from an earlier leader's term.
    StaleTerm = codes::STALE_TERM,
    /// The cluster has no owner (leader), or the owner is unreachable.
    NoQuorum = codes::NO_QUORUM,
    /// The owner (leader) does not consider the VM's sending node to be down.
    SenderNotDown = codes::SENDER_NOT_DOWN,

    /// The cluster has no replica of the VM for the caller.
    NoReplica = codes::NO_REPLICA,
    /// The VM has failed over to this replica.
    FailedOver = codes::FAILED_OVER,
    /// Another cluster is the replica's primary.
    OtherPrimary = codes::OTHER_PRIMARY,
    /// The replica was created under another trust group.
    WrongTrustGroup = codes::WRONG_TRUST_GROUP,
    /// No authorization entry allows the primary.
    UnauthorizedPrimary = codes::UNAUTHORIZED_PRIMARY,
    /// The cluster accepts no replicas.
    ReplicationDisabled = codes::REPLICATION_DISABLED,
    /// The clusters are not paired.
    UnknownPeer = codes::UNKNOWN_PEER,
    /// The addresses of an invitation belong to another cluster now.
    OtherCluster = codes::OTHER_CLUSTER,
    /// The VM's primary cluster has not handed the VM over.
    NotYielded = codes::NOT_YIELDED,

    /// Replication is paused at the replica site.
    PausedAtReplica = codes::PAUSED_AT_REPLICA,
    /// The VM needs a resync, which is waiting for its time window.
    ResyncRequired = codes::RESYNC_REQUIRED,
    /// A disk has grown, and its replica is being made larger.
    DiskGrowing = codes::DISK_GROWING,

    /// Applying the change set does not produce the expected root hash.
    RootMismatch = codes::ROOT_MISMATCH,
    /// The change set is based on a different recovery point than the replica has.
    BaseMismatch = codes::BASE_MISMATCH,
    /// The change set is not newer than the newest recovery point.
    StaleSequence = codes::STALE_SEQUENCE,
    /// The root hash of the change set's point does not match the hashes of its disks.
    BadRoot = codes::BAD_ROOT,
    /// An extent has an invalid position or does not match its hash.
    BadExtent = codes::BAD_EXTENT,
    /// The change set resumes at an offset that staging has not reached.
    BadResume = codes::BAD_RESUME,
    /// The change set ended before all its extents arrived.
    ExtentsMissing = codes::EXTENTS_MISSING,
    /// A disk's size differs from the announced size.
    Resized = codes::RESIZED,

    /// The replica is open elsewhere on its node.
    ReplicaInUse = codes::REPLICA_IN_USE,
    /// The replica was assigned to a host again after the epoch that the request names.
    StaleEpoch = codes::STALE_EPOCH,
    /// The copy differs from the replica host's latest listing.
    NotListed = codes::NOT_LISTED,
    /// A change set is staged and neither applied nor dropped yet.
    StagedPending = codes::STAGED_PENDING,

    /// A file of a replica is damaged.
    Damaged = codes::DAMAGED,
    /// An image is damaged or has an unsupported format.
    BadImage = codes::BAD_IMAGE,
    /// A file is missing.
    MissingFile = codes::MISSING_FILE,
    /// The agent's user has no permission to access a file.
    PermissionDenied = codes::PERMISSION_DENIED,
    /// A file system is out of disk space.
    DiskFull = codes::DISK_FULL,
    /// A file system is mounted read-only.
    ReadOnly = codes::READ_ONLY,
    /// A disk reported an I/O error.
    IoError = codes::IO_ERROR,

    /// Another job is running on the VM.
    VmBusy = codes::VM_BUSY,
    /// Writes to large disks of the VM are not tracked, so each recovery point would read them in full.
    UntrackedDisk = codes::UNTRACKED_DISK,
    /// The VM service does not support the operation.
    NotSupported = codes::NOT_SUPPORTED,
    /// The VM's images have not been measured yet. Retry shortly.
    NotMeasured = codes::NOT_MEASURED,
    /// Another process holds the lock on an image.
    ImageLocked = codes::IMAGE_LOCKED,
}

/// When a finding alerts. Declared beside its code; a critical finding without a declaration is `Alerts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alert {
    /// After `notify_after`.
    Alerts,
    /// Without delay, because the condition never clears automatically.
    AlertsAtOnce,
    /// After three times `notify_after`, because the condition is normal for some minutes, or a more precise finding
    /// usually replaces it.
    AlertsLate,
}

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
