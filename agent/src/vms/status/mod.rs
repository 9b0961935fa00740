//! `vm list` and `vm show`: the replicated VMs, their state and their health.

pub(crate) mod failover_status;
pub(crate) mod file_locations;
pub(crate) mod history;
pub(crate) mod hops;
pub(crate) mod notes;
pub(crate) mod reports;
pub(crate) mod summaries;
pub(crate) mod verification;

use futures_util::future::join_all;
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::values::Activity;
use landfall_api::shapes::vm::{DiskStatus, PointMark, SenderTotals, VmDetail, VmRole, VmSelector, VmState, VmStatus};
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, NodeName, VmId};
use landfall_proto::message::control::{Consistency, LocalVm, Point, PointState, ReplicaFigures, SenderFigures};
use landfall_proto::model::{Primary, Replica, VmSpec};
use landfall_store::State;
use landfall_vm::naming;

use super::census::{VmInventory, collect_inventory, copy_stats, fetch_vm_stats, member_name, owners, resolve};
use crate::codes;
use crate::decide::operations::unreachable_peer;
use crate::decide::replica_host::comparisons::damage_problem;
use crate::decide::replica_host::points::{
    newest_reachable, newest_recoverable, recoverable_rpo, with_verification_warning,
};
use crate::decide::replica_host::reported_restores::is_forked_back;
use crate::decide::vms::health::{self, ReplicaReports};
use crate::decide::vms::health_rules::known_age_ms;
use crate::decide::vms::next_step::{Observed, next_step};
use crate::decide::vms::selection::listed_names;
use crate::decide::vms::view::{View, build_view};
use crate::decide::vms::{doubts, failed_over, protection};
use crate::failover::test_vm_id;
use crate::vms::context::AgentContext;
use crate::vms::extension::claims::recent_views;

/// Returns the status of every VM of this cluster, sorted by name.
pub async fn list(context: &AgentContext) -> Vec<VmStatus> {
    list_with_inventory(context).await.0
}

/// Like [`list`], and also returns the hosts' reports on their VMs.
async fn list_with_inventory(context: &AgentContext) -> (Vec<VmStatus>, VmInventory) {
    // One request to each site renews the answers about all VMs that have a third site.
    Box::pin(recent_views(context)).await;
    let node = &context.node;
    let state = node.state();
    let primaries =
        join_all(state.vms.primaries.values().map(|primary| primary_status(context, &state, primary, false)));
    let replicas = join_all(state.vms.replicas.values().map(|replica| replica_status(context, &state, replica, false)));
    let (primaries, replicas, inventory) = tokio::join!(primaries, replicas, collect_inventory(node));
    let unreplicated = inventory
        .vms
        .values()
        .filter(|(_, vm)| !state.vm(vm.vm.id).primary().is_some() && !state.vm(vm.vm.id).replica().is_some())
        .map(|(host, vm)| unreplicated_status(&state, host, vm));
    let mut statuses: Vec<VmStatus> = primaries
        .into_iter()
        .map(|(status, _)| status)
        .chain(replicas.into_iter().map(|(status, _)| status))
        .chain(unreplicated)
        .collect();
    let owner_of = owners(&state);
    let names = listed_names(&state, statuses.iter().filter_map(|vm| owner_of(vm.uuid)));
    for vm in &mut statuses {
        vm.site = owner_of(vm.uuid).cloned();
        vm.site_name = vm.site.as_ref().and_then(|site| names.get(site)).cloned();
    }
    statuses.sort_by(|a, b| (&a.name, &a.site_name, a.uuid).cmp(&(&b.name, &b.site_name, b.uuid)));
    (statuses, inventory)
}

