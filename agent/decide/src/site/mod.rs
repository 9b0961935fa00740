//! Site-wide decisions: the suggested next step for each paired site, the drill schedule, and `doctor` findings.

pub mod capacity;
pub mod estimate;
pub mod headlines;
pub mod hook_scripts;
mod imported;
pub mod readiness;
pub mod replacement;
pub mod report;
pub mod restore_source;
pub mod run;
pub mod run_view;
pub mod selftest;
pub mod space_check;

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::{self, Problem};
use landfall_api::shapes::next::Need;
use landfall_api::shapes::run::{RunResult, RunState, RunStatus};
use landfall_api::shapes::site::{SiteAction, SitePeer, SiteStatus, SiteStep, UnprotectedVm};
use landfall_api::shapes::vm::VmStatus;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{Goal, Replica, Side, SiteRun, StepOutcome};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;

use crate::codes;
use crate::failover::network::{emulated_adapter_warnings, readdress_problem};
use crate::operations::causes::refusing_peer_remedy;
use crate::send::disk_size::stall_advice;
use crate::site::run_view::{format_vm_count, goal_noun, run_state};
use crate::vms::namesake;
use crate::vms::versions::choice_advice;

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
    let start = format!("run `landfall failover unplanned {vm}` to start it anyway");
    Some(
        Refusal::new(Class::Refused, codes::VM_GONE, format!("{why}; {start}"))
            .remedy(format!("if the VM was deleted on purpose, run `landfall vm disable {vm}`")),
    )
}

fn suggest_step(need: Need, action: SiteAction, sentence: String) -> Option<SiteStep> {
    Some(SiteStep { need, action, sentence })
}

/// Returns the suggested next step for one paired site. `is_refusing` is true if that site refuses this one.
pub fn next_step_for_peer(state: &State, peer: &SitePeer, is_refusing: bool) -> Option<SiteStep> {
    let is_idle = state.vm_records().active_real_runs().all(|(_, run)| run.peer != peer.cap);
    match is_idle.then(|| imported::next_step(state, &peer.cap)) {
        Some(step) if step.is_some() || !state.peers.contains(&peer.cap) => step,
        _ => usual_step(state, peer, is_refusing),
    }
}

