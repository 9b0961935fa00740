//! How long a caller waits until its request has taken effect.

use std::time::Duration;

use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use crate::codes;

/// How long to wait for the effect of a request, in whole seconds from 1 to [`WaitSeconds::MAX`].
///
/// A request without one is answered as soon as it is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "u64", into = "u64")]
pub struct WaitSeconds(u64);

impl WaitSeconds {
    /// The longest wait, seven days: the time an initial copy over a thin line may take. Past it the caller asks again.
    pub const MAX: u64 = 7 * 24 * 3600;

    /// The wait as a duration.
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

/// The answer if the wait ended first. `committed` says what was changed, `missing` what had not happened yet. Unlike
/// every other refusal, this one does not mean that nothing was changed.
pub fn timed_out(committed: &str, missing: &str, wait: WaitSeconds) -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::TIMED_OUT,
        format!("{committed}; timed out after waiting {} s: {missing}", wait.0),
    )
    .field("wait_seconds")
    .remedy("the operation continues in the background. Check again later, or wait longer with --timeout")
}
