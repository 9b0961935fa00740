//! Detects two hosts that use the same node key.
//!
//! A node has one address at a time, but the address can change, for example while a site uses its backup link. A key
//! therefore counts as duplicated only if traffic keeps arriving from two addresses. Only connections to the same local
//! address are compared, because a multihomed node may use a different source address for each destination.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::Fingerprint;
use landfall_proto::limits::KEEP_ALIVE;
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;
use serde::{Deserialize, Serialize};

use landfall_api::shapes::doctor::Problem;

use crate::codes;

/// How long an alarm stays active after the duplicate was last seen.
pub const ALARM_LIFETIME: Duration = Duration::from_secs(120);

/// An address counts as in use until it has been idle for this long. Two addresses must also overlap for this long, so
/// that a brief switch between links raises no alarm.
const ADDRESS_IDLE_TIMEOUT: Duration = KEEP_ALIVE.saturating_add(Duration::from_secs(4));

/// Maximum number of addresses tracked per key. Two are enough for an alarm.
const ADDRESSES_MAX: usize = 8;

/// Maximum number of tracked keys, which exceeds the number of members and peers.
const KEYS_MAX: usize = 4096;

/// A connection that has received data since the last check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveLink {
    /// The remote node's key.
    pub key: Fingerprint,
    /// The name of the node that the key belongs to, according to the member lists.
    pub who: String,
    /// This node's address.
    pub local_address: String,
    /// The remote node's address.
    pub remote_address: String,
}

/// A key that two hosts use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DuplicateKey {
    /// The name of the node that the key belongs to.
    pub who: String,
    /// The addresses from which the key is used.
    pub addresses: Vec<String>,
}

#[derive(Clone, Copy, Debug)]
struct ActivePeriod {
    first: Time,
    last: Time,
}

/// Tracks the addresses from which each key was recently used.
#[derive(Clone, Debug, Default)]
pub struct DuplicateKeyDetector {
    activity: BTreeMap<(Fingerprint, String), BTreeMap<String, ActivePeriod>>,
    alarms: BTreeMap<Fingerprint, (DuplicateKey, Time)>,
}

impl DuplicateKeyDetector {
    /// Records the connections that were active since the last check, and returns any new alarms.
    pub fn check(&mut self, links: &[ActiveLink], now: Time) -> Vec<DuplicateKey> {
        self.activity.retain(|_, periods| {
            periods.retain(|_, period| now.since(period.last) < ADDRESS_IDLE_TIMEOUT);
            !periods.is_empty()
        });
        self.alarms.retain(|_, (_, last)| now.since(*last) < ALARM_LIFETIME);
        let mut new_alarms = Vec::new();
        for link in links {
            let key = (link.key, link.local_address.clone());
            if !self.activity.contains_key(&key) && self.activity.len() >= KEYS_MAX {
                continue;
            }
            let periods = self.activity.entry(key).or_default();
            let previous_period = periods.get(&link.remote_address).copied();
            let other_address = previous_period.and_then(|previous_period| {
                let overlap = |period: &ActivePeriod| period.last.since(period.first.max(previous_period.first));
                let other = periods.iter().find(|(address, period)| {
                    **address != link.remote_address && overlap(period) > ADDRESS_IDLE_TIMEOUT
                });
                other.map(|(address, _)| address.clone()).filter(|_| !planted::is(Bug::TwinsUnheard))
            });
            let period = ActivePeriod { first: previous_period.map_or(now, |previous| previous.first), last: now };
            if previous_period.is_some() || periods.len() < ADDRESSES_MAX {
                periods.insert(link.remote_address.clone(), period);
            }
            if let Some(other_address) = other_address {
                let mut addresses = vec![link.remote_address.clone(), other_address];
                addresses.sort();
                let duplicate = DuplicateKey { who: link.who.clone(), addresses };
                if self.alarms.insert(link.key, (duplicate.clone(), now)).is_none() {
                    new_alarms.push(duplicate);
                }
            }
        }
        new_alarms
    }

    /// Returns the active alarms.
    pub fn active_alarms(&self) -> impl Iterator<Item = &DuplicateKey> {
        self.alarms.values().map(|(duplicate, _)| duplicate)
    }
}

/// Returns a critical `doctor` finding for each pair of reporting node and duplicate key.
pub fn findings(duplicates: &[(String, DuplicateKey)]) -> Vec<Problem> {
    let finding = |(heard_by, duplicate): &(String, DuplicateKey)| {
        let DuplicateKey { who, addresses } = duplicate;
        Problem::critical(codes::IDENTITY_TWICE, who, message(heard_by, addresses), remedy(who))
    };
    duplicates.iter().map(finding).collect()
}

fn message(heard_by: &str, addresses: &[String]) -> String {
    format!(
        "another machine has a copy of the host's key: {heard_by} receives messages with that key from {} at the \
         same time",
        addresses.join(" and ")
    )
}