fn usual_step(state: &State, peer: &SitePeer, is_refusing: bool) -> Option<SiteStep> {
    let (vms, cap, is_unreachable) = (state.vm_records(), &peer.cap, peer.silent_since.is_some());
    let peer_flag = if state.peers.len() > 1 { format!(" --peer {cap}") } else { String::new() };
    let failback = format!("`landfall site failback{peer_flag}`");
    let records = || state.vms.primaries.keys().chain(state.vms.replicas.keys()).map(|vm| state.vm(*vm));
    let related = || records().filter(|vm| vm.peer() == Some(cap) && !is_selftest(vm.id));
    let guests = || vms.guests().filter(|(_, home)| *home == cap).map(|(vm, _)| state.vm(vm));
    // These VMs run at their home site again, and only that site can start a failback.
    let has_returned = guests().any(|vm| vm.rival().is_some());
    let is_kept_here = |vm: &VmRecord<'_>| vm.rival().is_some_and(|rival| rival.keep == Some(Side::Here));
    let has_left = |vm: VmRecord<'_>| vm.is_home() && vm.rival().is_some() && !is_kept_here(&vm);
    let is_split = guests().any(|vm| vm.is_failed_over()) || related().any(has_left);
    let is_back = vms_failed_over_home(state, cap).any(|vm| !is_selftest(vm));
    let is_away = guests().next().is_some()
        || related().any(|vm| vm.lineage().is_some() && vm.is_home() && vm.replica().is_some());
    let may_take_over = is_unreachable && peer.received > 0 && vms.refuse_run(cap, Goal::Failover).is_ok();
    let undecided: Vec<VmId> = related().filter(|vm| vm.awaits_choice()).map(|vm| vm.id).collect();
    match vms.active_real_runs().find(|(_, run)| run.peer == *cap) {
        _ if may_take_over && peer.failed_over == 0 => suggest_step(
            Need::Due,
            SiteAction::Failover,
            format!("if {cap} is down, run `landfall site failover {cap}` to start its VMs here"),
        ),
        Some((_, run)) => suggest_step(
            Need::Waiting,
            SiteAction::Status,
            format!("a {} is under way; run `landfall site status` to see its progress", goal_noun(run.goal)),
        ),
        None if is_refusing => {
            let is_outdated = state.level_with(cap) < landfall_proto::level::Level::OLDEST_LIVE;
            suggest_step(Need::Due, SiteAction::Status, refusing_peer_remedy(cap, is_outdated))
        }
        None if !undecided.is_empty() => suggest_step(
            Need::Due,
            SiteAction::Status,
            format!(
                "both sites have a version of {} (split brain); {}",
                format_vm_count(undecided.len()),
                choice_advice(state, *undecided.first()?)?
            ),
        ),
        None if has_returned => suggest_step(
            if is_unreachable { Need::Waiting } else { Need::Due },
            SiteAction::Status,
            format!("run `landfall site failback` at {cap} to protect the VMs that have returned to that site"),
        ),
        None if (is_split || is_back) && is_unreachable => suggest_later_failback(cap, &failback, is_split),
        None if is_back => suggest_step(
            Need::Due,
            SiteAction::Failback,
            format!("run {failback} to protect the VMs that are back at their primary site"),
        ),
        None if is_split => suggest_step(
            Need::Due,
            SiteAction::Failback,
            format!("run {failback} to protect the VMs again and return them to their primary site"),
        ),
        None if is_away && is_unreachable => {
            suggest_step(Need::Waiting, SiteAction::Failback, format!("once {cap} is back, run {failback}"))
        }
        None if is_away => suggest_step(
            Need::Optional,
            SiteAction::Failback,
            format!("when a restart of the VMs is convenient, run {failback} to return them to their primary site"),
        ),
        None if peer.received > 0 => suggest_step(
            Need::Optional,
            SiteAction::Drill,
            format!("run `landfall site drill{peer_flag}` to test that the other site's VMs boot here"),
        ),
        None => None,
    }
}

/// Withdraws the advice to fail back to a site while a failed-over VM of that site has a split-brain alert.
pub fn withhold_disputed_failbacks(state: &State, vms: &[VmStatus], status: &mut SiteStatus) {
    let has_alert = |vm: &&VmStatus| vm.health_details.iter().any(|detail| detail.code == codes::BRANCHED);
    let disputed = vms.iter().filter(has_alert).map(|vm| state.vm(vm.uuid)).filter(|vm| vm.is_failed_over());
    let sites: Vec<&Fqdn> = disputed.filter_map(|vm| vm.peer()).collect();
    for peer in status.peers.iter_mut().filter(|peer| sites.contains(&&peer.cap)) {
        peer.next.take_if(|step| step.action == SiteAction::Failback && step.need == Need::Due);
    }
    status.next = next_site_step(state, &status.peers, &status.unprotected);
}

/// Suggests running the command `failback` once the site `cap` is reachable again.
fn suggest_later_failback(cap: &Fqdn, failback: &str, is_split: bool) -> Option<SiteStep> {
    let meanwhile = "until then, you can protect the VMs at a third site with `landfall site protect --to SITE`";
    let for_good = if is_split { "; if the original site is permanently lost, run `landfall site adopt`" } else { "" };
    suggest_step(
        Need::Waiting,
        SiteAction::Failback,
        format!("once {cap} is back, run {failback}; {meanwhile}{for_good}"),
    )
}

