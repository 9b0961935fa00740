//! Ends the default retention of kept points when disk space is low, and lets it run out after `vm disable`.
//!
//! Both delete points as `point remove` does, so that all copies agree and the space is free afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::Utc;
use landfall_api::shapes::point::PointRemove;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::model::{HeldPoint, HoldReason, Replica, SiteChange};
use landfall_vm::instant::Note;
use tokio::time::{Instant, sleep};

use super::{removal, retention};
use crate::codes;
use crate::node::workers::Wake;
use crate::vms::context::AgentContext;

/// How often free space is measured. With a quota, that visits every file of the primary's replicas.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a point was pruned, because some file systems report freed space only later.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// How long the alert lasts after a VM's last pruned point.
const ALERT_DURATION: Duration = Duration::from_secs(24 * 3600);

/// The latest pruning of each VM.
type Alerts = BTreeMap<VmId, (Instant, Note)>;

pub(in crate::site) fn start_worker(context: &AgentContext) {
    context.node.start_worker("default-retention", Wake::every(CHECK_INTERVAL), context, |context, alerts| {
        Box::pin(apply(context, alerts))
    });
}

async fn apply(context: &AgentContext, alerts: &mut Alerts) -> Result<(), Refusal> {
    let (node, state) = (&context.node, context.node.state());
    alerts.retain(|vm, (since, _)| since.elapsed() < ALERT_DURATION && state.vms.replicas.contains(vm));
    publish(context, alerts);
    if !state.site().has_default_retention() || !node.consensus.has_caught_up() {
        return Ok(());
    }
    for replica in state.vms.ended.keys().filter_map(|vm| state.vms.replicas.get(vm)).filter(|row| row.host == node.me)
    {
        if let Err(refusal) = Box::pin(expire(context, replica)).await {
            tracing::debug!(vm = %replica.vm.id, %refusal, "expired recovery points cannot be removed yet");
        }
    }
    while let Some(oldest) = context.replicas.space.next_prunable_point().await? {
        let (vm, number) = (oldest.replica.vm.id, oldest.point.sequence);
        let outcome = remove(context, vm, vec![number]).await;
        // The point can be gone although a later step has failed, such as the commit without a quorum.
        if context.replicas.points.list_holds(vm).await?.iter().any(|held| held.point == number) {
            return outcome;
        }
        let message = format!(
            "disk space is low, so the daily recovery points of {} up to {} were deleted early",
            oldest.replica.vm.name,
            Utc(oldest.kept_at)
        );
        node.events.record(Happening::warning(codes::KEPT_POINTS_PRUNED, message.clone()).vm(vm).node(&node.name));
        let remedy = format!(
            "add disk space or raise the quota of {}; or choose a retention that fits with `landfall settings set \
             keep_days=DAYS`, which is then never shortened",
            oldest.replica.primary
        );
        alerts.insert(vm, (Instant::now(), Note { vm, code: codes::KEPT_POINTS_PRUNED.to_owned(), message, remedy }));
        publish(context, alerts);
        sleep(SETTLE_TIME).await;
    }
    Ok(())
}

fn publish(context: &AgentContext, alerts: &Alerts) {
    *context.node.vms.pruning_notes.lock() = alerts.values().map(|(_, note)| note.clone()).collect();
}

async fn remove(context: &AgentContext, vm: VmId, points: Vec<u64>) -> Result<(), Refusal> {
    let request = PointRemove { points, older_than_seconds: None, dry_run: false };
    Box::pin(removal::remove(context, &vm.into(), request)).await.map(drop)
}

/// Takes the next step in the expiry of a replica whose replication was disabled: no new point does that for it.
async fn expire(context: &AgentContext, replica: &Replica) -> Result<(), Refusal> {
    let (node, vm) = (&context.node, replica.vm.id);
    let (state, now) = (node.state(), node.retention_clock.now());
    let expired = retention::policy(node, &state).unretained(state.vm(vm), now);
    let is_last = expired.len() == state.vm(vm).kept_points().count() && state.vm(vm).test().is_none();
    if !state.vm(vm).is_expiring(now) || (expired.is_empty() && !is_last) {
        return Ok(());
    }
    let is_removable = |held: &HeldPoint| {
        expired.contains(&held.point) && held.holds.iter().all(|hold| hold.reason == HoldReason::Kept)
    };
    let points = context.replicas.points.list_holds(vm).await?.into_iter().filter(is_removable);
    match points.map(|held| held.point).collect::<Vec<_>>() {
        points if !points.is_empty() => remove(context, vm, points).await,
        _ if is_last => node.proposer.commit_change(SiteChange::RetentionExpired(Form, vm)).await,
        _ => Ok(()),
    }
}
