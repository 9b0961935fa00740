//! Examines the change sets that this host receives, and holds a recovery point if one is unusually large, or may not
//! descend from that point. Without quorum, the point is pinned in memory until its hold is committed.
//! The steps of a sender's comparison are committed in the same way.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::feature;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::{Hold, HoldReason, PointName, Replica, SiteChange};
use landfall_proto::unusual_change::{ChangeStep, ComparisonStep, Comparisons, Replacement, UnusualChange};
use landfall_replica::folder::ReplicaStore;
use landfall_replica::image::zeroes::is_empty_disk;
use landfall_store::State;
use landfall_store::state::LATEST_HOLDS;
use landfall_vm::aside::wait;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::arrival_times::ArrivalTimes;
use crate::decide::replica_host::arrival_times::{known_arrival, point_name};
use crate::decide::replica_host::comparisons;
use crate::decide::replica_host::holds::abandoned_filter;
use crate::decide::replica_host::replaced_points::emptied_disks;
use crate::decide::replica_host::unusual_change::{ChangeMeter, ChangeRule};
use crate::node::Node;

/// How long a change set waits for its warning to be committed. After that, the point is pinned on this host only.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of uncommitted steps of a VM beyond which no more windows are recorded.
const UNCOMMITTED_MAX: usize = 64;

/// The same limit for the steps of comparisons. It is higher, so that windows leave room for them.
const UNCOMMITTED_COMPARISONS_MAX: usize = 2 * UNCOMMITTED_MAX;

/// The current window of each replica, and the steps that are not committed yet.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeMeters(Arc<Mutex<BTreeMap<VmId, Metered>>>);

#[derive(Debug, Default)]
struct Metered {
    meter: Option<ChangeMeter>,
    /// The last change set that was counted. Its commit may be attempted again.
    counted: Option<Tip>,
    /// The last replacement that was queued, and the change set that completes it, if that has begun.
    replaced: Option<(Replacement, Option<Tip>)>,
    /// The change set that ends the pending comparison, and the step to commit once it is applied.
    ending: Option<(Tip, ComparisonStep)>,
    /// Oldest first.
    uncommitted: Vec<ChangeStep>,
}

impl Metered {
    fn queue_window(&mut self, step: Option<ChangeStep>) {
        if self.uncommitted.len() < UNCOMMITTED_MAX {
            self.uncommitted.extend(step);
        }
    }

    /// Queues `replacement`. Of those without a loss, only the ones remain that would once they are committed.
    fn queue_replacement(&mut self, replacement: Replacement) {
        self.uncommitted.push(ChangeStep::Replace(Form, replacement));
        let is_plain = |step: &ChangeStep| matches!(step, ChangeStep::Replace(_, queued) if queued.emptied.is_empty());
        let mut plain = (0..self.uncommitted.len()).filter(|position| is_plain(&self.uncommitted[*position])).skip(1);
        if let Some(second) = plain.next().filter(|_| plain.count() >= LATEST_HOLDS) {
            self.uncommitted.remove(second);
        }
    }
}

impl ChangeMeters {
    /// Returns the hold that an uncommitted step places on the point `sequence`.
    pub(crate) fn pin(&self, vm: VmId, sequence: u64) -> Option<Hold> {
        let by_vm = self.0.lock();
        by_vm.get(&vm)?.uncommitted.iter().find_map(|step| match step {
            ChangeStep::Warn(UnusualChange { point: Some((point, _)), until, .. }) if point.sequence == sequence => {
                Some(HoldReason::UnusualChange.until(*until))
            }
            ChangeStep::Replace(_, Replacement { point: PointName { sequence: held, .. }, .. })
            | ChangeStep::Compare(_, ComparisonStep::Begin(held))
                if *held == sequence =>
            {
                Some(HoldReason::Replaced.undated())
            }
            _ => None,
        })
    }
}

/// Returns the site's rule for unusual changes.
pub(crate) fn change_rule(node: &Node, state: &State) -> ChangeRule {
    ChangeRule::of(state, node.config.testing.day_ms(), landfall_proto::planted::change_floor())
}

/// Measures the incoming data, and commits the results.
pub(crate) struct ChangeDetector {
    pub(super) node: Node,
    pub(super) arrival_times: ArrivalTimes,
    pub(super) meters: ChangeMeters,
}

