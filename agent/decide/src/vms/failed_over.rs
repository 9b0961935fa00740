//! The health of a VM that is failed over to this site: whether it runs, and what the loss of its host would cost.

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::values::Step;
use landfall_api::shapes::vm::ReplicationState;
use landfall_proto::display::format_duration;
use landfall_proto::id::{NodeName, UnixMillis, VmId};
use landfall_proto::message::control::InstanceFigures;
use landfall_proto::model::{FailoverState, Replica};
use landfall_store::State;
use landfall_store::state::VmRecord;

use super::next_step::{describe_restart, lost_host_remedy};
use super::reason::{CHECK_LOG_REMEDY, Verdict, fixed_by_resume, missing_copy_status};
use super::versions::describe_second;
use super::view::{Reports, of_failover};
use crate::codes;
use crate::failover::peer_vm::excerpt;

/// Number of intervals without a recovery point after which the VM counts as unprotected.
const LATE_INTERVALS: u64 = 3;
/// Minimum time without a recovery point, in seconds, before the VM counts as unprotected.
const LATE_SECONDS_MIN: u64 = 60;

/// Returns the seconds since the failed-over `vm` last made a recovery point (at `taken_at`), or since it began making
/// them if that is later.
pub fn seconds_without_point(state: &State, vm: VmId, taken_at: UnixMillis, now: UnixMillis) -> Option<u64> {
    let fork = state.vm(vm).fork().filter(|_| state.vm(vm).makes_own_points())?;
    Some(now.0.saturating_sub(taken_at.max(fork.at).0) / 1000)
}

/// Returns the health of a failed-over VM. Its primary sends nothing, so only the errors of the replica's hosts and
/// copies are kept from `replication`.
pub(super) fn verdict(state: &State, vm: &VmRecord<'_>, reports: &Reports, replication: Verdict) -> Verdict {
    let Some((failover, replica)) = vm.failover().zip(vm.replica()) else { return replication };
    let (id, mut problems) = (vm.id, Vec::new());
    let mut host = state.cluster.members.get(&failover.host).map(|member| &member.node);
    for detail in replication.details {
        match detail.code.as_str() {
            codes::REPLICA_FAULT => {
                problems.push(of_failover(Level::Critical, codes::REPLICA_FAULT, id, detail.message))
            }
            codes::HOLDER_SILENT => {
                let message = "the host that runs the VM does not answer";
                let problem = of_failover(Level::Critical, codes::HOLDER_SILENT, id, message);
                problems.push(Problem { remedy: lost_host_remedy(state, id), ..problem });
                host = None;
            }
            codes::COPY_DAMAGED | codes::COPY_FAULT if vm.has_forked() => problems.push(detail),
            _ => {}
        }
    }
    if failover.state.is_over() {
        let message = "the VM's failover to this site is being cancelled";
        problems.push(of_failover(Level::Warning, codes::FAILED_OVER, id, message));
    } else {
        problems.extend(other_version(state, replica, reports));
        add_runtime_errors(&mut problems, state, id, reports);
        let cost = host.and_then(|host| normal_loss_text(state, replica, host, reports)).unwrap_or_default();
        let message = format!("the VM is failed over to this site, and its replication is not reversed yet{cost}");
        problems.push(of_failover(Level::Warning, codes::FAILED_OVER, id, message));
        host.into_iter().for_each(|host| add_data_at_risk(&mut problems, state, replica, host, reports));
    }
    let replication_state = match failover.state {
        FailoverState::Completed | FailoverState::Reversing => ReplicationState::FailedOver,
        _ => ReplicationState::FailedOverWaitingCompletion,
    };
    Verdict::new(replication_state, problems)
}

/// Returns an alert if another site has a version of the VM that may be in production.
fn other_version(state: &State, replica: &Replica, reports: &Reports) -> Option<Problem> {
    let (vm, home) = (replica.vm.id, &replica.primary);
    let choose = "(split brain), and you must choose which version to keep";
    let message = match (state.vm(vm).takeover_at_home(), state.vm(vm).second_version(), &reports.seen.dispute) {
        (Some(at), ..) => format!("{home} started its own version of the VM at {} {choose}", Utc(at)),
        (None, Some(second), _) => format!("the VM {} {choose}", describe_second(second, home)),
        (None, None, why) => format!(
            "{home} rejects this failover because it knows of another version of the VM (split brain): {}",
            excerpt(why.as_ref()?)
        ),
    };
    Some(of_failover(Level::Critical, codes::BRANCHED, vm, message))
}