fn unreplicated_status(state: &State, host: &NodeName, vm: &LocalVm) -> VmStatus {
    let (id, error) = (vm.vm.id, vm.fault.as_ref());
    let is_test = error.is_some_and(|error| error.code == codes::TEST_VM)
        || state.failovers().filter_map(|record| record.test()).any(|test| test_vm_id(test.id) == id);
    let (role, phase) = if is_test { (VmRole::Test, Phase::Test) } else { (VmRole::Primary, Phase::Unprotected) };
    let next = next_step(state, &state.vm(id), &Observed::default()).filter(|_| error.is_none() && !is_test);
    let view = View { verdict: health::unreplicated_health(id, error), phase, next };
    VmStatus { primary_host: Some(host.to_string()), ..base_status(state, &vm.vm, role, view) }
}

/// Returns the status of `vm`, or `None` if it is not replicated. `is_down` treats the VM as down, whatever nodes
/// report.
pub(crate) async fn replicated_status(context: &AgentContext, vm: VmId, is_down: bool) -> Option<VmStatus> {
    let state = context.node.state();
    let record = state.vm(vm);
    match record.primary() {
        Some(primary) => Some(primary_status(context, &state, primary, is_down).await.0),
        None => Some(replica_status(context, &state, record.replica()?, is_down).await.0),
    }
}

/// Formats the name and data address of the remote node that receives a VM's changes.
fn describe_receiver(state: &State, to: &Fqdn, sender: &SenderFigures) -> Option<String> {
    let node = sender.receiver.as_ref()?;
    let member = state.peers.get(to)?.list.members.iter().find(|member| member.node == *node)?;
    Some(format!("{node} ({})", member.data))
}

fn base_status(state: &State, vm: &VmSpec, role: VmRole, View { verdict, phase, next }: View) -> VmStatus {
    let boot = state.vm(vm.id).peer().map(|_| state.vm(vm.id).boot());
    VmStatus {
        order: boot.map(|boot| boot.order),
        port: boot.and_then(|boot| boot.port),
        proven_at: state.vm(vm.id).proven().map(|proven| proven.at.into()),
        uuid: vm.id,
        name: vm.name.to_string(),
        site: None,
        site_name: None,
        role,
        state: verdict.state,
        health: verdict.health,
        health_reasons: verdict.reasons(),
        health_details: verdict.details,
        connection_point: None,
        primary_host: None,
        replica_cluster: None,
        replica_host: None,
        in_sync: Vec::new(),
        epoch: None,
        consistency: None,
        last_point_at: None,
        lag_seconds: None,
        recoverable_rpo_seconds: None,
        age_unknown: false,
        sent_bytes: 0,
        wire_bytes: 0,
        interval_seconds: None,
        copy: None,
        totals: None,
        last_tested_at: None,
        last_verified_at: None,
        loss_if_died: None,
        read_back_at: None,
        phase: Some(phase),
        next,
    }
}

