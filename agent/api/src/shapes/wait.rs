//! The time limit for waiting until a request takes effect, and the error when it expires.

use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use crate::codes;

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
