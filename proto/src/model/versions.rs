//! The version of a VM that an unplanned failover has left behind, and whether it is in production.

use serde::{Deserialize, Serialize};

use super::PromotionId;
use crate::id::UnixMillis;
use crate::level::{Form, Since};

/// What a site knows about the version of a VM that an unplanned failover left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The failover.
    pub id: PromotionId,
    /// At the site that the VM left: when the failover began by this site's clock, once the other site has reported it.
    pub failed_over_at: Option<UnixMillis>,
    /// Set if that version may be in production.
    pub second: Option<SecondVersion>,
}

/// The time of a failover, by the clock of the site that uses this value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverTime {
    /// The failover began at this time.
    At(UnixMillis),
    /// The failover began after the VM was last replicated, and before this time.
    Before(UnixMillis),
}

/// Why the disks that an unplanned failover left behind may be in production, and so are more than an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecondVersion {
    /// The VM kept running through the failover.
    RanThrough,
    /// Since the failover, the old copy was started other than by its host's boot, or has run for an hour.
    RanLong,
    /// An operator has chosen this version over the failover, whose site did not follow that choice.
    Chosen,
    /// It may be in production for one of the first two reasons, but has run for less time than the failed-over VM.
    RanShorter(Form<10>),
}

/// What one version of a VM has done since a failover, on one host or at a whole site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionActivity {
    /// Whether it was running when the failover began, and kept running.
    pub ran_through: bool,
    /// How long it has run since.
    pub ran_millis: u64,
    /// How much its guest has written that was not replicated, or `None` if that is unknown.
    pub written_bytes: Option<u64>,
    /// Whether it is running now.
    pub is_running: bool,
    /// Whether it may also have run unobserved.
    pub has_gaps: bool,
    /// Whether it was started since, other than by its host's boot.
    pub was_started: Since<10, bool>,
}