pub(crate) async fn primary_status(
    context: &AgentContext,
    state: &State,
    primary: &Primary,
    is_down: bool,
) -> (VmStatus, Option<SenderFigures>) {
    let vm = state.vm(primary.vm.id);
    let figures = async { fetch_vm_stats(context, primary.sender?, vm.id).await };
    let (figures, mut reports) = tokio::join!(figures, reports::collect(context, state, &vm));
    reports.host_answers = figures.is_some();
    let sender = figures.and_then(|figures| figures.sender);
    let now = context.node.outside.clock.wall();
    let receiver = sender.as_ref().and_then(|sender| describe_receiver(state, &primary.to, sender));
    let names = |member| member_name(state, member);
    let verdict = health::primary_health(primary, sender.as_ref(), receiver.as_deref(), names, now);
    let verdict = protection::with_peer_decisions(vm, doubts::with_reused_names(state, vm.id, verdict));
    let is_copying = |sender: &SenderFigures| sender.acknowledged.is_none() && primary.paused.is_none();
    reports.seen.is_copying = sender.as_ref().is_some_and(is_copying);
    reports.seen.may_be_down = is_down;
    reports.seen.hops = hops::known(context, state, vm.id, None);
    let newest = sender.as_ref().and_then(|sender| sender.acknowledged.clone());
    let age = newest.as_ref().and_then(|point| known_age_ms(point.taken_at, now)).map(|age| age / 1000);
    let status = VmStatus {
        connection_point: Some(primary.to.clone()),
        primary_host: primary.sender.map(|member| member_name(state, member).to_string()),
        replica_cluster: Some(primary.to.clone()),
        replica_host: sender.as_ref().and_then(|sender| sender.receiver.as_ref()).map(ToString::to_string),
        in_sync: newest.as_ref().map(|point| point.copies.clone()).unwrap_or_default(),
        epoch: sender.as_ref().and_then(|sender| sender.assignment),
        consistency: newest.as_ref().map(|point| point.consistency),
        last_point_at: newest.as_ref().map(|point| point.taken_at.into()),
        lag_seconds: age,
        recoverable_rpo_seconds: age,
        age_unknown: newest.is_some() && age.is_none(),
        sent_bytes: sender.as_ref().map_or(0, |sender| sender.traffic.sent_bytes),
        wire_bytes: sender.as_ref().map_or(0, |sender| sender.traffic.wire_bytes),
        interval_seconds: Some(primary.frequency.into()),
        copy: sender.as_ref().and_then(|sender| sender.reading.0.copy),
        totals: sender.as_ref().map(|sender| SenderTotals {
            missed_cycles: sender.missed_cycles,
            failures: sender.reading.0.failures,
            frozen_micros: sender.reading.0.frozen_micros,
            pending_bytes: pending_bytes(sender),
        }),
        ..base_status(state, &primary.vm, VmRole::Primary, build_view(state, &vm, &reports, verdict))
    };
    (status, sender)
}

