//! Per-VM replication counters for the monitoring window, stored next to each sender's indexes.
//!
//! The counters survive an agent restart. The file is not synced, so a power failure may lose the last cycles. Besides
//! statistics, it records the last completed resync request; losing that only repeats the resync.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_api::events::Happening;
use landfall_api::shapes::Utc;
use landfall_proto::codec;
use landfall_proto::id::{Position, SenderEpoch, UnixMillis, VmId};
use landfall_proto::message::control::{Statistics, Traffic};
use landfall_proto::model::Primary;
use landfall_replica::image::durable;
use landfall_store::State;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::decide::send::monitoring_window;
use crate::decide::send::monitoring_window::{CompletedCycle, Window};
use crate::node::Node;
use crate::node::workers::blocking::blocking;

/// The persistent counters of one VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SavedCounters {
    /// When replication was enabled. Identifies the relationship to which the counters belong.
    relationship: UnixMillis,
    /// The epoch of the sender that collected `statistics`.
    sender: SenderEpoch,
    /// The counters of the current monitoring window, or `None` before the first window starts.
    statistics: Option<Statistics>,
    /// The last resync request that was carried out.
    resynced: Option<Position>,
    /// This node's traffic in this relationship, across all sender epochs.
    traffic: Traffic,
    /// The traffic that other nodes have reported.
    elsewhere: Traffic,
}

/// One sender's counters. Clones share their state.
#[derive(Clone, Debug)]
pub struct Counters {
    state: Arc<Mutex<SavedCounters>>,
    loaded: Arc<Mutex<bool>>,
}

impl Counters {
    pub(crate) fn new(primary: &Primary) -> Self {
        let values = SavedCounters {
            relationship: primary.created_at,
            sender: primary.sender_epoch,
            ..SavedCounters::default()
        };
        Self { state: Arc::new(Mutex::new(values)), loaded: Arc::default() }
    }

    /// Inherits the traffic and resync state from the counters of an `earlier` sender epoch.
    fn inherit_from(&self, earlier: &Self) {
        let (was_loaded, previous) = (*earlier.loaded.lock(), earlier.state.lock().clone());
        let mut values = self.state.lock();
        if was_loaded && previous.relationship == values.relationship {
            values.traffic = previous.traffic;
            values.elsewhere = previous.elsewhere;
            values.resynced = previous.resynced;
            *self.loaded.lock() = true;
        }
    }

    /// Restores the saved counters of this relationship. Window statistics are restored only for the same sender epoch.
    pub async fn load(&self, folder: &Path) {
        if std::mem::replace(&mut *self.loaded.lock(), true) {
            return;
        }
        let path = folder.join(FILE);
        let read = blocking(move || Ok(std::fs::read(&path).unwrap_or_default())).await.unwrap_or_default();
        let Ok(saved) = codec::decode::<SavedCounters>(&read) else { return };
        let mut values = self.state.lock();
        if saved.relationship != values.relationship {
            return;
        }
        values.resynced = saved.resynced;
        values.traffic = values.traffic.and(saved.traffic);
        values.elsewhere = max_traffic(values.elsewhere, saved.elsewhere);
        if saved.sender == values.sender {
            values.statistics = saved.statistics.or(values.statistics);
        }
    }

    /// Saves the counters for the agent's next start. A failure is only logged.
    pub async fn save(&self, folder: &Path) {
        let (values, path) = (self.state.lock().clone(), folder.join(FILE));
        let saved = blocking(move || durable::replace_lightly(&path, &codec::encode(&values).unwrap_or_default()));
        if let Err(refusal) = saved.await {
            tracing::debug!(%refusal, "statistics not written");
        }
    }

    /// Counts a completed cycle.
    pub fn record_cycle(&self, cycle: &CompletedCycle) {
        if let Some(statistics) = &mut self.state.lock().statistics {
            *statistics = monitoring_window::add_cycle(statistics, cycle);
        }
    }

