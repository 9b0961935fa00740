//! Site-wide decisions: the drill schedule, and the problems of the site and its peers.

pub mod capacity;
pub mod estimate;
pub mod headlines;
pub mod hook_scripts;
pub mod left_off;
mod networks;
pub mod next_step;
pub mod peer_removal;
pub mod readiness;
pub mod replacement;
pub mod report;
pub mod restore_source;
pub mod run;
pub mod run_view;
pub mod selftest;
pub mod space_check;

use std::collections::BTreeSet;

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::run::{RunResult, RunState, RunStatus};
use landfall_api::shapes::site::{SitePeer, SiteStatus};
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{Action, Goal, Replica, SiteRun, StepOutcome};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::assessment::about_vm;
use crate::codes;
use crate::failover::network::{emulated_adapter_warnings, readdress_problem};
use crate::replica_host::quota;
use crate::send::disk_size::stall_advice;
use crate::site::run_view::run_state;
use crate::vms::namesake;

/// How late a scheduled drill may still start. Any later, it would use memory during the working day.
const DRILL_WINDOW_MS: u64 = 6 * 3600 * 1000;

/// How long an aborted site operation is reported as a finding.
const ABORTED_RUN_REPORT_MS: u64 = 24 * 3600 * 1000;

/// Returns the latest drill of `peer` that has succeeded or failed, with its run number.
pub fn last_drill<'a>(state: &'a State, peer: &Fqdn) -> Option<(u64, &'a SiteRun)> {
    let has_result = |run: &SiteRun| matches!(run_state(run), RunState::Succeeded | RunState::Failed);
    state.vm_records().real_runs_with(peer).find(|(_, run)| run.goal == Goal::Drill && has_result(run))
}

/// Returns the latest scheduled drill time up to `until`, if the schedule and a replica of `peer` existed by then.
fn last_scheduled_drill(state: &State, peer: &Fqdn, until: UnixMillis) -> Option<UnixMillis> {
    let time = state.resolved_settings().drill?.last(until);
    let changes = state.settings.history.iter().filter(|change| change.changes.contains_key("drill"));
    let mut replicas =
        state.vms.replicas.values().filter(|replica| replica.primary == *peer && !is_selftest(replica.vm.id));
    let has_replica = replicas.any(|replica| replica.created_at <= time && !state.vm(replica.vm.id).is_pinned());
    (has_replica && changes.map(|change| change.at).all(|at| at <= time)).then_some(time)
}

/// Returns true if a scheduled drill of `peer` should start now. Peers take turns, because their drills share memory.
pub fn is_drill_due(state: &State, peer: &Fqdn, now: UnixMillis) -> bool {
    let has_begun =
        |time| state.vm_records().real_runs_with(peer).any(|(_, run)| run.goal == Goal::Drill && run.begun_at >= time);
    let is_idle = state.vm_records().active_real_runs().all(|(_, run)| run.peer != *peer && run.goal != Goal::Drill);
    is_idle
        && last_scheduled_drill(state, peer, now)
            .is_some_and(|time| now.0 - time.0 < DRILL_WINDOW_MS && !has_begun(time))
}

/// Returns the scheduled time of a drill of `peer` that was missed, if no drill has run since.
pub fn drill_overdue_since(state: &State, peer: &Fqdn, now: UnixMillis) -> Option<UnixMillis> {
    let time = last_scheduled_drill(state, peer, UnixMillis(now.0.saturating_sub(DRILL_WINDOW_MS)))?;
    let is_recent_drill =
        |run: &SiteRun| run.goal == Goal::Drill && run.begun_at >= time && run_state(run) != RunState::Cancelled;
    (!state.vm_records().real_runs_with(peer).any(|(_, run)| is_recent_drill(run))).then_some(time)
}