async fn replica_status(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
    is_down: bool,
) -> (VmStatus, Option<ReplicaFigures>) {
    let vm = state.vm(replica.vm.id);
    let query = fetch_vm_stats(context, replica.receiver(), vm.id);
    let (figures, copies, mut reports) =
        tokio::join!(query, copy_stats(context, replica), reports::collect(context, state, &vm));
    let all_stats = figures.iter().chain(copies.iter().map(|(_, stats)| stats));
    let read_back_at = all_stats.filter_map(|stats| stats.read_back_at.0).min();
    let progress = figures.as_ref().and_then(|stats| stats.sender.as_ref()?.reading.0.copy);
    reports.seen.sent_percent = progress.map(|copy| (copy.done_bytes / (copy.total_bytes / 100).max(1)).min(99) as u8);
    let figures = figures.and_then(|stats| stats.replica);
    let now = context.node.outside.clock.wall();
    let copies =
        copies.into_iter().filter_map(|(member, stats)| Some((member_name(state, member), stats.replica?))).collect();
    let forwarder = state.vm(vm.id).forwarding_site().cloned();
    let nodes = ReplicaReports { replica: figures, copies, possible: possible_copies(state), forwarder };
    // A stop or pause applies to replication from the primary site, so ignore it for a failed-over VM.
    let unpaused = vm.failover().map(|_| Replica { stopped: None, paused: None, ..replica.clone() });
    let (verdict, figures) = (health::replica_health(unpaused.as_ref().unwrap_or(replica), &nodes, now), nodes.replica);
    if !vm.is_pinned() && !state.vm(vm.id).ended_at().is_some() {
        reports.seen.refusal = reports::primary_refusal(context, replica, &verdict).await;
    }
    let settings = state.resolved_settings();
    let verdict = match read_back_at.filter(|_| settings.scrub_rate.is_some()) {
        _ if state.vm(vm.id).is_expiring(context.node.retention_clock.now()) => health::expiring_health(),
        Some(at) => with_verification_warning(vm.id, at, now, settings.scrub_interval, verdict),
        None => verdict,
    };
    let points = figures.as_ref().map_or(&[][..], |figures| &figures.points);
    let verdict = verdict.with(damage_problem(state, vm.id, points));
    let verdict = protection::with_peer_decisions(vm, doubts::with_behind_report(state, replica, points, verdict));
    let (rpo, has_usable_point) = (recoverable_rpo(points, now), newest_recoverable(points).is_some());
    let loss_if_died = newest_recoverable(points).zip(reports.silent_since.filter(|_| !vm.is_failed_over()));
    let loss_if_died =
        loss_if_died.and_then(|(point, since)| unreachable_peer::loss_if_died(point.taken_at, since)).map(Into::into);
    let is_damaged = |point: &&Point| point.state == PointState::Damaged && !vm.lacks_writes(point.sequence);
    reports.runs_damaged =
        vm.runs_from().is_some_and(|run| points.iter().filter(is_damaged).any(|p| p.root == run.root));
    let newest = newest_reachable(points);
    reports.seconds_without_point =
        newest.and_then(|point| failed_over::seconds_without_point(state, vm.id, point.taken_at, now));
    // Detect a point that a reversal of replication created from the stopped VM's old disks at this site.
    let is_old = |point: &&Point| point.consistency == Consistency::Off && point.taken_at <= replica.created_at;
    reports.seen.old_disks_at = newest.filter(is_old).filter(|_| vm.lineage().is_some()).map(|point| point.taken_at);
    reports.seen.is_cancelled = newest.is_some_and(|point| is_forked_back(state, vm.id, point.sequence));
    reports.seen.hops = hops::known(context, state, vm.id, newest.map(|point| point.taken_at));
    (reports.seen.may_be_down, reports.failover_loss) = (is_down, has_usable_point.then_some((rpo, loss_if_died)));
    let age = newest.as_ref().and_then(|point| known_age_ms(point.taken_at, now)).map(|age| age / 1000);
    let status = VmStatus {
        connection_point: Some(replica.primary.clone()),
        replica_cluster: state.cap().cloned(),
        replica_host: Some(member_name(state, replica.receiver()).to_string()),
        in_sync: replica.in_sync.iter().map(|member| member_name(state, *member)).collect(),
        epoch: Some(replica.epoch),
        consistency: newest.as_ref().map(|point| point.consistency),
        last_point_at: newest.as_ref().map(|point| point.taken_at.into()),
        lag_seconds: age,
        recoverable_rpo_seconds: rpo,
        age_unknown: has_usable_point && rpo.is_none(),
        loss_if_died,
        read_back_at: read_back_at.map(Into::into),
        sent_bytes: figures.as_ref().map_or(0, |figures| figures.received.sent_bytes),
        wire_bytes: figures.as_ref().map_or(0, |figures| figures.received.wire_bytes),
        interval_seconds: Some(replica.frequency.into()),
        last_tested_at: replica.tested_at.map(Into::into),
        last_verified_at: points.iter().filter_map(|point| point.verified_at).max().map(Into::into),
        ..base_status(state, &replica.vm, VmRole::Replica, build_view(state, &vm, &reports, verdict))
    };
    (status, figures)
}

/// Returns the details of a VM, including its notes and file locations.
pub async fn show(context: &AgentContext, vm: &VmSelector) -> Result<VmDetail, Refusal> {
    Box::pin(recent_views(context)).await;
    let mut vm_detail = collect_detail(context, vm).await?;
    let (notes, ()) = tokio::join!(
        notes::describe_for_vm(&context.node, vm_detail.status.uuid),
        file_locations::add_to_detail(context, &mut vm_detail)
    );
    vm_detail.notes.extend(notes);
    let state = context.node.state();
    let id = vm_detail.status.uuid;
    let until = state.vm(id).paused_until().map(landfall_api::shapes::Utc::from);
    vm_detail.notes.extend(until.map(|until| format!("replication resumes automatically at {until}")));
    let rule = crate::replica_host::replicas::retention::unusual_change::change_rule(&context.node, &state);
    vm_detail.notes.extend(rule.notes(&state, id, context.node.retention_clock.now()));
    vm_detail.notes.extend(state.vm(id).given_back().map(|why| format!("the VM's last move failed: {why}")));
    vm_detail.notes.extend(state.vm(id).stays_off().then(|| {
        format!(
            "the VM was stopped on purpose and stays off after a reboot of its host; run `landfall vm start \
                 {id}` to start it"
        )
    }));
    Ok(vm_detail)
}