    /// Counts a failed attempt, and also a network failure if `is_network_error` is set.
    pub fn record_failure(&self, is_network_error: bool) {
        if let Some(statistics) = &mut self.state.lock().statistics {
            statistics.failures = statistics.failures.saturating_add(1);
            statistics.network_failures = statistics.network_failures.saturating_add(is_network_error.into());
        }
    }

    /// Counts `wire_bytes` on the wire that carry `data_bytes` of disk data.
    pub fn count_traffic(&self, data_bytes: u64, wire_bytes: u64) {
        let mut values = self.state.lock();
        values.traffic = values.traffic.and(Traffic { sent_bytes: data_bytes, wire_bytes });
    }

    /// Returns the VM's total traffic from this node and from earlier senders on other nodes.
    pub fn traffic(&self) -> Traffic {
        let values = self.state.lock();
        values.traffic.and(values.elsewhere)
    }

    /// Records other nodes' traffic. Keeps the maximum, because a node that answered earlier may be unreachable now.
    pub fn record_remote_traffic(&self, traffic: Traffic) {
        let mut values = self.state.lock();
        values.elsewhere = max_traffic(values.elsewhere, traffic);
    }

    /// Returns true if the resync requested at log `position` has not completed yet.
    pub fn is_resync_pending(&self, position: Position) -> bool {
        self.state.lock().resynced.is_none_or(|done| done < position)
    }

    /// Records that the resync requested at log `position` has completed.
    pub fn record_resync_done(&self, position: Option<Position>) {
        let mut values = self.state.lock();
        values.resynced = values.resynced.max(position);
    }

    /// Starts a new monitoring window if the current one has ended, and returns the ended window's statistics.
    fn roll_window(&self, now: UnixMillis, window: Window) -> Option<Statistics> {
        let mut values = self.state.lock();
        let Some(statistics) = values.statistics else {
            if *self.loaded.lock() {
                values.statistics = Some(monitoring_window::empty_statistics(now, window));
            }
            return None;
        };
        if let Some(new) = monitoring_window::roll_over(&statistics, window) {
            values.statistics = Some(new);
            return Some(statistics);
        }
        // A settings change may have moved the end of the window.
        values.statistics = Some(Statistics { until: window.until, ..statistics });
        None
    }
}

const FILE: &str = "statistics";

fn max_traffic(left: Traffic, right: Traffic) -> Traffic {
    Traffic { sent_bytes: left.sent_bytes.max(right.sent_bytes), wire_bytes: left.wire_bytes.max(right.wire_bytes) }
}

/// Reads the traffic saved in `folder` for `relationship`. Performs blocking I/O.
fn read_saved_traffic(folder: &Path, relationship: UnixMillis) -> Traffic {
    let read = std::fs::read(folder.join(FILE)).unwrap_or_default();
    let values = codec::decode::<SavedCounters>(&read).ok().filter(|values| values.relationship == relationship);
    values.map(|values| values.traffic).unwrap_or_default()
}

/// The counters of all senders on this node, by VM.
#[derive(Clone, Debug, Default)]
pub struct CounterRegistry(Arc<Mutex<BTreeMap<VmId, Counters>>>);

impl CounterRegistry {
    /// Returns the counters for the sender of `primary`. A new sender epoch starts with new window statistics.
    pub fn for_sender(&self, primary: &Primary) -> Counters {
        let mut by_vm = self.0.lock();
        let existing = by_vm.get(&primary.vm.id).filter(|counters| {
            let values = counters.state.lock();
            values.relationship == primary.created_at && values.sender == primary.sender_epoch
        });
        let counters = existing.cloned().unwrap_or_else(|| Counters::new(primary));
        // Inherit from the previous epoch's counters in memory, which may be ahead of the saved file.
        if let Some(earlier) = by_vm.get(&primary.vm.id).filter(|earlier| !Arc::ptr_eq(&earlier.state, &counters.state))
        {
            counters.inherit_from(earlier);
        }
        by_vm.insert(primary.vm.id, counters.clone());
        counters
    }

