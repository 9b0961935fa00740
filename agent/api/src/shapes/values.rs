//! Single values with a format of their own: timestamps, hashes, fingerprints, time limits, failover steps and sender
//! activities. Steps and activities are sent as strings, so that values from other versions pass through.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use data_encoding::HEXLOWER_PERMISSIVE;
use jiff::Timestamp;
use landfall_proto::display::format_duration;
use landfall_proto::id::{Fingerprint, Root, UnixMillis};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use crate::codes;

/// A time in RFC 3339 UTC with milliseconds, such as `2026-11-22T18:42:41.250Z`. For display, not for ordering events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct Utc(pub UnixMillis);

impl From<UnixMillis> for Utc {
    fn from(time: UnixMillis) -> Self {
        Self(time)
    }
}

impl fmt::Display for Utc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Clamp times beyond the year 9999 instead of failing.
        let millis = i64::try_from(self.0.0).unwrap_or(i64::MAX);
        let time = Timestamp::from_millisecond(millis).unwrap_or(Timestamp::MAX);
        write!(f, "{time:.3}")
    }
}

impl FromStr for Utc {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        let time = text.parse::<Timestamp>().ok().and_then(|time| u64::try_from(time.as_millisecond()).ok());
        time.map(|millis| Self(UnixMillis(millis))).ok_or_else(|| {
            Refusal::invalid("time", text, "specify a UTC time in RFC 3339 format, such as 2026-11-22T18:42:41Z")
        })
    }
}

impl TryFrom<String> for Utc {
    type Error = Refusal;
    fn try_from(text: String) -> Result<Self, Refusal> {
        text.parse()
    }
}

impl From<Utc> for String {
    fn from(time: Utc) -> Self {
        time.to_string()
    }
}

macro_rules! hashes {
    ($($(#[$doc:meta])* $name:ident, $inner:ident, $field:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(pub $inner);

        impl From<$inner> for $name {
            fn from(hash: $inner) -> Self { Self(hash) }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { self.0.fmt(f) }
        }

        impl TryFrom<String> for $name {
            type Error = Refusal;
            fn try_from(text: String) -> Result<Self, Refusal> {
                let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
                bytes.map(|bytes| Self($inner(bytes)))
                    .ok_or_else(|| Refusal::invalid($field, &text, "specify 64 hex digits"))
            }
        }

        impl From<$name> for String {
            fn from(hash: $name) -> Self { hash.to_string() }
        }
    )*};
}

hashes! {
    /// The content root of a recovery point, as 64 hex digits.
    RootHex, Root, "root";
    /// The BLAKE3 fingerprint of a key, as 64 hex digits.
    KeyHex, Fingerprint, "key";
}

macro_rules! words {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$doc])* $variant,)*
        }

        impl $name {
            /// Returns the string used in messages and output.
            pub const fn word(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)*
                }
            }

            /// Parses `word`, returning `None` if this version does not know it.
            pub fn of(word: &str) -> Option<Self> {
                match word {
                    $($word => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

words! {
    /// The progress of a failover: the `step` field of `failover status`.
    Step {
        /// There is no failover.
        None = "none",
        /// The VM's images are being created.
        Preparing = "preparing",
        /// The VM is being started.
        Starting = "starting",
        /// The VM is running.
        Running = "running",
        /// The VM's images are ready, but the VM is not running.
        Stopped = "stopped",
        /// The VM is being stopped.
        Stopping = "stopping",
        /// The VM's last changes are being sent.
        Sending = "sending",
        /// The VM is off and fully replicated, and is waiting for the other VMs of its site.
        Held = "held",
        /// This site has released the right to run the VM.
        Released = "released",
        /// This site is asking the other site to decline the right to run the VM.
        Recalling = "recalling",
        /// The other site has taken the right to run the VM.
        Departed = "departed",
        /// The failover is final.
        Completed = "completed",
        /// This site is asking the other site to store a replica.
        Reversing = "reversing",
        /// This site's version of the VM is being set aside as a branch.
        Abandoning = "abandoning",
        /// The VM's old disks are being converted into a replica.
        Returning = "returning",
        /// The other site runs a diverged version of the VM (split brain).
        Branched = "branched",
        /// The VM stays off here, because the other site's version was kept.
        Yielded = "yielded",
        /// It is not known which site may run the VM.
        Unknown = "unknown",
    }
}

impl Step {
    /// Returns true if a VM at this step has not started yet.
    pub fn is_starting(self) -> bool {
        matches!(self, Self::Preparing | Self::Starting)
    }
}

words! {
    /// The current activity of a sender: the `activity` field of `vm show`.
    Activity {
        /// The sender has just started.
        Starting = "starting",
        /// The sender is asking the other site which host has the replica.
        Locating = "locating",
        /// The sender is asking the other site to create a replica.
        Placing = "placing",
        /// The initial replication is waiting for its scheduled time.
        Scheduled = "scheduled",
        /// The initial replication is queued behind those of other VMs.
        Queued = "queued",
        /// Whole disks are being sent.
        Copying = "copying",
        /// A resync is comparing the disks with the replica.
        Comparing = "comparing",
        /// Changes are being read.
        Capturing = "capturing",
        /// Changes are being sent.
        Sending = "sending",
        /// The next cycle is not due yet.
        Waiting = "waiting",
        /// The last cycle has failed.
        Retrying = "retrying",
        /// An operator has paused replication.
        Paused = "paused",
    }
}

/// How long to wait for a request to take effect, in whole seconds from 1 to [`WaitSeconds::MAX`].
///
/// A request without a wait returns as soon as it is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "u64", into = "u64")]
pub struct WaitSeconds(u64);

impl WaitSeconds {
    /// The maximum wait, seven days, which allows for an initial replication over a slow link. Ask again to wait
    /// longer.
    pub const MAX: u64 = 7 * 24 * 3600;

    /// Returns the wait as a `Duration`.
    pub const fn duration(self) -> Duration {
        Duration::from_secs(self.0)
    }
}

impl TryFrom<u64> for WaitSeconds {
    type Error = Refusal;
    fn try_from(seconds: u64) -> Result<Self, Refusal> {
        if (1..=Self::MAX).contains(&seconds) {
            return Ok(Self(seconds));
        }
        let remedy = "specify 1 second to 7 days (604800), or omit the value to return without waiting";
        Err(Refusal::invalid("wait_seconds", &seconds.to_string(), remedy))
    }
}

impl From<WaitSeconds> for u64 {
    fn from(wait: WaitSeconds) -> Self {
        wait.0
    }
}

/// Returns the error for an expired wait. `committed` describes what was changed, and `missing` what is still pending.
/// Unlike other errors, this one does not imply that nothing was changed.
pub fn timed_out(committed: &str, missing: &str, wait: WaitSeconds) -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::TIMED_OUT,
        format!("{committed}; timed out after waiting {}: {missing}", format_duration(wait.0)),
    )
    .field("wait_seconds")
    .remedy("the operation continues in the background. Check again later, or wait longer with --timeout")
}