async fn collect_detail(context: &AgentContext, vm: &VmSelector) -> Result<VmDetail, Refusal> {
    let node = &context.node;
    let state = node.state();
    let id = resolve(node, vm).await?;
    if let Some(primary) = state.vm(id).primary() {
        let (status, sender) = primary_status(context, &state, primary, false).await;
        let running = collect_inventory(node).await.vms.get(&id).map(|(_, vm)| vm.running);
        return Ok(VmDetail {
            vm_state: running.map(|running| if running { VmState::Running } else { VmState::Stopped }),
            rivals: primary.rivals.iter().map(|member| member_name(&state, *member)).collect(),
            passed_over: context.placements.skipped_hosts(id).unwrap_or_else(|| context.senders.rejected_hosts(id)),
            ..sending_detail(primary, sender, status)
        });
    }
    if let Some(replica) = state.vm(id).replica() {
        let (status, figures) = replica_status(context, &state, replica, false).await;
        let running = state.vm(id).is_failed_over()
            && collect_inventory(node).await.vms.get(&id).is_some_and(|(_, vm)| vm.running);
        let vm_detail = match state.vm(id).sending() {
            Some(sending) => {
                let sender = async { fetch_vm_stats(context, sending.sender?, id).await?.sender }.await;
                sending_detail(&sending, sender, status)
            }
            None => VmDetail { paused_since: replica.paused.map(Into::into), ..base_detail(&replica.vm, status) },
        };
        return Ok(VmDetail {
            vm_state: Some(if running { VmState::Running } else { VmState::Stopped }),
            frequency_seconds: Some(replica.frequency),
            recovery_points: Some(replica.recovery_points),
            storage: Some(replica.storage.clone()),
            trust_group: Some(replica.trust_group.clone()),
            tested_at: replica.tested_at.map(Into::into),

            durable_point: figures.as_ref().and_then(|figures| newest_reachable(&figures.points)).map(Into::into),
            verified_point: figures.as_ref().and_then(|figures| newest_recoverable(&figures.points)).map(Into::into),
            moving_to: replica.handover.as_ref().map(|handover| member_name(&state, handover.to)),
            copies_wanted: Some(state.resolved_settings().copies),
            copying_to: replica.joiner.map(|joiner| member_name(&state, joiner.member)),
            ..vm_detail
        });
    }
    let inventory = collect_inventory(node).await;
    let (host, vm) = inventory.vms.get(&id).ok_or_else(|| Refusal::not_found("vm", &id.to_string()))?;
    Ok(VmDetail {
        vm_state: Some(if vm.running { VmState::Running } else { VmState::Stopped }),
        fault: vm.fault.clone().map(Into::into),
        ..base_detail(&vm.vm, unreplicated_status(&state, host, vm))
    })
}