/// Returns the VMs that were failed over from `peer` back to this site, their home.
pub fn vms_failed_over_home<'a>(state: &'a State, peer: &'a Fqdn) -> impl Iterator<Item = VmId> + 'a {
    let is_home_from_peer = move |vm: &VmId| state.vms.homes.contains(vm) && state.vm(*vm).peer() == Some(peer);
    state.failovers().filter(|vm| vm.failover().is_some()).map(|vm| vm.id).filter(is_home_from_peer)
}

/// The remedy for having more VMs than one site operation can handle.
pub const RUN_LIMIT_REMEDY: &str = "replicate the remaining VMs to another site";

/// Returns why an operation as of `time` skips a VM that was deleted at its primary site.
///
/// Ransomware also deletes VMs, so the deletion must look deliberate: the VM was replaced, or has been gone for a day.
/// A VM that `is_late` can be replaced too, since a reinstalled site does not report it as missing.
pub fn deleted_vm_error(
    state: &State,
    replica: &Replica,
    time: UnixMillis,
    day_ms: u64,
    is_late: bool,
) -> Option<Refusal> {
    let vm = replica.vm.id;
    let gone_since = state.vm(vm).gone_since().filter(|since| *since <= time);
    // Two hosts may have unrelated VMs of one name, so a namesake alone proves nothing (R23).
    let replacement = namesake::describe_at(state, replica, time).filter(|_| is_late || gone_since.is_some());
    let why = match (replacement, gone_since) {
        (Some(fact), _) => format!("this copy is outdated, and {fact}"),
        (None, Some(since)) if time.0 - since.0 >= day_ms => {
            format!("the VM has been missing from its primary site since {:.10}", Utc(since).to_string())
        }
        _ => return None,
    };
    let start = format!("run {} to start it anyway", Action::Unplanned.of(vm));
    Some(
        Refusal::new(Class::Refused, codes::VM_GONE, format!("{why}; {start}"))
            .remedy(format!("if the VM was deleted on purpose, run `landfall vm disable {vm}`")),
    )
}

/// Joins the first eight `names`, followed by a count of the rest.
pub fn summarize_names(names: &[String]) -> String {
    let more = if names.len() > 8 { format!(" and {} more", names.len() - 8) } else { String::new() };
    names[..names.len().min(8)].join(", ") + &more
}

/// Returns the site-wide `doctor` findings.
pub fn findings(state: &State, site: &SiteStatus, now: UnixMillis) -> Vec<Problem> {
    let mut findings = networks::findings(state);
    for vm in site.unprotected.iter().filter(|vm| site.protection.is_some() && !vm.is_exempt) {
        let why = vm.fault.as_ref().map(|fault| format!(": {}", fault.message)).unwrap_or_default();
        let first_remedy = vm.fault.as_ref().and_then(|fault| fault.remedy.as_deref());
        let first_remedy = first_remedy
            .unwrap_or("a new VM gets a replica automatically after ten minutes, or run `landfall site protect` now");
        let remedy = format!("{first_remedy}; if the VM needs no protection, run `landfall vm disable {}`", vm.uuid);
        let problem = Problem::warning(codes::VM_UNPROTECTED, &vm.name, format!("the VM has no replica{why}"), remedy);
        let protect = vm.fault.is_none().then(|| Action::SiteProtect.bare());
        findings.push(Problem { vms: vec![vm.uuid], ..problem.fixed_by(protect) });
    }
    for (vm, at) in state.vms.ended.iter().filter(|(vm, _)| !state.vm(**vm).is_expiring(now)) {
        let Some(Replica { vm: spec, primary, .. }) = state.vms.replicas.get(vm) else { continue };
        let message = format!(
            "{primary} disabled the VM's replication at {}; the replica remains because of retention \
                 (`keep_days`, `rewind`, a label or a held point)",
            Utc(*at)
        );
        let remedy = format!("if that was intended, run `landfall vm disable {vm}` at this site too");
        findings.push(about_vm(state, *vm, Problem::warning(codes::REPLICATION_ENDED, &spec.name, message, remedy)));
    }
    for replica in state.vms.replicas.values() {
        findings.extend(readdress_problem(state, replica).map(|(why, remedy)| {
            let message = format!("the VM has failover addresses, but {why}, so only cloud-init could set them");
            about_vm(state, replica.vm.id, Problem::warning(codes::ADDRESSES_OUT_OF_REACH, "", message, remedy))
        }));
        findings.extend(emulated_adapter_warnings(state, replica).into_iter().map(|message| {
            let remedy = "change the adapter's model to virtio at the VM's site; Windows needs the virtio driver first";
            about_vm(state, replica.vm.id, Problem::warning(codes::ADDRESSES_OUT_OF_REACH, "", message, remedy))
        }));
    }
    for peer in &site.peers {
        findings.extend(peer_findings(state, peer, now).into_iter().map(|problem| problem.with_peer(&peer.cap)));
    }
    findings.extend(peer_removal::findings(state));
    findings
}

