//! Samples each VM's replication lag and traffic for the web page's charts. The sending or receiving host keeps the
//! last 24 hours in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::site::Sample;

use crate::node::workers::Wake;
use crate::vms::context::AgentContext;

/// Number of samples per day: one every ten minutes.
const SAMPLES: u64 = 144;
/// Number of readings that are combined into one sample.
const LOOKS: u64 = 10;

/// Returns the samples that this host has recorded for `vm`.
pub(in crate::site) fn here(context: &AgentContext, vm: VmId) -> Vec<Sample> {
    context.watch.lock().history.get(&vm).into_iter().flatten().copied().collect()
}

/// Returns the time of the VM's newest recovery point, and the total bytes transferred so far.
async fn look(context: &AgentContext, vm: VmId) -> Option<(UnixMillis, u64)> {
    if let Some(sender) = context.senders.figures(vm) {
        return Some((sender.acknowledged?.taken_at, sender.traffic.sent_bytes));
    }
    let holder = context.replicas.figures(vm).await?;
    Some((holder.points.last()?.taken_at, holder.received.sent_bytes))
}

/// Starts the sampling worker.
pub(in crate::site) fn start(context: &AgentContext) {
    let span = (context.node.config.testing.day_ms() / SAMPLES).max(1);
    let wake = Wake::every(Duration::from_millis((span / LOOKS).max(500))).not_at_start();
    context
        .node
        .start_worker("lag-history", wake, context, move |context, counted| Box::pin(record(context, span, counted)));
}

async fn record(context: &AgentContext, span: u64, counted: &mut BTreeMap<VmId, u64>) {
    let node = &context.node;
    let state = node.state();
    let sent = state.primaries.values().filter(|primary| primary.sender == Some(node.me)).map(|primary| primary.vm.id);
    let held = state.replicas.values().filter(|replica| replica.holder == node.me).map(|replica| replica.vm.id);
    let (vms, before): (Vec<VmId>, BTreeMap<VmId, u64>) = (sent.chain(held).collect(), std::mem::take(counted));
    context.watch.lock().history.retain(|vm, _| state.vm(*vm).peer().is_some());
    for vm in vms.into_iter().filter(|vm| !state.vm(*vm).is_pinned() || state.makes_own_points(*vm)) {
        let Some((taken_at, all)) = look(context, vm).await else { continue };
        let now = node.outside.clock.wall().0;
        let (at, lag_seconds) = (UnixMillis(now - now % span), now.saturating_sub(taken_at.0) / 1000);
        let bytes = all.saturating_sub(before.get(&vm).copied().unwrap_or(all));
        counted.insert(vm, all);
        let mut watched = context.watch.lock();
        let samples = watched.history.entry(vm).or_default();
        samples.retain(|sample| now.abs_diff(sample.at.0) < SAMPLES * span);
        match samples.back_mut().filter(|last| last.at == at) {
            Some(last) => (last.lag_seconds, last.bytes) = (last.lag_seconds.max(lag_seconds), last.bytes + bytes),
            None => samples.push_back(Sample { at, lag_seconds, bytes }),
        }
    }
}