fn add_runtime_errors(problems: &mut Vec<Problem>, state: &State, vm: VmId, reports: &Reports) {
    if reports.runs_damaged {
        let message =
            "the recovery point that the VM runs from is damaged, and the guest may have read the damaged data";
        let remedy = "check the guest's file systems; run `landfall event tail` to see which bytes are damaged, and \
             `landfall point export` to get the disks of an older recovery point";
        let problem = Problem::critical(codes::POINT_DAMAGED, vm, message, remedy);
        problems.push(problem.try_first(format!("landfall point list {vm}")));
    }
    if let Some(remedy) = describe_restart(state, vm) {
        let problem = of_failover(Level::Warning, codes::RESTARTING, vm, "the VM is moving to another host");
        problems.push(Problem { remedy, ..problem });
    }
    let stopped = |message: &str| of_failover(Level::Critical, codes::FAILED_OVER_STOPPED, vm, message);
    if state.vm(vm).awaits_start().is_some() {
        let message = "the VM is off, because its failover was imported and nobody has started it since";
        let remedy = format!("if the VM runs at no other site, run `landfall vm start {vm}`");
        return problems.push(Problem { remedy, ..stopped(message) });
    }
    let is_down = |run: &&InstanceFigures| match Step::of(&run.step) {
        Some(Step::Running) => false,
        step => (step == Some(Step::Stopped) && !state.vm(vm).stays_off()) || run.fault.is_some(),
    };
    if let Some(run) = reports.run.as_ref().filter(is_down).filter(|_| !state.vm(vm).is_barred_by_takeover()) {
        let (why, remedy) = match &run.fault {
            Some(fault) => (format!(": {}", fault.message), fault.remedy.clone().unwrap_or_default()),
            None => (String::new(), format!("run `landfall vm start {vm}` to start the VM; {CHECK_LOG_REMEDY}")),
        };
        let message = format!("the VM is failed over to this site but is not running{why}");
        problems.push(Problem { remedy, ..stopped(&message) });
    }
}

fn total_loss_text(state: &State, vm: VmId, host: &NodeName) -> String {
    match state.vm(vm).forwarding_target() {
        Some(far) => format!("losing {host} would lose the writes that have not been forwarded to {far}"),
        None => format!("losing {host} would lose all writes since the failover"),
    }
}

fn paused_since(state: &State, replica: &Replica) -> Option<UnixMillis> {
    state.vm(replica.vm.id).sending()?.paused
}

fn is_late(replica: &Replica, age: u64) -> bool {
    age > (LATE_INTERVALS * u64::from(u32::from(replica.frequency))).max(LATE_SECONDS_MIN)
}

/// Returns true if the site is configured for a second copy and has enough hosts for it.
fn wants_second_copy(state: &State) -> bool {
    let hosts = state.cluster.members.values().filter(|member| !member.witness).count();
    hosts.min(state.resolved_settings().copies) > 1
}

/// Describes the data that losing `host` would cost, as a message suffix. Returns `None` if that is unknown or worse
/// than normal.
fn normal_loss_text(state: &State, replica: &Replica, host: &NodeName, reports: &Reports) -> Option<String> {
    let total_loss = total_loss_text(state, replica.vm.id, host);
    if !state.vm(replica.vm.id).has_forked() {
        return Some(format!("; no recovery points are created until the VM has started, so {total_loss}"));
    }
    if is_late(replica, reports.seconds_without_point?) || paused_since(state, replica).is_some() {
        return None;
    }
    if replica.in_sync.len() > 1 {
        let interval = format_duration(u32::from(replica.frequency).into());
        return Some(format!("; losing {host} would lose about {interval} of writes"));
    }
    (!wants_second_copy(state)).then(|| format!("; no other host has a copy, so {total_loss}"))
}

/// Adds warnings if losing `host` would cost more data than normal.
fn add_data_at_risk(problems: &mut Vec<Problem>, state: &State, replica: &Replica, host: &NodeName, reports: &Reports) {
    let vm = replica.vm.id;
    let Some(age) = reports.seconds_without_point.filter(|_| state.vm(vm).has_forked()) else { return };
    if let Some(since) = paused_since(state, replica) {
        let message = format!(
            "the VM's replication has been paused since {}, so losing {host} would lose all writes since then",
            Utc(since)
        );
        problems.push(fixed_by_resume(Problem::warning(codes::POINTS_STOPPED, vm, message, ""), vm));
    } else if is_late(replica, age) {
        let lost = format_duration(reports.failover_loss.and_then(|(lost, _)| lost).unwrap_or(age));
        let message = format!(
            "the VM has had no new recovery point for {lost}, so losing {host} would lose the writes of that period"
        );
        let remedy =
            format!("run `landfall event tail --no-follow` on {host} to find the cause, and check its free disk space");
        problems.push(Problem::warning(codes::POINTS_STOPPED, vm, message, remedy));
    }
    if replica.in_sync.len() == 1 && wants_second_copy(state) {
        let (status, remedy) = missing_copy_status(replica);
        let message = format!("only {host} has the VM's data ({status}), so {}", total_loss_text(state, vm, host));
        problems.push(Problem::warning(codes::SINGLE_COPY, vm, message, remedy).try_first("landfall node list"));
    }
}
