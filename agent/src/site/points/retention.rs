//! Workers on the replica host that record when recovery points arrived, by this site's clock, and which points are
//! retained as daily or weekly points.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::model::{Dating, PointName, Replica, SiteChange};
use landfall_store::State;
use landfall_store::limits::CLOCK_STEP_MAX;

use crate::decide::replica_host::arrival_times;
use crate::decide::replica_host::kept_points::{RetentionChange, RetentionPolicy};
use crate::node::Node;
use crate::node::network::answers::count_fitting;
use crate::node::workers::Wake;
use crate::vms::context::AgentContext;

/// How often each replica's newest point is considered for retention.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum interval between a host's commits of arrival times, regardless of its number of replicas.
const ARRIVAL_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the worker that commits the arrival times of this host's recovery points.
pub(in crate::site) fn start_arrival_worker(context: &AgentContext) {
    context.node.start_worker("point-dates", Wake::every(ARRIVAL_INTERVAL), context, |context, ()| {
        Box::pin(record_arrivals(context))
    });
}

async fn record_arrivals(context: &AgentContext) -> Result<(), Refusal> {
    let node = &context.node;
    let (state, now) = (node.state(), node.outside.clock.wall());
    let hosted_replicas = state.vms.replicas.values().filter(|replica| replica.host == node.me);
    let due_dates = |replica: &Replica| {
        let seen = context.replicas.retention.arrival_times.get(replica.vm.id);
        arrival_times::dates_to_commit(&state, replica, &seen, now, node.config.testing.minute_ms())
    };
    let mut datings: Vec<Dating> =
        hosted_replicas.filter(|replica| replica.seeding.is_none()).filter_map(due_dates).collect();
    while !datings.is_empty() {
        let rest = datings.split_off(count_fitting(&datings).max(1));
        node.proposer.commit_change(SiteChange::Dated(node.me, datings)).await?;
        datings = rest;
    }
    Ok(())
}

/// Starts the worker that commits which recovery points are retained under `keep_days`.
pub(in crate::site) fn start_retention_worker(context: &AgentContext) {
    context.node.start_worker("kept-points", Wake::every(CHECK_INTERVAL), context, |context, ()| {
        Box::pin(apply_retention(context))
    });
}

/// Returns the site's policy for kept points.
pub(super) fn policy(node: &Node, state: &State) -> RetentionPolicy {
    RetentionPolicy { days: state.resolved_settings().keep_days, day_ms: node.config.testing.day_ms() }
}

async fn apply_retention(context: &AgentContext) {
    Box::pin(context.replicas.retention.changes.commit_change_steps()).await;
    let node = &context.node;
    let state = node.state();
    let policy = policy(node, &state);
    for replica in state.vms.replicas.values().filter(|replica| replica.host == node.me && replica.acknowledged) {
        let vm = replica.vm.id;
        let has_retention = policy.days > 0 || state.vm(vm).kept_points().next().is_some();
        let is_receiving =
            state.vm(vm).makes_own_points() || !(state.vm(vm).is_pinned() || state.vm(vm).must_fork_back());
        let is_running_out = state.site().has_default_retention()
            && state.vm(vm).ended_at().is_some()
            && !state.vm(vm).makes_own_points();
        if has_retention && is_receiving && !is_running_out && replica.seeding.is_none() {
            drop(apply_to_replica(context, replica, policy).await);
        }
    }
}

async fn apply_to_replica(context: &AgentContext, replica: &Replica, policy: RetentionPolicy) -> Result<(), Refusal> {
    let (node, vm, store) = (&context.node, replica.vm.id, context.replicas.store(replica).await?);
    // Hold the lock until the retention change is committed, or the next change set could replace this point.
    let Ok(store) = store.try_lock() else { return Ok(()) };
    let newest = store.points().pop().filter(|newest| !node.state().vm(vm).lacks_writes(newest.sequence));
    let Some(newest) = newest else { return Ok(()) };
    let (state, now) = (node.state(), node.retention_clock.now());
    // Until the site has a retention time, the leader dates kept points by its wall clock.
    let date = if state.cluster.retention_time.is_some() { now } else { node.outside.clock.wall() };
    let change = if state.site().has_default_retention()
        && state.vm(vm).makes_own_points()
        && context.replicas.space.lacks_space(vm)
    {
        // The newest point cannot be removed, and as a kept point it would pin space that the guest needs.
        state.vm(vm).kept_point(newest.sequence).map(|_| RetentionChange { keep: false, drop: vec![newest.sequence] })
    } else {
        policy.next_change(state.vm(vm), &newest, date)
    };
    let Some(mut change) = change else { return Ok(()) };
    if policy.days > 0 && u128::from(date.0.saturating_sub(now.0)) > CLOCK_STEP_MAX.as_millis() {
        change.drop.clear();
    }
    if policy.days == 0 {
        // The mark of an imported point has the VM's specification of that time, so it lasts as long as the point.
        change.drop.retain(|sequence| state.vm(vm).imported_until(*sequence, now).is_none());
        if change.drop.is_empty() {
            return Ok(());
        }
    }
    let point = PointName { sequence: newest.sequence, root: newest.root };
    let arrived = SiteChange::Arrived { vm, epoch: replica.epoch, point, keep: change.keep, drop: change.drop };
    node.proposer.commit_change(arrived).await
}