/// Returns a finding for each replica site that is not authorized to fail VMs back to this site.
pub fn failback_findings(state: &State) -> Vec<Problem> {
    let primaries = state.vms.primaries.values().filter(|primary| !is_selftest(primary.vm.id));
    let sites: BTreeSet<&Fqdn> = primaries.map(|primary| &primary.to).collect();
    let missing = sites.into_iter().filter(|cap| state.peers.contains(cap)).filter_map(|cap| {
        let refusal = state.site().permit(cap).err()?;
        let message = format!("VMs that fail over to {cap} would be unable to fail back: {}", refusal.message);
        Some(Problem::warning(codes::NO_WAY_HOME, cap, message, refusal.remedy.unwrap_or_default()).with_peer(cap))
    });
    missing.collect()
}

/// Returns the names of the VMs that failed in `drill` and satisfy `is_included`. If a hook script failed the whole
/// drill, all started VMs count as failed.
fn failed_drill_vms(drill: &RunStatus, is_included: impl Fn(VmId) -> bool) -> Vec<String> {
    let failed_by_hook = drill.fault.as_ref().is_some_and(|fault| fault.code == StepOutcome::FAILED);
    let failed =
        drill.vms.iter().filter(|vm| vm.result == RunResult::Failed || (failed_by_hook && vm.started_at.is_some()));
    failed.filter(|vm| is_included(vm.uuid)).map(|vm| vm.name.clone()).collect()
}

fn peer_findings(state: &State, peer: &SitePeer, now: UnixMillis) -> Vec<Problem> {
    let (cap, mut findings) = (&peer.cap, Vec::from_iter(left_off::problem(state, peer)));
    findings.extend(peer.quota.as_ref().and_then(|usage| quota::low_quota_finding(cap, usage)));
    if !peer.without_memory.is_empty() {
        let message =
            format!("this site does not have enough memory to start {}", summarize_names(&peer.without_memory));
        let remedy = "add memory or a host; run `landfall site status` to see how much is needed";
        findings.push(Problem::warning(codes::SITE_TOO_SMALL, cap, message, remedy));
    }
    let (count, limit) = (peer.sent.max(peer.received) as usize, SiteRun::VMS_MAX);
    if count > limit {
        let message =
            format!("{count} VMs replicate with that site, but a site failover or drill can handle only {limit}");
        findings.push(Problem::warning(codes::RUN_TOO_LARGE, cap, message, RUN_LIMIT_REMEDY));
    }
    let failed = peer
        .drill
        .as_ref()
        .map(|drill| failed_drill_vms(drill, |vm| state.vm(vm).replica().is_some()))
        .unwrap_or_default();
    if let Some(id) = peer.drill.as_ref().and_then(|drill| drill.id).filter(|_| !failed.is_empty()) {
        let remedy = format!(
            "run `landfall site report {id} > drill.html` to see the cause, fix it, then run `landfall site \
                 drill`"
        );
        let message = format!("the last drill failed for {}", summarize_names(&failed));
        findings.push(Problem::warning(codes::DRILL_FAILED, cap, message, remedy));
    }
    if let Some(time) = peer.drill_overdue_since {
        let remedy = "run `landfall site drill` to start it now, or to see what blocks it";
        findings.push(
            Problem::warning(codes::DRILL_OVERDUE, cap, format!("the drill scheduled for {time} did not run"), remedy)
                .fixed_by(next_step::for_peer(state, Action::SiteDrill, cap)),
        );
    }
    let is_recent = |ended: Utc| now.0.saturating_sub(ended.0.0) < ABORTED_RUN_REPORT_MS;
    if let Some(run) = peer.run.as_ref().filter(|run| run.ended_at.is_some_and(is_recent))
        && let Some(fault) = &run.fault
        && fault.code != codes::NOTHING_PROVEN
        && (run.goal != Goal::Drill || fault.code != StepOutcome::FAILED)
    {
        let remedy = fault.remedy.clone().unwrap_or_default();
        findings.push(Problem::warning(codes::RUN_GIVEN_UP, cap, &run.summary, remedy));
    }
    findings
}

