//! Samples each VM's replication lag and traffic for the web page's charts. The sending or receiving host keeps the
//! last 24 hours in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::site::Sample;

use crate::node::workers::Wake;
use crate::vms::context::AgentContext;

/// Number of samples per day: one every ten minutes.
const SAMPLES_PER_DAY: u64 = 144;
/// Number of readings that are combined into one sample.
const READINGS_PER_SAMPLE: u64 = 10;

/// Returns the samples that this host has recorded for `vm`.
pub(in crate::site) fn local_samples(context: &AgentContext, vm: VmId) -> Vec<Sample> {
    context.monitor.lock().history.get(&vm).into_iter().flatten().copied().collect()
}

/// Returns the time of the VM's newest recovery point, and the total bytes transferred so far.
async fn read_statistics(context: &AgentContext, vm: VmId) -> Option<(UnixMillis, u64)> {
    if let Some(sender) = context.senders.peer_sender_status(vm) {
        return Some((sender.acknowledged?.taken_at, sender.traffic.sent_bytes));
    }
    let figures = context.replicas.stats(vm).await?;
    Some((figures.points.last()?.taken_at, figures.received.sent_bytes))
}

/// Starts the sampling worker.
pub(in crate::site) fn start(context: &AgentContext) {
    let sample_ms = (context.node.config.testing.day_ms() / SAMPLES_PER_DAY).max(1);
    let wake = Wake::every(Duration::from_millis((sample_ms / READINGS_PER_SAMPLE).max(500))).skip_first();
    context.node.start_worker("lag-history", wake, context, move |context, byte_totals| {
        Box::pin(record_samples(context, sample_ms, byte_totals))
    });
}

async fn record_samples(context: &AgentContext, sample_ms: u64, byte_totals: &mut BTreeMap<VmId, u64>) {
    let node = &context.node;
    let state = node.state();
    let sent_vms =
        state.vms.primaries.values().filter(|primary| primary.sender == Some(node.me)).map(|primary| primary.vm.id);
    let hosted_vms = state.vms.replicas.values().filter(|replica| replica.host == node.me).map(|replica| replica.vm.id);
    let (vms, previous): (Vec<VmId>, BTreeMap<VmId, u64>) =
        (sent_vms.chain(hosted_vms).collect(), std::mem::take(byte_totals));
    context.monitor.lock().history.retain(|vm, _| state.vm(*vm).peer().is_some());
    for vm in vms.into_iter().filter(|vm| !state.vm(*vm).is_pinned() || state.vm(*vm).makes_own_points()) {
        let Some((taken_at, total)) = read_statistics(context, vm).await else { continue };
        let now = node.outside.clock.wall().0;
        let (at, lag_seconds) = (UnixMillis(now - now % sample_ms), now.saturating_sub(taken_at.0) / 1000);
        let bytes = total.saturating_sub(previous.get(&vm).copied().unwrap_or(total));
        byte_totals.insert(vm, total);
        let mut monitor = context.monitor.lock();
        let samples = monitor.history.entry(vm).or_default();
        samples.retain(|sample| now.abs_diff(sample.at.0) < SAMPLES_PER_DAY * sample_ms);
        match samples.back_mut().filter(|last| last.at == at) {
            Some(last) => (last.lag_seconds, last.bytes) = (last.lag_seconds.max(lag_seconds), last.bytes + bytes),
            None => samples.push_back(Sample { at, lag_seconds, bytes }),
        }
    }
}
