//! Reports the state of a run's VMs on this host to the leader, and probes their guests to detect a completed boot.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::level::Since;
use landfall_proto::message::reading::Note;
use landfall_proto::message::site::{GuestSigns, Signs};
use landfall_proto::model::{FailoverId, Goal, Primary, RunStep, RunVm, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_store::State;
use landfall_vm::service::VmState;
use landfall_vm::site::{Addressed, Guest, GuestQuestion};
use tokio::time::{Instant, sleep, timeout};

use super::screenshots;
use crate::codes;
use crate::decide::failover::network::plan_for_replica;
use crate::decide::failover::paused_error;
use crate::decide::site::run::{cpu_proof, node_to_query};
use crate::failover::test_vm_id;
use crate::latest::LatestAndUpdate;
use crate::node::{Node, vm_service::vm_locations};
use crate::send::source::unsupported_disks;
use crate::site::minutes;
use crate::vms::context::AgentContext;
use crate::vms::monitoring::BootingGuest;

/// How long the VM service may take to list its findings.
const NOTES_DEADLINE: Duration = Duration::from_secs(5);

/// How often a booting guest is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The ports probed to detect a boot if no port is configured and no guest agent answers.
const DEFAULT_PROBE_PORTS: [u16; 5] = [22, 80, 443, 445, 3389];

/// Returns the ID under which the row's VM runs: the test copy's ID in a drill, otherwise the VM's own.
fn running_vm(run: &SiteRun, row: &RunVm) -> VmId {
    row.progress.failover.filter(|_| run.goal == Goal::Drill).map_or(row.vm, test_vm_id)
}

/// Returns the power state, replication progress and errors of `vm` on this host, for the VM's active run.
pub(in crate::site) fn observe_vm(context: &AgentContext, vm: VmId) -> Signs {
    let state = context.node.state();
    let Some((run, row)) = state.runs.run_of(vm) else { return Signs::default() };
    let task = context.node.failover_progress.lock().get(&vm).cloned().unwrap_or_default();
    let is_outbound = state.vm(vm).outbound().is_some();
    let sender = if is_outbound { context.senders.sender_status(vm) } else { context.senders.peer_sender_status(vm) };
    let is_running = |report: &landfall_vm::service::VmReport| {
        report.vm.id == running_vm(run, row)
            && report.state == VmState::Running
            && (run.arrives || !planted::is(Bug::MovedVmStaysOff))
    };
    let BootingGuest { signs: guest, address_error, adapter_warning } =
        row.progress.failover.and_then(|id| context.monitor.lock().guests.get(&id).cloned()).unwrap_or_default();
    let is_about_to_stop = !run.arrives && row.progress.step == RunStep::Prepared;
    let may_start_again = is_about_to_stop && !context.failover.local.has_unlocked(vm);
    // A VM that Landfall shut down and has yet to restart counts as running, so that this run starts it.
    let has_pending_start = row.progress.step == RunStep::Prepared && state.vm(vm).pending_start().is_some();
    let running = context.node.vms.vms().map(|reports| has_pending_start || reports.iter().any(is_running));
    let has_point = sender.as_ref().is_some_and(|sender| sender.acknowledged.is_some());
    let sending = state.vm(vm).sending().filter(|_| is_outbound || state.vm(vm).primary().is_some());
    let departing_primary = sending.as_ref().filter(|_| !run.arrives);
    // A failback through a replica has no rounds. It reverses the replication, so all of that traffic is its own.
    let is_reversed = |primary: &&Primary| run.goal == Goal::Failback && primary.created_at >= run.begun_at;
    let sent = state.vm(vm).primary().filter(is_reversed).and(sender.as_ref()).filter(|_| !run.arrives);
    let sent_bytes = sent.map_or(0, |sender| sender.traffic.sent_bytes);
    let left_out = sender.as_ref().and_then(|sender| sender.reading.0.left_out.as_ref());
    let left_out =
        departing_primary.zip(left_out).map(|(primary, reason)| unsupported_disks::move_blocked_error(primary, reason));
    let send_error = departing_primary.and_then(paused_error).or(left_out).or(sender.and_then(|sender| sender.fault));
    let write_status = context.failover.failbacks.write_status(vm);
    let waits_for_backlog =
        !run.arrives && row.progress.step < RunStep::Stopping && (is_outbound || run.goal == Goal::Move) && has_point;
    let send_error = send_error.or_else(|| context.senders.backlog_error(vm).filter(|_| waits_for_backlog));
    Signs {
        step: task.step,
        running: running.filter(|running| *running || !may_start_again),
        is_sent: state.vm(vm).serves_disks()
            || (has_point && send_error.is_none() && context.senders.backlog_error(vm).is_none()),
        // Ignore sender errors in a restore, which waits for the sender and reports delays itself.
        fault: address_error
            .or(write_status.fault.clone())
            .or(task.fault)
            .or(send_error.filter(|_| run.goal != Goal::Restore))
            // Without its VM service, the host can neither stop an old copy nor check its images for use.
            .or_else(|| {
                context
                    .node
                    .vms
                    .unreachable_error(&context.node.name)
                    .filter(|_| state.vm(vm).inbound_step().is_some_and(|step| step < RunStep::Stopping))
            }),
        guest,
        note: adapter_warning.or(write_status.note),
        copied_bytes: write_status.copied_bytes.max(Since(sent_bytes)),
        ..write_status
    }
}

/// Asks all hosts about departing VMs that appear to be off, and corrects `signs` if a VM just migrated or started
/// (invariant R18).
pub(in crate::site) async fn confirm_vms_are_off(node: &Node, run: &SiteRun, signs: &mut BTreeMap<VmId, Signs>) {
    let would_stay_off = |row: &&RunVm| match row.progress.step {
        RunStep::Prepared => true,
        RunStep::Stopping => row.progress.stays_off,
        _ => false,
    };
    let seems_off = |vm: &VmId| signs.get(vm).is_some_and(|signs| signs.running == Some(false));
    let unconfirmed: Vec<VmId> = run.vms.iter().filter(would_stay_off).map(|row| row.vm).filter(seems_off).collect();
    if run.arrives || unconfirmed.is_empty() || planted::is(Bug::MovedVmStaysOff) {
        return;
    }
    let locations = vm_locations::recent_survey(node, Duration::ZERO).await;
    for vm in unconfirmed.into_iter().filter(|vm| !locations.locate(*vm).runs_on.is_empty()) {
        signs.entry(vm).and_modify(|signs| signs.running = Some(true));
    }
}

fn guest_agent_status(guest: &Guest) -> GuestSigns {
    match guest.system.as_deref() {
        Some("") => GuestSigns::Answers("guest agent".to_owned()),
        Some(system) => GuestSigns::Answers(format!("guest agent: {system}")),
        None if guest.has_agent => GuestSigns::Silent("guest agent".to_owned()),
        None => GuestSigns::Unaskable,
    }
}

/// Queries the guest agent in the test failover of `vm`. The test VM has no network, so no ports are probed.
pub(in crate::site) async fn probe_test_vm(context: &AgentContext, vm: VmId) -> Result<GuestSigns, Refusal> {
    let id = context
        .node
        .state()
        .vm(vm)
        .test()
        .map(|test| test.id)
        .ok_or_else(|| crate::decide::vms::verb::no_failover_error(vm))?;
    Ok(guest_agent_status(&context.node.vms.service()?.guest(test_vm_id(id), &GuestQuestion::default()).await?))
}

/// Returns the failover ID and VM ID of each VM that is booting on this host as part of a run.
fn booting_vms(state: &State, context: &AgentContext) -> Vec<(FailoverId, VmId)> {
    let rows = state
        .runs
        .active()
        .filter(|(_, run)| run.arrives)
        .flat_map(|(_, run)| run.vms.iter().map(move |row| (run, row)));
    let local = rows.filter(|(run, row)| {
        row.progress.step == RunStep::Booting && node_to_query(state, run, row) == Some(context.node.me)
    });
    local.filter_map(|(_, row)| Some((row.progress.failover?, row.vm))).collect()
}

/// Spawns a probing task for each VM that boots on this host as part of a run.
pub(in crate::site) async fn watch_booting_vms(context: &AgentContext) {
    let mut states = context.node.consensus.watch_state();
    let is_new = |(id, _): &(FailoverId, VmId)| !context.monitor.lock().guests.contains_key(id);
    loop {
        for (id, vm) in booting_vms(&states.latest_and_update(), context).into_iter().filter(is_new) {
            context.monitor.lock().guests.insert(id, BootingGuest::default());
            let task_context = context.clone();
            context.node.tasks.spawn(async move {
                monitor_boot(&task_context, id, vm).await;
                task_context.monitor.lock().guests.remove(&id);
            });
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

/// Returns a note if the VM has an unconnected adapter. The boot probe misses this, as a guest agent needs no network.
fn find_unplugged_adapter(notes: &[Note]) -> Option<String> {
    let note = notes.iter().find(|note| note.code == codes::ADAPTER_UNCONNECTED)?;
    Some(format!("{}; run `landfall doctor` for the fix", note.message))
}

async fn monitor_boot(context: &AgentContext, id: FailoverId, vm: VmId) {
    let node = &context.node;

    let mut screenshot_at = None::<Instant>;
    let mut open_since = None;
    let mut has_answered = false;
    loop {
        let state = node.state();
        let is_booting =
            |(_, row): &(&SiteRun, &RunVm)| row.progress.step == RunStep::Booting && row.progress.failover == Some(id);
        let Some((run, row)) = state.runs.run_of(vm).filter(is_booting) else { return };
        if let Some(signs) = probe_guest(context, &state, (run, row), &mut open_since, has_answered).await {
            let (mut signs, address_error) =
                assign_addresses(context, running_vm(run, row), signs, &mut open_since).await;
            has_answered = matches!(signs, GuestSigns::Answers(_));
            // Take the screenshot before reporting the boot, because the run may then stop the VM.
            if has_answered || screenshot_at.is_none_or(|at| at.elapsed() >= minutes(node, 1) / 2) {
                screenshots::capture(node, run.token, vm, running_vm(run, row)).await;
                screenshot_at = Some(Instant::now());
            }
            let notes = timeout(NOTES_DEADLINE, node.vms.notes(Some(vm))).await.unwrap_or_default();
            if let (Goal::Drill, GuestSigns::Answers(proof)) = (run.goal, &mut signs) {
                proof.extend(cpu_proof::proof_endings(&notes).remove(&vm));
            }
            let adapter_warning = find_unplugged_adapter(&notes);
            context.monitor.lock().guests.insert(id, BootingGuest { signs, address_error, adapter_warning });
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Assigns the guest's failover IP addresses, and reports the guest as not ready until it has them. Also returns the
/// error if the assignment failed.
async fn assign_addresses(
    context: &AgentContext,
    vm: VmId,
    signs: GuestSigns,
    open_since: &mut Option<Instant>,
) -> (GuestSigns, Option<Refusal>) {
    let addressed = async { context.node.vms.service()?.give_addresses(vm).await }.await;
    let waiting = || GuestSigns::Silent("its new addresses".to_owned());
    match (addressed.unwrap_or(Addressed::Silent), signs) {
        (Addressed::Failed(refusal), answers @ GuestSigns::Answers(_)) => (answers, Some(refusal)),
        (Addressed::Failed(refusal), _) => (GuestSigns::Answers("guest agent".to_owned()), Some(refusal)),
        (Addressed::Has(addresses), GuestSigns::Answers(proof)) => {
            let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            (GuestSigns::Answers(format!("{proof}, at {}", addresses.join(", "))), None)
        }
        (Addressed::Pending, GuestSigns::Answers(_)) => (waiting(), None),
        // Wait up to a minute: a port may open before the guest agent starts, but the guest may only have cloud-init.
        (Addressed::Silent, GuestSigns::Answers(_))
            if open_since.get_or_insert_with(Instant::now).elapsed() < minutes(&context.node, 1) =>
        {
            (waiting(), None)
        }
        (_, signs) => (signs, None),
    }
}

/// Probes the guest once, through its ports or guest agent. `open_since` records when a port was first found open.
async fn probe_guest(
    context: &AgentContext,
    state: &State,
    (run, row): (&SiteRun, &RunVm),
    open_since: &mut Option<Instant>,
    has_answered: bool,
) -> Option<GuestSigns> {
    let service = context.node.vms.service().ok().filter(|_| !has_answered)?;
    let probe = |ports: &[u16]| context.failover.failed_over.test_networks.probe(run.token, row.vm, ports);
    if let Some((port, open)) = row.boot.port.and_then(|port| Some((port, probe(&[port])?))) {
        return Some(GuestSigns::of_port(port, open.is_some()));
    }
    let port = row.boot.port.filter(|_| run.goal != Goal::Drill);
    let request = GuestQuestion { port, expected: expected_addresses(state, row.vm), ..GuestQuestion::default() };
    let guest = service.guest(running_vm(run, row), &request).await.ok()?;
    if let Some((port, is_open)) = port.zip(guest.is_open) {
        return Some(GuestSigns::of_port(port, is_open));
    }
    Some(match (guest_agent_status(&guest), probe(&DEFAULT_PROBE_PORTS)) {
        (agent @ GuestSigns::Answers(_), _) => agent,
        // Wait up to a minute for the guest agent, which gives more detail but usually starts after the ports open.
        (_, Some(Some(port)))
            if !guest.has_agent
                || open_since.get_or_insert_with(Instant::now).elapsed() >= minutes(&context.node, 1) =>
        {
            GuestSigns::of_port(port, true)
        }
        (GuestSigns::Unaskable, Some(_)) => GuestSigns::Silent("the usual ports".to_owned()),
        (agent, _) => agent,
    })
}

/// Returns the IPv4 addresses that the VM may have here: its failover addresses and those last seen at the primary
/// site.
fn expected_addresses(state: &State, vm: VmId) -> Vec<std::net::Ipv4Addr> {
    let plans = state.vm(vm).replica().map(|replica| plan_for_replica(state, replica)).unwrap_or_default();
    let assigned = plans.iter().flat_map(|plan| plan.planned_adapter().network.addresses);
    let assigned = assigned.filter_map(|host| if let IpAddr::V4(address) = host.ip() { Some(address) } else { None });
    let seen_adapters = state.vm(vm).plan().into_iter().flat_map(|plan| &plan.profile.adapters);
    assigned.chain(seen_adapters.flat_map(|adapter| adapter.addresses.clone())).collect()
}
