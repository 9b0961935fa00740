//! What a node's file may change for tests alone.

use std::time::Duration;

use landfall_proto::model::Timing;

use crate::config::Pace;
use crate::config::document::Section;

/// Shortest and longest change set interval for tests, in milliseconds.
const INTERVAL_MS: std::ops::RangeInclusive<u64> = 10..=900_000;
/// How far apart points can be made to be for tests, in milliseconds; 0 is every change set.
const POINT_INTERVAL_MS: std::ops::RangeInclusive<u64> = 0..=900_000;
/// `[testing] lease_ms`: below it a heartbeat is too short for a busy machine, above it nobody waits.
const LEASE_MS: std::ops::RangeInclusive<u64> = 400..=60_000;
/// `[testing] gossip_ms` and `gossip_phi`: what finds a death neither within one missed word nor after a minute.
const GOSSIP_MS: std::ops::RangeInclusive<u64> = 50..=5_000;
const GOSSIP_PHI: std::ops::RangeInclusive<u64> = 2..=64;

/// What only tests and the demo change. Printed when the agent starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Testing {
    /// Change sets are due this often, whatever the relationship says.
    pub interval: Option<Duration>,
    /// Change sets stay as points this far apart, whatever `point_interval` says; 0 makes each one a point.
    pub point_interval: Option<Duration>,
    /// This node tells no sender where a replica went, neither by notice nor by answer: they must ask the CAP.
    pub drop_moved_notices: bool,
    /// A cluster that is founded at this node has this lease for its life, and the clocks that go with it.
    pub lease: Option<Duration>,
    /// This node's gossip.
    pub gossip: Pace,
    /// A point that is read back never gets beyond its first mebibyte, like one of terabytes.
    pub hold_read_back: bool,
    /// This node dials no other site where it has heard it.
    pub never_call_back: bool,
    /// A minute lasts this long where a run waits for a guest, or the rule for a new VM.
    pub minute: Option<Duration>,
    /// A day of kept points and of the history lasts this long.
    pub day: Option<Duration>,
}

impl Testing {
    /// What the section `[testing]` says, where there is one.
    pub(super) fn read(top: &Section<'_, '_>) -> Self {
        let Some(section) = top.section("testing") else { return Self::default() };
        let usual = Pace::default();
        let testing = Self {
            interval: section.integer("interval_ms", INTERVAL_MS).map(Duration::from_millis),
            point_interval: section.integer("point_interval_ms", POINT_INTERVAL_MS).map(Duration::from_millis),
            drop_moved_notices: section.boolean("drop_moved_notices").unwrap_or(false),
            hold_read_back: section.boolean("hold_read_back").unwrap_or(false),
            never_call_back: section.boolean("never_call_back").unwrap_or(false),
            minute: section.integer("minute_ms", INTERVAL_MS).map(Duration::from_millis),
            day: section.integer("day_ms", INTERVAL_MS).map(Duration::from_millis),
            lease: section.integer("lease_ms", LEASE_MS).map(Duration::from_millis),
            gossip: Pace {
                round: section.integer("gossip_ms", GOSSIP_MS).map_or(usual.round, Duration::from_millis),
                phi: section
                    .integer("gossip_phi", GOSSIP_PHI)
                    .and_then(|phi| u32::try_from(phi).ok())
                    .unwrap_or(usual.phi),
            },
        };
        section.finish();
        testing
    }

    /// The consensus clocks of a cluster that is founded at this node.
    pub fn timing(&self) -> Timing {
        let lease = self.lease.and_then(|lease| u64::try_from(lease.as_millis()).ok());
        lease.map_or(Timing::STANDARD, Timing::of_lease)
    }

    /// How long a minute of waiting for a guest or a new VM lasts, in milliseconds.
    pub fn minute_ms(&self) -> u64 {
        self.minute.map_or(60_000, |minute| minute.as_millis() as u64)
    }

    /// How long a day of kept points and of the history lasts, in milliseconds.
    pub fn day_ms(&self) -> u64 {
        self.day.map_or(86_400_000, |day| day.as_millis() as u64)
    }

    /// One line that says what is not as in production; `None` where everything is.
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
