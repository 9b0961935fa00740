//! Keeps this host's run log up to date: when each replicated VM runs, and how much it writes while it is not replicated.

use std::time::Duration;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{FailoverTime, VersionActivity};
use landfall_replica::image::{FileStamp, Image};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::run_events::HostTime;
use landfall_vm::service::{VmReport, VmRole, VmState};
use tokio::time::{Instant, timeout};

use crate::decide::vms::run_log::{ObservedVm, Sample};
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::vms::context::AgentContext;

/// How often the VM service's last report is recorded in memory.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the VM service may take to report the counters of one VM.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);
/// For how many days the record of a VM that is no longer replicated remains.
const RETENTION_DAYS: u64 = 7;

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct Recorder {
    saved_at: Option<Instant>,
    was_diverging: bool,
}

/// Starts the worker. It saves the log when a VM starts or stops, and once a minute while one runs, so a power cut
/// shortens a period by at most a minute.
pub(crate) fn start(context: &AgentContext) {
    context.node.start_worker("run-log", Wake::every(OBSERVE_INTERVAL), context, |context, recorder| {
        Box::pin(record(context, recorder))
    });
}

async fn record(context: &AgentContext, recorder: &mut Recorder) {
    let Some(()) = observe(context).await else { return };
    let state = context.node.state();
    let (due, has_running_vms) = {
        let log = context.run_log.lock().await;
        (log.vms_to_sample(|vm| is_diverging(context, &state, vm)), log.has_running_vms())
    };
    let minute = Duration::from_millis(context.node.config.testing.minute_ms());
    let is_diverging = due.iter().any(|vm| is_diverging(context, &state, *vm));
    let has_begun_diverging = !std::mem::replace(&mut recorder.was_diverging, is_diverging) && is_diverging;
    let is_periodic =
        has_begun_diverging || (has_running_vms && recorder.saved_at.is_none_or(|at| at.elapsed() >= minute));
    if is_periodic {
        recorder.saved_at = Some(Instant::now());
        for vm in due {
            if sample(context, vm).await.is_none() {
                break;
            }
            // Sampling many VMs takes longer than observations may be apart.
            observe(context).await;
        }
        save(context).await;
    }
}

async fn save(context: &AgentContext) {
    let (state, retention) = (context.node.state(), RETENTION_DAYS * context.node.config.testing.day_ms());
    let expired = UnixMillis(context.node.outside.clock.wall().0.saturating_sub(retention));
    context.run_log.lock().await.prune(expired, |vm| state.vm(vm).has_vm_itself());
    if let Err(error) = context.run_log.save().await {
        tracing::warn!(%error, "cannot save the record of when this host's VMs ran");
    }
}

/// Records the VM service's last report, and saves the log if a VM has started or stopped. Returns `None` without a report.
async fn observe(context: &AgentContext) -> Option<()> {
    let node = &context.node;
    let state = node.state();
    let service = node.vms.service().ok()?;
    let is_recorded = |report: &&VmReport| {
        matches!(report.role, VmRole::Primary | VmRole::FailedOver) && state.vm(report.vm.id).has_vm_itself()
    };
    let to_observed = |report: &VmReport| ObservedVm {
        vm: report.vm.id,
        run: (report.state == VmState::Running).then_some(report.run),
        replicated_at: context
            .senders
            .peer_sender_status(report.vm.id)
            .and_then(|sender| Some(sender.acknowledged?.taken_at)),
    };
    let (has_changed, found_stopped) = {
        let mut log = context.run_log.lock().await;
        let vms: Vec<ObservedVm> = node.vms.vms()?.iter().filter(is_recorded).map(to_observed).collect();
        let events = timeout(SAMPLE_TIMEOUT, service.take_run_events()).await.ok().flatten();
        let now = HostTime { boot_id: service.boot_id(), uptime: service.uptime(), wall: node.outside.clock.wall() };
        // The saved log is up to a minute old, so a restart of the agent alone is no gap.
        let has_changed = log.observe(&now, &vms, events, 2 * node.config.testing.minute_ms());
        (has_changed, log.take_found_stopped())
    };
    // If a mount hangs, the log keeps its gaps.
    _ = timeout(SAMPLE_TIMEOUT, record_last_writes(context, found_stopped)).await;
    if has_changed {
        save(context).await;
    }
    Some(())
}

/// Dates the end of runs that nobody observed by the modification times of the images. Volumes have no such time.
async fn record_last_writes(context: &AgentContext, vms: Vec<VmId>) {
    for report in vms.into_iter().filter_map(|vm| context.node.vms.vm(vm)) {
        let mut images = report.images.clone();
        images.retain(|image| is_disk_of_guest(image.target.as_str()));
        let modified = |image: &Image| u64::try_from(FileStamp::of(&image.path).ok()??.mtime_nanos / 1_000_000).ok();
        let times = blocking(move || Ok(images.iter().map(modified).collect::<Option<Vec<u64>>>())).await;
        if let Some(time) = times.ok().flatten().and_then(|times| times.into_iter().max()) {
            context.run_log.lock().await.record_last_write(report.vm.id, UnixMillis(time));
        }
    }
}

/// Returns true if what `vm` writes here does not reach the other site.
fn is_diverging(context: &AgentContext, state: &State, vm: VmId) -> bool {
    let record = state.vm(vm);
    record.is_failed_over()
        || record.rival().is_some()
        || record.peer().is_some_and(|peer| context.monitor.is_cut_off(peer))
}

/// Records the counters of `vm`. Returns `None` if the VM service does not answer in time.
async fn sample(context: &AgentContext, vm: VmId) -> Option<()> {
    let node = &context.node;
    // After an error, the VM is sampled again in a minute.
    let Ok(writes) = timeout(SAMPLE_TIMEOUT, node.vms.service().ok()?.disk_writes(vm)).await.ok()? else {
        return Some(());
    };
    let sample = writes.map(|writes| Sample {
        uptime_millis: writes.seconds.saturating_mul(1000),
        written_bytes: writes.bytes.values().sum(),
    });
    let is_diverging = is_diverging(context, &node.state(), vm);
    context.run_log.lock().await.record_sample(node.outside.clock.wall(), vm, sample, is_diverging);
    Some(())
}

/// Returns what `vm` has done on this host since a failover, up to now.
pub(crate) async fn local_activity(context: &AgentContext, vm: VmId, failover: FailoverTime) -> VersionActivity {
    let is_observed = observe(context).await.is_some();
    if context.node.vms.vm(vm).is_some_and(|report| report.state == VmState::Running) {
        sample(context, vm).await;
    }
    let activity = context.run_log.lock().await.activity(vm, failover);
    VersionActivity { has_gaps: activity.has_gaps || !is_observed, ..activity }
}