    /// Returns this node's traffic for the VM since replication was enabled, from memory or from the file in `folder`.
    pub async fn traffic(&self, primary: &Primary, folder: PathBuf) -> Traffic {
        let counters = self.0.lock().get(&primary.vm.id).cloned();
        if let Some(counters) = counters.filter(|counters| *counters.loaded.lock()) {
            let values = counters.state.lock();
            return if values.relationship == primary.created_at { values.traffic } else { Traffic::default() };
        }
        let relationship = primary.created_at;
        blocking(move || Ok(read_saved_traffic(&folder, relationship))).await.unwrap_or_default()
    }

    /// Returns the known traffic for `vm` from all nodes.
    pub fn total_traffic(&self, vm: VmId) -> Traffic {
        self.0.lock().get(&vm).map(Counters::traffic).unwrap_or_default()
    }

    /// Returns the statistics of `vm` for the current monitoring window.
    pub fn statistics(&self, vm: VmId) -> Statistics {
        let counters = self.0.lock().get(&vm).cloned();
        counters.and_then(|counters| counters.state.lock().statistics).unwrap_or_default()
    }

    /// Resets the window statistics of `vm` to zero.
    pub fn reset(&self, vm: VmId, now: UnixMillis) {
        let Some(counters) = self.0.lock().get(&vm).cloned() else { return };
        let mut values = counters.state.lock();
        let until = values.statistics.map(|statistics| statistics.until).unwrap_or_default();
        values.statistics = Some(Statistics { since: now, until, ..Statistics::default() });
    }