/// Returns the most urgent suggested step for the whole site.
pub fn next_site_step(state: &State, peers: &[SitePeer], unprotected: &[UnprotectedVm]) -> Option<SiteStep> {
    let count = unprotected.iter().filter(|vm| !vm.is_exempt && vm.fault.is_none()).count();
    let protect = suggest_step(
        Need::Optional,
        SiteAction::Protect,
        format!("run `landfall site protect` to protect {} without a replica", format_vm_count(count)),
    );
    let protect = protect.filter(|_| count > 0 && !peers.is_empty() && state.peers.protection.is_none());
    let unpaired_home_step =
        state.vm_records().guests().find(|(_, home)| !state.peers.contains(home)).and_then(|(_, home)| {
            let ways = "pair that site again, pair another site and run `landfall site failback --to SITE`, or run \
             `landfall site adopt` to keep the VMs here";
            suggest_step(
                Need::Waiting,
                SiteAction::Failback,
                format!("VMs of {home} are at this site, but that site is not paired; {ways}"),
            )
        });
    peers
        .iter()
        .filter_map(|peer| peer.next.clone())
        .chain(unpaired_home_step)
        .chain(protect)
        .min_by_key(|step| step.action)
}

fn warning(code: &str, about: &impl ToString, message: String, remedy: impl Into<String>) -> Problem {
    Problem::warning(code, about.to_string(), message, remedy)
}

/// Joins the first eight `names`, followed by a count of the rest.
pub fn summarize_names(names: &[String]) -> String {
    let more = if names.len() > 8 { format!(" and {} more", names.len() - 8) } else { String::new() };
    names[..names.len().min(8)].join(", ") + &more
}

/// Returns the site-wide `doctor` findings.
pub fn findings(state: &State, site: &SiteStatus, now: UnixMillis) -> Vec<Problem> {
    let mut findings = Vec::new();
    for vm in site.unprotected.iter().filter(|vm| site.protection.is_some() && !vm.is_exempt) {
        let why = vm.fault.as_ref().map(|fault| format!(": {}", fault.message)).unwrap_or_default();
        let first_remedy = vm.fault.as_ref().and_then(|fault| fault.remedy.as_deref());
        let first_remedy = first_remedy
            .unwrap_or("a new VM gets a replica automatically after ten minutes, or run `landfall site protect` now");
        let remedy = format!("{first_remedy}; if the VM needs no protection, run `landfall vm disable {}`", vm.uuid);
        findings.push(warning(codes::VM_UNPROTECTED, &vm.name, format!("the VM has no replica{why}"), remedy));
    }
    for (vm, at) in state.vms.ended.iter().filter(|(vm, _)| !state.vm(**vm).is_expiring(now)) {
        let Some(Replica { vm: spec, primary, .. }) = state.vms.replicas.get(vm) else { continue };
        let message = format!(
            "{primary} disabled the VM's replication at {}; the replica remains because of retention \
                 (`keep_days`, `rewind`, a label or a held point)",
            Utc(*at)
        );
        let remedy = format!("if that was intended, run `landfall vm disable {vm}` at this site too");
        findings.push(warning(codes::REPLICATION_ENDED, &spec.name, message, remedy));
    }
    for replica in state.vms.replicas.values() {
        findings.extend(readdress_problem(state, replica).map(|(why, remedy)| {
            let message = format!("the VM has failover addresses, but {why}, so only cloud-init could set them");
            warning(codes::ADDRESSES_OUT_OF_REACH, &replica.vm.name, message, remedy.to_owned())
        }));
        findings.extend(emulated_adapter_warnings(state, replica).into_iter().map(|message| {
            let remedy = "change the adapter's model to virtio at the VM's site; Windows needs the virtio driver first";
            warning(codes::ADDRESSES_OUT_OF_REACH, &replica.vm.name, message, remedy.to_owned())
        }));
    }
    site.peers.iter().for_each(|peer| findings.extend(peer_findings(state, peer, now)));
    findings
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
    let (cap, mut findings) = (&peer.cap, Vec::new());
    if !peer.without_memory.is_empty() {
        let message =
            format!("this site does not have enough memory to start {}", summarize_names(&peer.without_memory));
        findings.push(warning(
            codes::SITE_TOO_SMALL,
            cap,
            message,
            "add memory or a host; run `landfall site status` to see how much is needed",
        ));
    }
    let (count, limit) = (peer.sent.max(peer.received) as usize, SiteRun::VMS_MAX);
    if count > limit {
        let message =
            format!("{count} VMs replicate with that site, but a site failover or drill can handle only {limit}");
        findings.push(warning(codes::RUN_TOO_LARGE, cap, message, RUN_LIMIT_REMEDY));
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
        findings.push(warning(
            codes::DRILL_FAILED,
            cap,
            format!("the last drill failed for {}", summarize_names(&failed)),
            remedy,
        ));
    }
    if let Some(time) = peer.drill_overdue_since {
        let remedy = "run `landfall site drill` to start it now, or to see what blocks it";
        findings.push(warning(
            codes::DRILL_OVERDUE,
            cap,
            format!("the drill scheduled for {time} did not run"),
            remedy,
        ));
    }
    let is_recent = |ended: Utc| now.0.saturating_sub(ended.0.0) < ABORTED_RUN_REPORT_MS;
    let recent_run = peer.run.as_ref().filter(|run| run.ended_at.is_some_and(is_recent));
    if let Some((run, fault)) = recent_run.and_then(|run| {
        Some((
            run,
            run.fault.as_ref().filter(|fault| {
                fault.code != codes::NOTHING_PROVEN && (run.goal != Goal::Drill || fault.code != StepOutcome::FAILED)
            })?,
        ))
    }) {
        findings.push(warning(codes::RUN_GIVEN_UP, cap, run.summary.clone(), fault.remedy.clone().unwrap_or_default()));
    }
    findings
}