impl ChangeDetector {
    /// Records that data of `vm` is arriving.
    pub(crate) fn hear_data(&self, vm: VmId) {
        let (state, now) = (self.node.state(), self.node.retention_clock.now());
        let rule = change_rule(&self.node, &state);
        // After a restart, the silence began with the newest point. The committed times bound what its sender claims.
        let last_heard = || {
            let dates = state.vm(vm).dates().unwrap_or_default().iter().map(|(_, at)| *at);
            let newest = self.arrival_times.get(vm).last().map(|seen| seen.taken_at);
            dates.chain(newest).max().unwrap_or(now)
        };
        let mut by_vm = self.meters.0.lock();
        let metered = by_vm.entry(vm).or_default();
        let ended = metered.meter.get_or_insert_with(|| ChangeMeter::new(last_heard())).hear(rule, now);
        metered.queue_window(ended.and_then(|window| rule.measure(state.vm(vm).change_history(), window, now)));
    }

    /// Counts the staged change set of `store`. Call this before applying it, because that may prune the point to hold.
    /// Blocks the thread.
    pub(crate) fn count_staged(&self, vm: VmId, store: &ReplicaStore) {
        let rule = change_rule(&self.node, &self.node.state());
        let Some((tip, bytes)) = store.staged_change() else {
            // An initial replication is no part of a window.
            if store.manifest().newest().is_none() {
                self.meters.0.lock().entry(vm).or_default().meter = None;
            }
            return;
        };
        self.hear_data(vm);
        let (state, now) = (self.node.state(), self.node.retention_clock.now());
        let history = state.vm(vm).change_history();
        let mut by_vm = self.meters.0.lock();
        let metered = by_vm.entry(vm).or_default();
        let is_new = metered.counted.replace(tip) != Some(tip);
        let Some(meter) = metered.meter.as_mut() else { return };
        let change = meter.count(rule, history, (if is_new { bytes } else { 0 }, tip.is_part()), now);
        let ended = meter.end_window(rule, now);
        metered.queue_window(ended.and_then(|window| rule.measure(history, window, now)));
        drop(by_vm);
        let Some(change) = change else { return };
        let point = rule.point_to_hold(&self.dated_points(&state, vm, store), change.since);
        let step = ChangeStep::Warn(UnusualChange { point, ..change });
        self.meters.0.lock().entry(vm).or_default().uncommitted.push(step);
        wait(async { _ = timeout(COMMIT_TIMEOUT, Box::pin(self.commit_steps_of(vm))).await });
    }

    /// Returns what is known about the comparisons of `vm`, including the steps that are not committed yet.
    pub(crate) fn comparisons(&self, vm: VmId) -> Comparisons {
        // The queue is read first, because a step leaves it only after it has reached the state.
        let queued = self.meters.0.lock().get(&vm).map(|metered| metered.uncommitted.clone()).unwrap_or_default();
        let committed = self.node.state().vm(vm).comparisons().cloned().unwrap_or_default();
        queued.into_iter().fold(committed, |known, step| match step {
            ChangeStep::Compare(_, step) => known.after(step),
            _ => known,
        })
    }

    /// Records what `set`, which has just begun, says about the sender's comparison. Blocks the thread.
    fn follow_comparison(&self, vm: VmId, store: &ReplicaStore, set: &ChangeSet) {
        let state = self.node.state();
        let Some(newest) = store.manifest().newest().filter(|_| state.cluster.level >= feature::WRITE_MAP) else {
            return;
        };
        let failover = state.vm(vm).failover().map(|failover| failover.state);
        let (before, after) = comparisons::steps(&self.comparisons(vm), failover, newest.tip(), set);
        if state.vm(vm).replica().is_some_and(|replica| replica.receiver() == self.node.me) {
            self.meters.0.lock().entry(vm).or_default().ending = after.map(|step| (set.tip, step));
            if let Some(step) = before {
                self.commit_comparison_step(vm, step);
            }
        } else if let Some(step @ ComparisonStep::Begin(_)) = before {
            // A second copy only pins the confirmed point until it hears of the hold.
            self.queue_comparison_step(vm, step);
        }
    }

    /// Ends the pending comparison if `point`, which has just been applied, is confirmed. After a crash, the next point
    /// does that. Blocks the thread.
    pub(crate) fn end_comparison(&self, vm: VmId, point: &Point) {
        let applied = Tip { sequence: point.sequence, root: point.root };
        let ending =
            self.meters.0.lock().get_mut(&vm).and_then(|metered| metered.ending.take_if(|(tip, _)| *tip == applied));
        if let Some((_, step)) = ending {
            self.commit_comparison_step(vm, step);
        }
    }

    fn queue_comparison_step(&self, vm: VmId, step: ComparisonStep) {
        let (mut by_vm, step) = (self.meters.0.lock(), ChangeStep::Compare(Form, step));
        let queued = &mut by_vm.entry(vm).or_default().uncommitted;
        if queued.len() < UNCOMMITTED_COMPARISONS_MAX && !queued.contains(&step) {
            queued.push(step);
        }
    }