/// Builds the details of a VM that this site sends.
fn sending_detail(primary: &Primary, sender: Option<SenderFigures>, status: VmStatus) -> VmDetail {
    VmDetail {
        frequency_seconds: Some(primary.frequency),
        testing_interval_ms: sender.as_ref().and_then(|sender| sender.testing_interval_ms),
        recovery_points: Some(primary.recovery_points),
        sender_epoch: Some(primary.sender_epoch),
        activity: sender.as_ref().map(|sender| sender.activity.clone()),
        freeze: sender.as_ref().and_then(|sender| sender.freeze.clone()),
        frozen_micros: sender.as_ref().map(|sender| sender.frozen_micros),
        source: sender.as_ref().and_then(|sender| sender.source.clone()),
        missed_cycles: sender.as_ref().map(|sender| sender.missed_cycles),
        sent_point: sender.as_ref().and_then(sent_point),
        durable_point: sender.as_ref().and_then(|sender| sender.acknowledged.as_ref()).map(Into::into),
        verified_point: sender
            .as_ref()
            .and_then(|sender| newest_recoverable(sender.acknowledged.as_slice()))
            .map(Into::into),
        pending_bytes: sender.as_ref().map(pending_bytes),
        clock_skew_ms: sender.as_ref().and_then(|sender| sender.clock_skew_ms),
        route: sender.as_ref().and_then(|sender| sender.route.0),
        // A sender that has just started has no statistics window yet.
        statistics: sender.as_ref().map(|sender| sender.statistics).filter(|window| window.until.0 > 0).map(Into::into),
        limited_to_kbit: sender.as_ref().and_then(|sender| sender.limited_to_kbit),
        compared: sender.as_ref().and_then(|sender| sender.compared.clone()).map(Into::into),
        reading: sender.as_ref().map(|sender| sender.reading.0.clone().into()),
        fault: sender.and_then(|sender| sender.fault).map(Into::into),
        paused_since: primary.paused.map(Into::into),
        starts_at: primary.starts_at.map(Into::into),
        bandwidth_limit: primary.limit.clone(),
        excluded_disks: primary.excluded.clone(),
        ..base_detail(&primary.vm, status)
    }
}

/// Returns the configured number of replica copies, capped at the number of hosts that can store one.
fn possible_copies(state: &State) -> usize {
    let hosts = state.cluster.members.values().filter(|member| !member.witness).count();
    state.resolved_settings().copies.min(hosts)
}

/// Returns the point that is in flight, or else the last acknowledged point.
fn sent_point(sender: &SenderFigures) -> Option<PointMark> {
    let flight = sender.in_flight.map(|flight| PointMark { point: flight.sequence, taken_at: flight.taken_at.into() });
    flight.or_else(|| sender.acknowledged.as_ref().map(Into::into))
}

fn base_detail(vm: &VmSpec, status: VmStatus) -> VmDetail {
    VmDetail {
        status,
        vm_state: None,
        frequency_seconds: None,
        testing_interval_ms: None,
        recovery_points: None,
        storage: None,
        trust_group: None,
        sender_epoch: None,
        disks: vm
            .disks
            .iter()
            .map(|disk| DiskStatus { target: disk.target.clone(), bytes: disk.bytes, path: None, node: None })
            .collect(),
        adapters: vm.adapters.clone(),
        activity: None,
        freeze: None,
        frozen_micros: None,
        source: None,
        missed_cycles: None,
        fault: None,
        moving_to: None,
        copies_wanted: None,
        copying_to: None,
        sent_point: None,
        durable_point: None,
        verified_point: None,
        pending_bytes: None,
        clock_skew_ms: None,
        route: None,
        statistics: None,
        tested_at: None,
        paused_since: None,
        starts_at: None,
        bandwidth_limit: None,
        limited_to_kbit: None,
        excluded_disks: Vec::new(),
        compared: None,
        reading: None,
        rivals: Vec::new(),
        passed_over: Vec::new(),
        replica_folder: None,
        stale_disks: Vec::new(),
        replica_folders: Vec::new(),
        stale_images: Vec::new(),
        silent_nodes: Vec::new(),
        notes: naming::note(&vm.launch).into_iter().collect(),
    }
}

/// Returns the bytes waiting to be sent: the change set in flight, or the rest of the current round of batches.
fn pending_bytes(sender: &SenderFigures) -> u64 {
    let round = sender.reading.0.copy.filter(|_| Activity::of(&sender.activity) != Some(Activity::Comparing));
    let rest = round.map_or(0, |round| round.total_bytes.saturating_sub(round.done_bytes));
    sender.in_flight.map_or(rest, |flight| flight.bytes)
}
