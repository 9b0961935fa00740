//! The `[testing]` section of the configuration file.

use std::time::Duration;

use landfall_proto::model::Timing;

use crate::config::Pace;
use crate::config::document::Section;

/// The allowed range of the replication interval in tests, in milliseconds.
const INTERVAL_MS_RANGE: std::ops::RangeInclusive<u64> = 10..=900_000;
/// The allowed range of the recovery point interval in tests, in milliseconds. 0 keeps every change set.
const POINT_INTERVAL_MS_RANGE: std::ops::RangeInclusive<u64> = 0..=900_000;
/// The allowed range of `lease_ms`. Shorter leases expire on a busy machine, and longer ones are impractical.
const LEASE_MS_RANGE: std::ops::RangeInclusive<u64> = 400..=60_000;
/// The allowed ranges of `gossip_ms` and `gossip_phi`, meant to detect a failure after more than one missed heartbeat
/// but within a minute.
const GOSSIP_MS_RANGE: std::ops::RangeInclusive<u64> = 50..=5_000;
const GOSSIP_PHI_RANGE: std::ops::RangeInclusive<u64> = 2..=64;

/// Overrides for tests and the demo. The agent prints them at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Testing {
    /// Overrides the replication interval of every VM.
    pub interval: Option<Duration>,
    /// Overrides `point_interval`. Zero keeps every change set as a recovery point.
    pub point_interval: Option<Duration>,
    /// Never tell senders that a replica has moved, so that they must ask the client access point (CAP).
    pub drop_moved_notices: bool,
    /// The length of the leader's lease, which is fixed for good when a site is created on this host. The other
    /// consensus timeouts scale with the lease.
    pub lease: Option<Duration>,
    /// This host's gossip timing.
    pub gossip: Pace,
    /// Stall the verification of a recovery point after its first MiB, to simulate a very large point.
    pub hold_read_back: bool,
    /// Never compare volumes between cycles, to simulate a very large one.
    pub hold_comparison: bool,
    /// Connect to other sites only at their listed addresses, never at the source address of their connections.
    pub never_call_back: bool,
    /// The length of a simulated minute, for waits such as those for a guest or for protecting a new VM.
    pub minute: Option<Duration>,
    /// The length of a simulated day, for retention and history.
    pub day: Option<Duration>,
}

impl Testing {
    /// Reads the `[testing]` section, or returns the defaults if it is absent.
    pub(super) fn read(top: &Section<'_, '_>) -> Self {
        let Some(section) = top.section("testing") else { return Self::default() };
        let defaults = Pace::default();
        let testing = Self {
            interval: section.integer("interval_ms", INTERVAL_MS_RANGE).map(Duration::from_millis),
            point_interval: section.integer("point_interval_ms", POINT_INTERVAL_MS_RANGE).map(Duration::from_millis),
            drop_moved_notices: section.boolean("drop_moved_notices").unwrap_or(false),
            hold_comparison: section.boolean("hold_comparison").unwrap_or(false),
            hold_read_back: section.boolean("hold_read_back").unwrap_or(false),
            never_call_back: section.boolean("never_call_back").unwrap_or(false),
            minute: section.integer("minute_ms", INTERVAL_MS_RANGE).map(Duration::from_millis),
            day: section.integer("day_ms", INTERVAL_MS_RANGE).map(Duration::from_millis),
            lease: section.integer("lease_ms", LEASE_MS_RANGE).map(Duration::from_millis),
            gossip: Pace {
                round: section.integer("gossip_ms", GOSSIP_MS_RANGE).map_or(defaults.round, Duration::from_millis),
                phi: section
                    .integer("gossip_phi", GOSSIP_PHI_RANGE)
                    .and_then(|phi| u32::try_from(phi).ok())
                    .unwrap_or(defaults.phi),
            },
        };
        section.finish();
        testing
    }

    /// Returns the consensus timing for a site created on this host.
    pub fn timing(&self) -> Timing {
        let lease = self.lease.and_then(|lease| u64::try_from(lease.as_millis()).ok());
        lease.map_or(Timing::STANDARD, Timing::of_lease)
    }

    /// Returns the length of a minute in milliseconds, which tests may shorten.
    pub fn minute_ms(&self) -> u64 {
        self.minute.map_or(60_000, |minute| minute.as_millis() as u64)
    }

    /// Returns the length of a day in milliseconds, which tests may shorten.
    pub fn day_ms(&self) -> u64 {
        self.day.map_or(86_400_000, |day| day.as_millis() as u64)
    }

    /// Returns a one-line summary of the active overrides, or `None` if there are none.
    pub fn notice(&self) -> Option<String> {
        let mut parts = Vec::new();
        if let Some(interval) = self.interval {
            parts.push(format!("change sets are due every {} ms", interval.as_millis()));
        }
        if let Some(interval) = self.point_interval {
            parts.push(format!("a recovery point is kept every {} ms", interval.as_millis()));
        }
        if self.drop_moved_notices {
            parts.push("notices of moved replicas are dropped".to_owned());
        }
        if self.hold_comparison {
            parts.push("volumes are not compared after a cold start".to_owned());
        }
        if self.hold_read_back {
            parts.push("points are not read back to their end".to_owned());
        }
        if self.never_call_back {
            parts.push("other sites are dialled only at the addresses in their member lists".to_owned());
        }
        parts.extend(self.minute.map(|minute| format!("a minute of waiting lasts {} ms", minute.as_millis())));
        parts.extend(self.day.map(|day| format!("a day lasts {} ms", day.as_millis())));
        if let Some(lease) = self.lease {
            parts.push(format!("a site created on this host has a lease of {} ms", lease.as_millis()));
        }
        if self.gossip != Pace::default() {
            let Pace { round, phi } = self.gossip;
            parts.push(format!("gossip has a round every {} ms, and phi is {phi}", round.as_millis()));
        }
        (!parts.is_empty()).then(|| format!("[testing]: {}", parts.join("; ")))
    }
}