    /// Starts new monitoring windows where due. As in Hyper-V, each finished window is recorded as an event.
    pub fn roll_window(&self, node: &Node, state: &State) {
        let settings = state.resolved_settings();
        let now = node.outside.clock.wall();
        let window = monitoring_window::window_at(now, settings.monitoring_start_time, settings.monitoring_interval);
        let mut by_vm = self.0.lock();
        by_vm.retain(|vm, _| state.vms.primaries.contains(vm) || state.vm(*vm).makes_own_points());
        for (vm, counters) in by_vm.iter() {
            let Some(spec) = state.vm(*vm).spec() else { continue };
            let Some(ended) = counters.roll_window(now, window) else { continue };
            let name = &spec.name;
            let message = format!(
                "{name} from {} to {}: {} cycles, {} missed, {} failures, {} bytes",
                Utc::from(ended.since),
                Utc::from(ended.until),
                ended.cycles,
                ended.missed,
                ended.failures,
                ended.bytes
            );
            let event = Happening::info("statistics", message).vm(*vm).node(&node.name);
            let event = event.with("cycles", &ended.cycles).with("missed", &ended.missed);
            let event = event.with("failures", &ended.failures).with("network_failures", &ended.network_failures);
            let event = event.with("bytes", &ended.bytes);
            let event = event.with("bytes_max", &ended.bytes_max).with("latency_ms", &ended.latency_ms);
            node.events.record(event.with("latency_max_ms", &ended.latency_max_ms));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use landfall_proto::model::{Frequency, VmSpec};

    use super::*;

    fn primary(sender: u64) -> Primary {
        let id = VmId(uuid::Uuid::from_u128(7));
        Primary {
            vm: VmSpec { id, name: "vm".parse().unwrap(), disks: vec![], adapters: vec![], launch: Default::default() },
            to: "r.contoso.com".parse().unwrap(),
            frequency: Frequency::HalfMinute,
            recovery_points: 0,
            sender: None,
            sender_epoch: SenderEpoch::from_number(sender),
            rivals: BTreeSet::new(),
            stopped: None,
            created_at: UnixMillis(5),
            paused: None,
            resync: None,
            starts_at: None,
            limit: None,
            excluded: Vec::new(),
            formats: Default::default(),
        }
    }

    #[tokio::test]
    async fn replication_statistics_survive_restart_and_reset_for_a_new_sender() {
        let folder = tempfile::tempdir().unwrap();
        let window = Window { from: UnixMillis(0), until: UnixMillis(100) };
        let (tallies, vm) = (CounterRegistry::default(), primary(3).vm.id);
        let tally = tallies.for_sender(&primary(3));
        assert_eq!(tally.roll_window(UnixMillis(10), window), None);
        assert_eq!(tallies.statistics(vm), Statistics::default(), "nothing is counted before the file was looked at");
        tally.load(folder.path()).await;
        tally.roll_window(UnixMillis(10), window);
        tally.record_cycle(&CompletedCycle { missed: 2, bytes: 9, latency: Duration::from_millis(4) });
        tally.record_failure(true);
        tally.record_failure(false);
        tally.record_resync_done(Some(Position::new(0, 8)));
        tally.save(folder.path()).await;
        let counted = tallies.statistics(vm);
        assert_eq!((counted.since, counted.cycles), (UnixMillis(10), 1));
        assert_eq!((counted.failures, counted.network_failures), (2, 1));

        let next_life = CounterRegistry::default();
        next_life.for_sender(&primary(3)).load(folder.path()).await;
        assert_eq!(next_life.statistics(vm), counted);
        assert!(!next_life.for_sender(&primary(3)).is_resync_pending(Position::new(0, 8)));
        assert!(next_life.for_sender(&primary(3)).is_resync_pending(Position::new(0, 9)));
        next_life.reset(vm, UnixMillis(20));
        let reset = Statistics { since: UnixMillis(20), until: UnixMillis(100), ..Statistics::default() };
        assert_eq!(next_life.statistics(vm), reset);

        let other = CounterRegistry::default();
        other.for_sender(&primary(4)).load(folder.path()).await;
        assert_eq!(other.statistics(vm), Statistics::default());
    }

    #[tokio::test]
    async fn replication_traffic_total_of_a_vm_accumulates_across_restarts_and_host_moves() {
        let folder = tempfile::tempdir().unwrap();
        let of = |sent_bytes, wire_bytes| Traffic { sent_bytes, wire_bytes };
        let (tallies, vm) = (CounterRegistry::default(), primary(3).vm.id);
        let tally = tallies.for_sender(&primary(3));
        tally.load(folder.path()).await;
        tally.count_traffic(4096, 3000);
        tally.count_traffic(0, 100);
        assert_eq!(tallies.total_traffic(vm), of(4096, 3100));
        // The VM returns from another host. Counting continues without duplicates, and that host's traffic is added.
        let again = tallies.for_sender(&primary(9));
        again.load(folder.path()).await;
        again.count_traffic(4096, 500);
        again.record_remote_traffic(of(10_000, 9_000));
        again.record_remote_traffic(Traffic::default());
        assert_eq!(tallies.total_traffic(vm), of(18_192, 12_600), "who does not answer once was not forgotten");
        assert_eq!(tallies.traffic(&primary(9), folder.path().into()).await, of(8192, 3600), "its own share");
        again.save(folder.path()).await;

        let next_life = CounterRegistry::default();
        assert_eq!(next_life.traffic(&primary(9), folder.path().into()).await, of(8192, 3600), "from the file");
        next_life.for_sender(&primary(9)).load(folder.path()).await;
        assert_eq!(next_life.total_traffic(vm), of(18_192, 12_600));
        let anew = Primary { created_at: UnixMillis(6), ..primary(10) };
        next_life.for_sender(&anew).load(folder.path()).await;
        assert_eq!(next_life.total_traffic(vm), Traffic::default(), "another relationship");
    }

    #[tokio::test]
    async fn replication_counters_reset_at_the_end_of_the_statistics_window() {
        let folder = tempfile::tempdir().unwrap();
        let (tallies, vm) = (CounterRegistry::default(), primary(3).vm.id);
        let tally = tallies.for_sender(&primary(3));
        tally.load(folder.path()).await;
        tally.roll_window(UnixMillis(10), Window { from: UnixMillis(0), until: UnixMillis(100) });
        tally.record_cycle(&CompletedCycle { bytes: 9, ..CompletedCycle::default() });
        let next = Window { from: UnixMillis(100), until: UnixMillis(200) };
        assert_eq!(tally.roll_window(UnixMillis(130), next).unwrap().bytes, 9);
        let now = tallies.statistics(vm);
        assert_eq!((now.since, now.until, now.bytes), (UnixMillis(100), UnixMillis(200), 0));
    }
}
