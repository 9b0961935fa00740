//! Notes each minute why this host's VMs wait for their next recovery point, and has their records stored.

use std::time::Duration;

use landfall_api::shapes::event::GapCause;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;

use crate::decide::site::report::records::{committed_cause, newest_received, recording_host, replicated_vms};
use crate::node::history::rpo::current_record;
use crate::node::workers::Wake;
use crate::site::minutes;
use crate::vms::context::AgentContext;

/// The number of minutes that a crash can leave without a record.
const SAVE_MINUTES: u64 = 60;
/// The number of minutes after which a record is closed.
const RECORD_MINUTES: u64 = 24 * 60;

/// The worker's progress.
#[derive(Default)]
struct Schedule {
    minute: u64,
    is_save_due: bool,
}

/// Starts the worker.
pub(in crate::site) fn start(context: &AgentContext) {
    let wake = Wake::every(minutes(&context.node, 1).max(Duration::from_secs(1)));
    context.node.start_worker("rpo-records", wake, context, |context, schedule| Box::pin(step(context, schedule)));
}

async fn step(context: &AgentContext, schedule: &mut Schedule) -> Result<(), Refusal> {
    let node = &context.node;
    let recorder = &node.history.rpo.recorder;
    if schedule.minute == 0 {
        // Saving tries again, and reports a lasting error.
        drop(node.history.load_rpo().await);
    }
    recorder.lock().release(&node.state(), node.me, node.outside.clock.wall().0);
    let vms = Vec::from_iter(replicated_vms(&node.state()));
    for vm in vms {
        review(context, vm).await;
    }
    schedule.minute += 1;
    if schedule.minute.is_multiple_of(RECORD_MINUTES) {
        recorder.lock().close_all(node.outside.clock.wall().0);
    }
    // Once a replication has ended, its record is the only trace of the VM.
    let has_ended = recorder.lock().closed.iter().any(|record| record.ended_at.is_some());
    schedule.is_save_due |= has_ended || schedule.minute.is_multiple_of(SAVE_MINUTES);
    if schedule.is_save_due {
        node.history.save_rpo().await?;
        schedule.is_save_due = false;
    }
    Ok(())
}

async fn review(context: &AgentContext, vm: VmId) {
    let node = &context.node;
    let state = node.state();
    let (is_sent, is_here) = (state.vm(vm).primary().is_some(), recording_host(&state, vm) == Some(node.me));
    // A failover can keep the replica locked for long, and is the cause anyway.
    let is_receiving = is_here && !is_sent && !state.vm(vm).is_pinned();
    let stored = if is_receiving { context.replicas.stats(vm).await } else { None };
    let sender = context.senders.peer_sender_status(vm).filter(|_| is_sent).unwrap_or_default();
    let is_cut_off = state.vm(vm).peer().is_some_and(|peer| context.monitor.is_cut_off(peer));
    let has_error = sender.fault.is_some() || stored.as_ref().is_some_and(|figures| figures.fault.is_some());
    let is_sending = sender.in_flight.is_some() || sender.reading.0.copy.is_some();
    let observed =
        [(is_cut_off, GapCause::Unreachable), (has_error, GapCause::Error), (is_sending, GapCause::Transfer)];
    let observed = observed.into_iter().find_map(|(applies, cause)| applies.then_some(cause));

    let mut recorder = node.history.rpo.recorder.lock();
    let state = node.state();
    // A VM that no host sends any more stays with its last sender.
    if recording_host(&state, vm).map_or_else(|| recorder.watches(vm), |host| host == node.me)
        && let Some(current) = current_record(node, &state, vm)
    {
        let newest = stored.as_ref().and_then(|figures| newest_received(&state, vm, &figures.points));
        let cause = committed_cause(&state, vm).or(observed).unwrap_or_default();
        recorder.review(current, newest.or(sender.acknowledged.as_ref()), cause, node.outside.clock.wall().0);
    }
}