/// Returns `doctor`'s advice, which does not count as a problem. `runs_commands` is true if this node executes the
/// launch commands that a primary site supplies.
pub fn advice(state: &State, site: &SiteStatus, runs_commands: bool) -> Vec<Problem> {
    let mut findings = Vec::new();
    let staying_vms: Vec<String> =
        site.unprotected.iter().filter(|vm| !vm.is_exempt).map(|vm| vm.name.clone()).collect();
    if let Some((_, home)) = state.vm_records().guests().next().filter(|_| !staying_vms.is_empty()) {
        let message = format!(
            "a failback to that site would leave these VMs behind without a replica: {}",
            summarize_names(&staying_vms)
        );
        let remedy = "run `landfall site failback --with VM` to include a VM, or `landfall vm disable VM` to mark it as \
             staying here";
        findings.push(warning(codes::VM_STAYS_BEHIND, home, message, remedy));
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
            findings.push(warning(codes::KEPT_POINTS_EXPOSED, cap, message, remedy));
        }
        if state.resolved_settings().keep_days == 0 && state.site().rewind_span().is_none() {
            let message = format!(
                "the VMs of {cap} have only hourly recovery points, so damage on a Friday night cannot be undone \
                 on Monday"
            );
            let remedy = "run `landfall settings set keep_days=14` to retain daily recovery points";
            findings.push(warning(codes::SHORT_HISTORY, cap, message, remedy));
        }
        let drilled = peer.drill.iter().flat_map(|drill| &drill.vms);
        let unproven: Vec<String> =
            drilled.filter(|vm| vm.result == RunResult::Unproven).map(|vm| vm.name.clone()).collect();
        if !unproven.is_empty() {
            let remedy = "install the QEMU guest agent, or set a port to probe with `landfall vm set VM --port PORT`";
            findings.push(warning(
                codes::VM_UNPROVEN,
                cap,
                format!("the last drill could not confirm that these VMs boot: {}", summarize_names(&unproven)),
                remedy,
            ));
        }
    }
    findings
}