/// Returns `doctor`'s advice, which does not count as a problem. `runs_commands` is true if this node executes the
/// launch commands that a primary site supplies.
pub fn advice(state: &State, site: &SiteStatus, runs_commands: bool) -> Vec<Problem> {
    let mut findings = Vec::new();
    let staying_vms: Vec<String> =
        site.unprotected.iter().filter(|vm| !vm.is_exempt).map(|vm| vm.name.clone()).collect();
    let guest = state.vm_records().guests().next().filter(|(_, home)| !state.vm_records().is_only_tenant(home));
    if let Some((_, home)) = guest.filter(|_| !staying_vms.is_empty()) {
        let message = format!(
            "a failback to that site would leave these VMs behind without a replica: {}",
            summarize_names(&staying_vms)
        );
        let with = Action::SiteFailback.bare().with("VM");
        let remedy = format!("run {with} to include a VM, or `landfall vm disable VM` to mark it as staying here");
        findings.push(Problem::warning(codes::VM_STAYS_BEHIND, home, message, remedy));
    }
    // Only libvirt hosts read the disks through QEMU's backup jobs.
    for primary in state.vms.primaries.values().filter(|_| !runs_commands) {
        findings.extend(stall_advice(&primary.vm.name.to_string(), &primary.vm.disks, primary.frequency));
    }
    for peer in site.peers.iter().filter(|peer| peer.received > 0) {
        let cap = &peer.cap;
        if state.resolved_settings().keep_days > 0 && state.trust.is_trusted(cap) {
            let remedy = match runs_commands {
                true => {
                    "store that site's replicas on libvirt hosts, which never run a primary site's commands".to_owned()
                }
                false => format!("run `landfall authorization add {cap} --untrusted`"),
            };
            let message = "if compromised, that site could use a planned failover to run programs here and erase its \
                 retained recovery points"
                .to_owned();
            findings.push(Problem::warning(codes::KEPT_POINTS_EXPOSED, cap, message, remedy));
        }
        if state.resolved_settings().keep_days == 0 && state.site().rewind_span().is_none() {
            let message = format!(
                "the VMs of {cap} have only hourly recovery points, so damage on a Friday night cannot be undone \
                 on Monday"
            );
            let remedy = "run `landfall settings set keep_days=14` to retain daily recovery points";
            findings.push(Problem::warning(codes::SHORT_HISTORY, cap, message, remedy));
        }
        let drilled = peer.drill.iter().flat_map(|drill| &drill.vms);
        let unproven: Vec<String> =
            drilled.filter(|vm| vm.result == RunResult::Unproven).map(|vm| vm.name.clone()).collect();
        if !unproven.is_empty() {
            let remedy = "install the QEMU guest agent, or set a port to probe with `landfall vm set VM --port PORT`";
            let message =
                format!("the last drill could not confirm that these VMs boot: {}", summarize_names(&unproven));
            findings.push(Problem::warning(codes::VM_UNPROVEN, cap, message, remedy));
        }
    }
    findings
}