/// Returns instructions for replacing the duplicated key of the node `host_name`.
pub fn remedy(host_name: &str) -> String {
    let node = host_name.split('.').next().unwrap_or(host_name);
    format!(
        "find out which machine is the real host; run `landfall node remove {node}` at its site to revoke the \
         key; then run `landfall cluster leave --force` and `landfall cluster join TOKEN` on the real host to \
         give it a new key"
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn heard(there: &str) -> ActiveLink {
        ActiveLink {
            key: Fingerprint([7; 32]),
            who: "r3".into(),
            local_address: "10.0.0.1".into(),
            remote_address: there.into(),
        }
    }

    /// Runs one check for each list of remote addresses, and returns the index of the first that raises an alarm.
    fn alarm(looks: &[&[&str]]) -> Option<usize> {
        let mut detector = DuplicateKeyDetector::default();
        looks.iter().enumerate().find_map(|(at, look)| {
            let heard: Vec<ActiveLink> = look.iter().map(|there| heard(there)).collect();
            let fresh = detector.check(&heard, Time(Duration::from_secs(100 + 2 * at as u64)));
            (!fresh.is_empty()).then_some(at)
        })
    }

    const A: &str = "10.0.0.3:7443";
    const B: &str = "10.0.0.66:40000";

    #[test]
    fn node_key_used_from_two_ips_at_once_raises_alarm_but_an_ip_change_does_not() {
        assert_eq!(alarm(&[&[A], &[A], &[], &[A], &[A]]), None, "silent for a while");
        assert_eq!(
            alarm(&[&[A], &[A, B], &[B], &[B]]),
            None,
            "moved: what was on its way is heard beside the new address"
        );
        let looks = ADDRESS_IDLE_TIMEOUT.as_secs().div_ceil(2) as usize;
        assert!(alarm(&vec![&[A, B][..]; looks + 3]).is_some(), "both go on");
        assert!(alarm(&[&[A][..], &[B]].repeat(looks + 2)).is_some(), "each shuts the other one's connection");
        for away in 0..30 {
            let (first, backup, both): (&[&str], &[&str], &[&str]) = (&[A], &[B], &[A, B]);
            let clean = [vec![first; 20], vec![backup; away], vec![first; 20]].concat();
            assert_eq!(alarm(&clean), None, "{away} looks on a backup line");
            let late = [vec![first; 20], vec![both], vec![backup; away], vec![both], vec![first; 20]].concat();
            assert_eq!(alarm(&late), None, "{away} looks on a backup line, and what was on its way");
        }
    }

    #[test]
    fn duplicate_key_alarm_ignores_multihoming_fires_once_and_clears() {
        let mut detector = DuplicateKeyDetector::default();
        let other = ActiveLink { local_address: "192.168.0.1".into(), ..heard(B) };
        for second in 0..60 {
            let fresh = detector.check(&[heard(A), other.clone()], Time(Duration::from_secs(1000 + second)));
            assert!(fresh.is_empty());
        }
        let at = |second: u64| Time(Duration::from_secs(2000 + second));
        let fresh = (0..60).flat_map(|second| detector.check(&[heard(A), heard(B)], at(second)));
        assert_eq!(fresh.count(), 1, "reported once");
        assert_eq!(detector.active_alarms().count(), 1);
        detector.check(&[heard(A)], at(200));
        assert_eq!(detector.active_alarms().count(), 0);
        let finding =
            &findings(&[("r1".into(), DuplicateKey { who: "r3".into(), addresses: vec![A.into(), B.into()] })])[0];
        assert!(finding.message.contains(B) && finding.remedy.contains("landfall node remove r3"));
    }

    proptest! {
        /// After each move, packets in flight may arrive once more from the old address.
        #[test]
        fn repeated_address_changes_raise_no_duplicate_key_alarm(stays in prop::collection::vec((1usize..5, 0usize..4, any::<bool>()), 1..12)) {
            let names: Vec<String> = (0..stays.len()).map(|number| format!("10.0.0.{number}:7443")).collect();
            let mut looks: Vec<Vec<&str>> = Vec::new();
            for (number, (heard, silent, late)) in stays.iter().enumerate() {
                let here = names[number].as_str();
                let first = if *late && number > 0 { vec![here, names[number - 1].as_str()] } else { vec![here] };
                looks.push(first);
                looks.extend((1..*heard).map(|_| vec![here]));
                // Late packets arrive before the node goes silent.
                let silent = if stays.get(number + 1).is_some_and(|(_, _, late)| *late) { 0 } else { *silent };
                looks.extend((0..silent).map(|_| Vec::new()));
            }
            let looks: Vec<&[&str]> = looks.iter().map(Vec::as_slice).collect();
            prop_assert_eq!(alarm(&looks), None);
        }
    }
}
