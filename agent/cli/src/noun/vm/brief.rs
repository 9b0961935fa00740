//! Formats a VM in the short form for terminals, with plain wording and without empty rows.

use landfall_api::shapes::doctor::Level;
use landfall_api::shapes::failover;
use landfall_api::shapes::next::{Need, NextStep, Phase};
use landfall_api::shapes::vm::{Health, ReplicationState, ReplicationStatistics, VmDetail, VmRole, VmState, VmStatus};
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::message::control::Consistency;
use landfall_vm::launching::is_disk_of_guest;

use crate::amount::{format_progress, format_rate};
use crate::codes;
use crate::table::{Facts, joined, json_name};

/// Returns a short label for a phase, worded to follow a count, as in "3 sent".
pub(crate) fn phase_label(phase: Phase) -> &'static str {
    match phase {
        Phase::Sending => "sent",
        Phase::Receiving => "received",
        Phase::Unprotected => "not replicated",
        Phase::Test => "on test",
        Phase::Leaving => "moving away",
        Phase::Left => "moved away",
        Phase::Branched => "branched",
        Phase::FailedOver | Phase::Cancelling | Phase::Reversing => "failed over",
        Phase::Returning => "catching up",
        Phase::RightUnknown => "site unknown",
        Phase::Other => "other",
    }
}

/// Returns a short label for a VM's replication state.
pub(super) fn state_label(vm: &VmStatus) -> String {
    match (vm.phase, vm.state) {
        (Some(Phase::Sending | Phase::Receiving | Phase::Other) | None, state) => match state {
            ReplicationState::ReadyForInitialReplication => "waiting to copy".to_owned(),
            ReplicationState::InitialReplication | ReplicationState::Seeding => "copying".to_owned(),
            ReplicationState::Resynchronizing => "resyncing".to_owned(),
            ReplicationState::WaitingToResynchronize => "waiting to resync".to_owned(),
            ReplicationState::Suspended => "paused".to_owned(),
            state => json_name(&state).replace('_', " "),
        },
        (Some(phase), _) => phase_label(phase).to_owned(),
    }
}

/// Returns the VM's health, or `faulty` for an unreplicated VM whose definition or disk would prevent replication.
pub(super) fn health_label(vm: &VmStatus) -> String {
    if vm.health == Health::NotApplicable && has_health(vm) { "faulty".to_owned() } else { json_name(&vm.health) }
}

/// Returns true if [`health_label`] has a meaningful value for the VM.
pub(super) fn has_health(vm: &VmStatus) -> bool {
    vm.health != Health::NotApplicable || vm.health_details.iter().any(|reason| reason.level == Level::Warning)
}

/// Formats the progress of the VM's current transfer, if any. Piped output keeps the labels of earlier releases.
pub(super) fn copy_progress(vm: &VmStatus, is_terminal: bool) -> Option<String> {
    let is_initial = vm.last_point_at.is_none() && vm.state != ReplicationState::Resynchronizing;
    let label = match (is_initial, vm.state) {
        (true, _) if is_terminal => "initial replication",
        (true, _) => "first copy",
        (false, ReplicationState::Resynchronizing) if is_terminal => "resync",
        (false, ReplicationState::Resynchronizing) => "comparing",
        (false, _) => "differences",
    };
    vm.copy.map(|copy| format_progress(label, copy))
}

/// Returns the progress message if the VM is waiting for a host to precompute the hashes of empty disk space.
pub(super) fn zero_hash_progress(vm: &VmStatus) -> Option<String> {
    vm.health_details.iter().find(|reason| reason.code == codes::ZEROES_PENDING).map(|reason| reason.message.clone())
}

/// Returns the progress line for a VM's transfer, or for whatever the VM is waiting for.
pub(crate) fn progress_line(vm: &VmStatus) -> Option<String> {
    zero_hash_progress(vm).or_else(|| copy_progress(vm, true)).or_else(|| wait_reason(vm.next.as_ref()))
}

/// Returns the description of the next step if that step is to wait.
pub(crate) fn wait_reason(next: Option<&NextStep>) -> Option<String> {
    next.filter(|next| next.need == Need::Waiting).map(|next| next.sentence.clone())
}

/// Adds a row for the next step, if any.
pub(crate) fn with_next(facts: Facts, next: Option<&NextStep>) -> Facts {
    let Some(next) = next else { return facts };
    let label = match next.need {
        Need::Due => "next",
        Need::Waiting => "now",
        Need::Optional => "optional",
    };
    facts.fact(label, &next.sentence)
}

/// Formats a VM's replication options as a phrase, such as "every 5m, keeping 5 points".
pub(super) fn format_options(vm: &VmDetail) -> String {
    let interval =
        vm.frequency_seconds.map(|frequency| format!("every {}", format_duration(u32::from(frequency).into())));
    let retention = vm.recovery_points.filter(|older| *older > 0).map(|older| format!("keeping {} points", older + 1));
    let limit = vm.bandwidth_limit.as_ref().map(|limit| format!("limit {limit} Mbit/s"));
    let exclusions = (!vm.excluded_disks.is_empty()).then(|| format!("without {}", joined(&vm.excluded_disks)));
    joined(&[interval, retention, limit, exclusions].into_iter().flatten().collect::<Vec<_>>())
}