    fn commit_comparison_step(&self, vm: VmId, step: ComparisonStep) {
        self.queue_comparison_step(vm, step);
        wait(async { _ = timeout(COMMIT_TIMEOUT, Box::pin(self.commit_steps_of(vm))).await });
    }

    /// Holds the newest point of `store` unless `set`, which has just begun, is known to descend from it (invariant
    /// R26) and is confirmed. Blocks the thread.
    pub(crate) fn hold_replaced_point(&self, vm: VmId, store: &ReplicaStore, set: &ChangeSet) {
        self.follow_comparison(vm, store, set);
        let state = self.node.state();
        let newest = store.manifest().newest().filter(|_| state.cluster.level >= feature::DESCENT);
        let Some(newest) = newest.filter(|newest| newest.sequence < set.tip.point_number()) else { return };
        let emptied = emptied_disks(&newest.specs(), set, |disk, root| is_empty_disk(disk.bytes, root));
        let Some(mut emptied) = emptied else { return };
        let is_receiver = state.vm(vm).replica().is_some_and(|replica| replica.receiver() == self.node.me);
        // A second copy only pins the point until it hears of the hold. At a third site, the forwarding site warns.
        if !is_receiver || state.vm(vm).forwarding_site().is_some() {
            emptied.clear();
        }
        let point = PointName { sequence: newest.sequence, root: newest.root };
        let arrived_at = known_arrival(&state, vm, point, newest.taken_at).unwrap_or(newest.taken_at);
        let last = Some(set.tip).filter(|tip| !tip.is_part());
        let replacement = Replacement { point, arrived_at, next: last.map(|tip| tip.sequence), emptied };
        let mut by_vm = self.meters.0.lock();
        let metered = by_vm.entry(vm).or_default();
        let seen = Some((replacement.clone(), last));
        let before = std::mem::replace(&mut metered.replaced, seen.clone());
        if before == seen {
            return;
        }
        metered.queue_replacement(replacement);
        drop(by_vm);
        if is_receiver && before.is_none_or(|(earlier, _)| earlier.point != point) {
            let message = format!(
                "change tracking does not explain the next data of VM {vm}, so recovery point {} is held for a week",
                point.sequence
            );
            self.node.events.record(Happening::info("point_held", message).vm(vm).node(&self.node.name));
        }
        if is_receiver {
            wait(async { _ = timeout(COMMIT_TIMEOUT, Box::pin(self.commit_steps_of(vm))).await });
        }
    }

    /// Returns the intact points from which the VM descends, with their arrival times, oldest first.
    fn dated_points(&self, state: &State, vm: VmId, store: &ReplicaStore) -> Vec<(PointName, UnixMillis)> {
        let (seen, is_abandoned) = (self.arrival_times.get(vm), abandoned_filter(state, vm, None));
        let points = store.points().into_iter().filter(|point| !state.vm(vm).lacks_writes(point.sequence));
        let usable = points.filter(|point| point.state == PointState::Listed && !is_abandoned(point.sequence));
        let dated = usable.filter_map(|point| {
            let name = point_name(&point);
            let seen_at = seen.iter().find(|seen| seen.point == name).map(|seen| seen.seen_at);
            Some((name, known_arrival(state, vm, name, point.taken_at).into_iter().chain(seen_at).min()?))
        });
        dated.collect()
    }

    /// Commits the ended windows and the warnings of all replicas. What fails is retried by the next call.
    pub(crate) async fn commit_change_steps(&self) {
        let state = self.node.state();
        let waiting: Vec<VmId> = {
            let mut by_vm = self.meters.0.lock();
            by_vm.retain(|vm, metered| {
                let receives = |replica: &Replica| replica.receiver() == self.node.me;
                state.vms.replicas.get(vm).is_some_and(|replica| receives(replica) || !metered.uncommitted.is_empty())
            });
            by_vm.iter().filter(|(_, metered)| !metered.uncommitted.is_empty()).map(|(vm, _)| *vm).collect()
        };
        for vm in waiting {
            if !self.commit_steps_of(vm).await {
                return;
            }
        }
    }

    /// Commits the uncommitted steps of `vm`, and returns true if none remains. Every step is idempotent.
    async fn commit_steps_of(&self, vm: VmId) -> bool {
        loop {
            let next = self.meters.0.lock().get(&vm).and_then(|metered| metered.uncommitted.first().cloned());
            let Some(step) = next else { return true };
            if let Err(refusal) = self.node.proposer.commit_change(SiteChange::Changes(vm, step.clone())).await {
                tracing::debug!(%vm, %refusal, "the amount of changed data could not be recorded yet");
                return false;
            }
            if let Some(metered) = self.meters.0.lock().get_mut(&vm) {
                metered.uncommitted.retain(|other| *other != step);
            }
        }
    }
}