/// Returns the rows of `vm show`.
pub(super) fn facts(vm: &VmDetail) -> Facts {
    let status = &vm.status;
    let facts = Facts::default()
        .fact("name", format!("{} ({})", status.name, status.uuid))
        .each("vm", describe_power(vm))
        .fact("state", state_label(status))
        .each("health", has_health(status).then(|| health_label(status)));
    let direction = if status.role == VmRole::Primary { "to" } else { "from" };
    let is_replicated = status.rpo().is_some();
    let disks = vm.disks.iter().filter(|disk| is_disk_of_guest(disk.target.as_str()));
    let disks: Vec<String> = disks.map(|disk| format!("{} {}", disk.target, format_size(disk.bytes))).collect();
    with_problems(facts, vm)
        .each("progress", copy_progress(status, true))
        .each("replication starts", vm.starts_at.filter(|_| status.last_point_at.is_none()))
        .each("paused since", vm.paused_since)
        .each(
            "replication",
            status
                .connection_point
                .iter()
                .filter(|_| is_replicated)
                .map(|peer| format!("{direction} {peer}, {}", format_options(vm))),
        )
        .each("newest point", newest_point(status).filter(|_| is_replicated))
        .each("replica on", replica_nodes(vm).filter(|_| is_replicated))
        .each("bandwidth", average_bandwidth(vm))
        .each("change sets", vm.statistics.as_ref().and_then(format_change_sets))
        .each("last test", vm.tested_at)
        .each("proven", status.proven_at)
        .each("boot order", status.order.filter(|order| *order != 5))
        .each("ready at port", status.port)
        .each("disks", (!disks.is_empty()).then(|| joined(&disks)))
        .each("stale disk", &vm.stale_images)
        .each("note", &vm.notes)
}

/// Describes whether and where the VM runs. Returns `None` for a replica, which is always off.
fn describe_power(vm: &VmDetail) -> Option<String> {
    let status = &vm.status;
    let node = match status.phase {
        Some(Phase::Receiving | Phase::Returning) => return None,
        _ if status.role == VmRole::Replica => &status.replica_host,
        _ => &status.primary_host,
    };
    let state = if vm.vm_state? == VmState::Running { "running" } else { "off" };
    Some(node.as_ref().map_or_else(|| state.to_owned(), |node| format!("{state} on {node}")))
}

/// Adds each health problem with its remedy, and the next step, without repeating any sentence.
fn with_problems(mut facts: Facts, vm: &VmDetail) -> Facts {
    let next = vm.status.next.as_ref().filter(|next| next.need != Need::Optional);
    for reason in &vm.status.health_details {
        let remedy = reason.known_remedy().map_or_else(|| format!("`{}`", reason.command), str::to_owned);
        facts = facts
            .fact("reason", &reason.message)
            .each("remedy", Some(remedy).filter(|remedy| next.is_none_or(|next| next.sentence != *remedy)));
    }
    with_next(facts.each("fault", unreported_error(vm)), next)
}

/// Returns the VM's last error, unless its health reasons already include that message.
pub(super) fn unreported_error(vm: &VmDetail) -> Option<&String> {
    vm.fault.as_ref().map(|fault| &fault.message).filter(|fault| !vm.status.health_reasons.contains(fault))
}

fn newest_point(vm: &VmStatus) -> Option<String> {
    let kind = match vm.consistency {
        Some(Consistency::Application) => ", with file systems frozen",
        Some(Consistency::Off) => ", with the VM off",
        Some(Consistency::Crash) | None => "",
    };
    let loss_text = vm.recoverable_rpo_seconds.map(|age| failover::text(age, vm.loss_if_died, format_duration));
    let loss_text = loss_text.or(vm.age_unknown.then(|| "unknown".to_owned()));
    let loss_text = loss_text.map_or_else(String::new, |loss_text| format!("; a failover would lose {loss_text}"));
    Some(format!("{}{kind}{loss_text}", vm.last_point_at?))
}

fn replica_nodes(vm: &VmDetail) -> Option<String> {
    let in_sync_hosts = match vm.status.in_sync.as_slice() {
        [] => vm.status.replica_host.clone()?,
        nodes => joined(nodes),
    };
    let moving = vm.moving_to.iter().map(|node| format!("; moving to {node}"));
    Some(
        in_sync_hosts
            + &moving.chain(vm.copying_to.iter().map(|node| format!("; copying to {node}"))).collect::<String>(),
    )
}

/// Formats the VM's average change rate in the current monitoring window. Both timestamps use the sender's clock.
fn average_bandwidth(vm: &VmDetail) -> Option<String> {
    let stats = vm.statistics.filter(|stats| stats.cycles > 0)?;
    let elapsed = vm.status.last_point_at?.0.0.saturating_sub(stats.since.0.0);
    // Count at least one interval per cycle, because the first change set includes writes from before the window.
    let interval = vm.testing_interval_ms.or(vm.frequency_seconds.map(|every| u64::from(u32::from(every)) * 1000))?;
    let average = format_rate(stats.sent_bytes, elapsed.max(stats.cycles.saturating_mul(interval)))?;
    Some(format!("{average} on average, before compression"))
}

fn format_change_sets(stats: &ReplicationStatistics) -> Option<String> {
    let ReplicationStatistics { since, cycles, missed, failures, sent_bytes, .. } = *stats;
    let problems = [(missed, "missed"), (failures, "failed")].into_iter().filter(|(count, _)| *count > 0);
    let problems: String = problems.map(|(count, label)| format!("; {count} {label}")).collect();
    (cycles > 0 || !problems.is_empty())
        .then(|| format!("{cycles} with {} since {since}{problems}", format_size(sent_bytes)))
}
