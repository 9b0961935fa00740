//! Derives the state and health of a VM's replication from the committed state and the reports of both ends.
//!
//! The states and health levels follow Hyper-V Replica:
//!
//! - Critical: the primary cannot send or needs a resync, or replication is paused at the replica.
//! - Warning: the newest point is late or incomplete, replication is paused at the primary, or the monitoring window
//!   shows high average latency or more than a fifth of the cycles missed.
//!
//! Warnings from the monitoring window persist until the window ends or the statistics are reset.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::{Fqdn, MemberId, NodeName, UnixMillis, VmId};
use landfall_proto::message::control::{InstanceFigures, Point, ReplicaFigures, SenderFigures};
use landfall_proto::model::{Primary, Replica, Stop};
use landfall_proto::{Class, Code, Refusal};

use super::health_rules as rules;
pub use super::reason::Verdict;
use super::reason::{fixed_by_resume, missing_copy_status};
use crate::codes;
use crate::replica_host::points::newest_reachable;
use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::values::{Activity, Step};
use landfall_api::shapes::vm::{Health, ReplicationState};

/// Error codes that indicate a problem with a VM's files, rather than with their current use.
const BROKEN_VM_CODES: [&str; 3] = [codes::INVALID_FILE, codes::DUPLICATE_VM, codes::IMAGE_UNUSABLE];

/// The remedy for a sending host or replica host that does not answer.
const SILENT_HOST_REMEDY: &str =
    "find the host with `landfall node list`, then check its network and `systemctl status landfall` on it";

/// The remedy for a VM that no host reports.
const MISSING_VM_REMEDY: &str =
    "start the VM's host if `landfall node list` shows it as down, or define the VM again if it was removed by mistake";

/// The command that shows a host's recent errors.
const SHOW_EVENTS: &str = "landfall event tail --no-follow";

/// What a site knows about why a VM's recovery points would be late.
#[derive(Clone, Copy)]
enum Delay<'a> {
    /// This site has paused replication.
    Paused,
    /// The sender at this site has this error.
    Error(&'a Refusal),
    /// The sender at this site reports no error.
    Unexplained,
    /// Only this site, which sends the VM, can know.
    AtPrimary(&'a Fqdn),
}

fn late_point(vm: VmId, point: &Point, interval: Duration, now: UnixMillis, delay: Delay<'_>) -> Option<Problem> {
    let age = rules::age_if_late(point.taken_at, interval, now)?;
    let mut message = format!("the newest recovery point is {} old", format_duration(age.as_secs()));
    let remedy = match delay {
        Delay::Paused => {
            message += ", because replication is paused";
            format!("run `landfall vm resume {vm}` to resume replication")
        }
        Delay::Error(error) => {
            message += &format!(", because of this problem: {}", error.message);
            "replication catches up once that problem is fixed".to_owned()
        }
        Delay::Unexplained => {
            format!("look for errors with `{SHOW_EVENTS}` on the VM's host, and check the link's bandwidth")
        }
        Delay::AtPrimary(site) => format!("run `landfall doctor` at {site} to find the cause of the delay"),
    };
    Some(Problem::warning(codes::POINT_LATE, vm, message, remedy))
}

/// Returns the warning that the other end's `clock` is `ahead_ms` ahead of this site's.
fn clock_skew(vm: VmId, clock: &str, ahead_ms: i64) -> Problem {
    let message = rules::describe_skew(clock, ahead_ms, "this site's");
    let remedy = "synchronize the clocks of both sites with NTP, and check them with `timedatectl status`";
    Problem::warning(codes::CLOCK_SKEW, vm, message, remedy).try_first("timedatectl status")
}

/// Adds warnings from the sender's statistics: missed cycles, high latency, clock skew and long VM pauses.
fn check_statistics(problems: &mut Vec<Problem>, vm: VmId, sender: &SenderFigures, interval: Duration) {
    if let Some((missed, due)) = rules::excessive_misses(&sender.statistics) {
        let message = format!("{missed} of {due} replication cycles were missed in this monitoring interval");
        let reset = format!("landfall vm reset-statistics {vm}");
        let remedy = format!(
            "look for errors with `{SHOW_EVENTS}` on the VM's host, and check the link's bandwidth; once the cause is \
             fixed, `{reset}` clears this warning"
        );
        problems.push(Problem::warning(codes::CYCLES_MISSED, vm, message, remedy).try_first(reset));
    }
    if let Some(average) = rules::excessive_latency(&sender.statistics, interval) {
        let message = format!(
            "replication is slow: a change set takes {} on average in this monitoring interval",
            format_duration(average.as_secs())
        );
        let remedy = "check the link between the sites and any bandwidth limit in `landfall settings show`, or give the \
             VM a longer replication interval";
        problems.push(Problem::warning(codes::LATENCY_HIGH, vm, message, remedy).try_first("landfall settings show"));
    }
    if let Some(ahead) = sender.clock_skew_ms.and_then(rules::excessive_skew) {
        problems.push(clock_skew(vm, "the other site's clock", ahead));
    }
    if let Some(pause) = rules::excessive_pause(sender) {
        let tenths = pause.as_millis() / 100;
        let message =
            format!("the VM was paused for {}.{}s while its latest changes were captured", tenths / 10, tenths % 10);
        let remedy = "to shorten the pause, put its images on a file system with reflinks (XFS, btrfs)";
        let remedy = if sender.freeze.as_deref() == Some("stopped") { remedy } else { "" };
        problems.push(Problem::warning(codes::STOOD_STILL, vm, message, remedy));
    }
}

/// Adds warnings about recovery points that lack a disk or are not application-consistent.
fn check_point_contents(problems: &mut Vec<Problem>, vm: VmId, sender: &SenderFigures) {
    if let Some(fault) = sender.reading.0.left_out.as_ref().filter(|_| sender.fault.is_none()) {
        let message = format!("a new disk is not in the recovery points: {}", fault.message);
        let repair = fault.remedy.as_deref().unwrap_or("repair the disk, or exclude it");
        let remedy = format!("{repair}; before you repeat `vm enable`, run `landfall vm disable {vm}`");
        problems.push(Problem::warning(codes::DISK_LEFT_OUT, vm, message, remedy));
    }
    if let Some(why) = &sender.reading.0.application_overdue {
        let message = format!("the last two application-consistent recovery points were not created: {why}");
        let remedy = "run qemu-guest-agent in the guest with the channel org.qemu.guest_agent.0, and test the agent with \
             `virsh domtime VM`";
        problems.push(Problem::warning(codes::NO_APPLICATION_POINT, vm, message, remedy));
    }
}

/// Returns the error `fault` of `vm` as a problem with the same code, message and remedy.
fn as_problem(level: Level, vm: VmId, fault: &Refusal) -> Problem {
    Problem::new(level, &fault.code, vm, &fault.message, fault.remedy.as_deref().unwrap_or_default())
}

/// Returns the sender's error and the resulting state, which is `None` if the error clears by itself. `receiver` is the
/// replica host's name and data address, if known.
fn sender_error(vm: VmId, fault: &Refusal, receiver: Option<&str>) -> (Problem, Option<ReplicationState>) {
    let mut problem = as_problem(Level::Critical, vm, fault);
    let state = match (Code::of(fault), fault.code.as_str()) {
        (Some(Code::DiskGrowing), _) | (_, codes::RETURNING | codes::ZEROES_PENDING) => {
            return (as_problem(Level::Warning, vm, fault).try_first(SHOW_EVENTS), None);
        }
        (Some(Code::PausedAtReplica), _) => {
            // The resume command must run at the other site, so it is not offered as the command to paste here.
            problem.remedy = format!("to continue, run `landfall vm resume {vm}` at the replica's site");
            problem.message = format!("{}; {}", fault.message, problem.remedy);
            ReplicationState::Suspended
        }
        (Some(Code::ResyncRequired), _) => {
            problem.command = format!("landfall vm resync {vm}");
            problem.remedy =
                format!("run `{}` to compare the disks with the replica and send the differences", problem.command);
            ReplicationState::WaitingToResynchronize
        }
        (_, codes::BEHIND_REPLICA) => {
            // The first command of the remedy is the restore, which names its point.
            problem.command = problem.remedy.split('`').nth(1).unwrap_or_default().to_owned();
            ReplicationState::WaitingToResynchronize
        }
        (_, codes::REVERSAL_FAILING) => ReplicationState::Error,
        (_, code) => {
            problem.code = codes::CANNOT_SEND.to_owned();
            if let Some(receiver) = receiver.filter(|_| code == codes::CONNECTION_LOST) {
                problem.remedy = data_port_remedy(receiver);
            }
            if fault.class == Class::Unreachable {
                problem.command = "landfall doctor".to_owned();
            } else if fault.remedy.is_none() {
                problem.command = SHOW_EVENTS.to_owned();
            }
            ReplicationState::Error
        }
    };
    (problem, Some(state))
}

/// Returns the verdict on a replication that has stopped. `authorize` and `remedy` apply to a removed authorization.
fn stopped(vm: VmId, stop: &Stop, authorize: &str, remedy: String) -> Verdict {
    let problem = match stop {
        Stop::AuthorizationRemoved => {
            let message = "the VM's replication stopped because its authorization entry was removed";
            Problem::critical(codes::AUTHORIZATION_REMOVED, vm, message, remedy).try_first(authorize)
        }
        Stop::PeerRemoved => {
            let message = "the other site is no longer paired";
            let remedy = "to pair the sites again, run `landfall peer invite` and accept its code at the other site";
            Problem::critical(codes::PEER_REMOVED, vm, message, remedy).try_first("landfall peer invite")
        }
    };
    Verdict::new(ReplicationState::Stopped, [problem])
}

/// Returns the remedy for a sender that cannot reach the replica host's data port.
fn data_port_remedy(receiver: &str) -> String {
    format!(
        "start {receiver} if it is down; otherwise allow UDP to this address (the data port) through the \
         firewalls of both sites"
    )
}

/// Returns the health of a VM that is not replicated, so that a broken one is reported before it is needed.
pub fn unreplicated_health(vm: VmId, fault: Option<&Refusal>) -> Verdict {
    let problem = fault.map(|fault| {
        let level = if BROKEN_VM_CODES.contains(&fault.code.as_str()) { Level::Warning } else { Level::Ok };
        let problem = as_problem(level, vm, fault);
        if fault.remedy.is_some() { problem } else { problem.try_first("landfall doctor") }
    });
    Verdict { health: Health::NotApplicable, ..Verdict::new(ReplicationState::Disabled, problem) }
}

/// Returns the error, shown at both sites, if a node's report `run` shows that it fails to turn a VM's old disks into a
/// replica.
pub fn reversal_error(run: Option<&InstanceFigures>) -> Option<Refusal> {
    // Ignore `STILL_RUNNING`: the VM was just stopped, and the step will be retried.
    let fault = run
        .filter(|run| Step::of(&run.step) == Some(Step::Returning))?
        .fault
        .as_ref()
        .filter(|fault| fault.code != codes::STILL_RUNNING)?;
    let message = format!("the VM has no replica, because its previous site cannot make one: {}", fault.message);
    let remedy = fault.remedy.as_deref().unwrap_or("fix the cause at that site; Landfall retries automatically");
    // Use `Unreachable`, so that the sender keeps retrying.
    Some(Refusal::new(Class::Unreachable, codes::REVERSAL_FAILING, message).remedy(remedy))
}

/// Returns the health of a VM at its primary site.
///
/// `sender` is `None` if the sending node is unreachable, `name` maps members to names, and `receiver` is the replica
/// host's name and data address, if known.
pub fn primary_health<N: Display>(
    primary: &Primary,
    sender: Option<&SenderFigures>,
    receiver: Option<&str>,
    name: impl Fn(MemberId) -> N,
    now: UnixMillis,
) -> Verdict {
    let (vm, mut problems) = (primary.vm.id, Vec::new());
    if let Some(stop) = &primary.stopped {
        let remedy = format!("run `landfall vm show {vm}` at the replica's site to see how to add it again");
        return stopped(vm, stop, "landfall peer list", remedy);
    }
    if !primary.rivals.is_empty() {
        let hosts: BTreeSet<MemberId> = primary.sender.iter().chain(&primary.rivals).copied().collect();
        let hosts: Vec<String> = hosts.into_iter().map(|member| name(member).to_string()).collect();
        let message = format!("the VM is on more than one host ({}), so replication is suspended", hosts.join(" and "));
        let remedy = "remove the VM from all but one of these hosts";
        return Verdict::new(
            ReplicationState::Error,
            [Problem::critical(codes::ON_SEVERAL_NODES, vm, message, remedy)],
        );
    }
    if primary.sender.is_none() {
        let message = "the VM was not found on any host of this site";
        let problem = Problem::critical(codes::NO_SENDER, vm, message, MISSING_VM_REMEDY);
        return Verdict::new(ReplicationState::Error, [problem.try_first("landfall node list")]);
    }
    if primary.paused.is_some() {
        let message = "replication is paused at the primary site, so no changes are sent";
        let problem = Problem::warning(codes::PAUSED, vm, message, "").try_first(format!("landfall vm resume {vm}"));
        problems.push(fixed_by_resume(problem, vm));
    }
    let Some(sender) = sender else {
        let problem = Problem::critical(codes::SENDER_SILENT, vm, "the VM's host does not answer", SILENT_HOST_REMEDY);
        problems.push(problem.try_first("landfall node list"));
        return Verdict::new(ReplicationState::Error, problems);
    };
    let interval = sender
        .testing_interval_ms
        .map_or_else(|| Duration::from_secs(u32::from(primary.frequency).into()), Duration::from_millis);
    let delay = match primary.paused {
        Some(_) => Delay::Paused,
        None => sender.fault.as_ref().map_or(Delay::Unexplained, Delay::Error),
    };
    match &sender.acknowledged {
        Some(point) => problems.extend(late_point(vm, point, interval, now, delay)),
        None => problems.push(missing_point(primary, sender, now)),
    }
    if sender.unconfirmed.is_some() {
        let message = "the newest recovery point is not confirmed, because the replica host has no quorum";
        let remedy = "run `landfall cluster status` at the replica's site, and start the hosts that are down";
        problems
            .push(Problem::warning(codes::POINT_UNCONFIRMED, vm, message, remedy).try_first("landfall cluster status"));
    }
    check_statistics(&mut problems, vm, sender, interval);
    check_point_contents(&mut problems, vm, sender);
    if primary.paused.is_some() {
        return Verdict::new(ReplicationState::Suspended, problems);
    }
    let (error, state) = sender.fault.as_ref().map(|fault| sender_error(vm, fault, receiver)).unzip();
    problems.extend(error);
    Verdict::new(state.flatten().unwrap_or_else(|| working_state(sender)), problems)
}

/// Returns the state of a sender that has no lasting error.
fn working_state(sender: &SenderFigures) -> ReplicationState {
    match (&sender.acknowledged, Activity::of(&sender.activity)) {
        (_, Some(Activity::Comparing)) => ReplicationState::Resynchronizing,
        (None, Some(Activity::Placing | Activity::Scheduled | Activity::Queued)) => {
            ReplicationState::ReadyForInitialReplication
        }
        (None, _) => ReplicationState::InitialReplication,
        (Some(_), _) => ReplicationState::Replicating,
    }
}

/// Returns the warning that explains why `sender` knows of no recovery point. That is also the case after a restore.
fn missing_point(primary: &Primary, sender: &SenderFigures, now: UnixMillis) -> Problem {
    let vm = primary.vm.id;
    let resume = format!("landfall vm resume {vm}");
    let paused = |site: &str| {
        let message = "replication is paused, and has not created a recovery point of the VM's current disks";
        let remedy = format!("run `{resume}`{site} to resume replication");
        Problem::warning(codes::INITIAL_COPY_INCOMPLETE, vm, message, remedy)
    };
    let is_replica_paused = sender.fault.as_ref().is_some_and(|fault| Code::of(fault) == Some(Code::PausedAtReplica));
    match primary.starts_at.filter(|at| *at > now) {
        Some(at) => {
            let message = format!("initial replication starts at {}", Utc::from(at));
            Problem::warning(codes::INITIAL_COPY_SCHEDULED, vm, message, "wait until then")
        }
        None if primary.paused.is_some() => paused("").try_first(&resume),
        None if is_replica_paused => paused(" at the replica's site"),
        None => incomplete(vm),
    }
}

fn incomplete(vm: VmId) -> Problem {
    let remedy = "wait for it to finish; the VM is not protected until then";
    Problem::warning(codes::INITIAL_COPY_INCOMPLETE, vm, "initial replication is not complete", remedy)
}

/// Returns a warning if the replica has fewer than `possible` complete copies.
fn missing_copies(replica: &Replica, possible: usize) -> Option<Problem> {
    let (count, (status, remedy)) = (replica.in_sync.len(), missing_copy_status(replica));
    (replica.acknowledged && replica.seeding.is_none() && count < possible).then(|| {
        let message = format!("only {count} of {possible} copies of the replica are complete; {status}");
        Problem::warning(codes::COPIES_MISSING, replica.vm.id, message, remedy).try_first("landfall node list")
    })
}

/// The reports from the nodes that store a replica.
#[derive(Clone, Debug, Default)]
pub struct ReplicaReports {
    /// The replica host's report, or `None` if it is unreachable.
    pub replica: Option<ReplicaFigures>,
    /// The reports of the other reachable nodes in the in-sync set.
    pub copies: Vec<(NodeName, ReplicaFigures)>,
    /// The configured number of copies, capped at the number of nodes that can store one.
    pub possible: usize,
    /// The site that forwards the VM, if this is its third site.
    pub forwarder: Option<Fqdn>,
}

/// Adds the problems of second copies. Damage is as critical as on the replica host, since any copy may be the
/// survivor.
fn check_copies(problems: &mut Vec<Problem>, vm: VmId, copies: &[(NodeName, ReplicaFigures)]) {
    for (node, figures) in copies {
        if let Some(damage) = &figures.damage {
            let (message, verify) = (format!("the copy on {node}: {damage}"), format!("landfall point verify {vm}"));
            let remedy = format!("run `{verify}` to check the newest point on every host");
            problems.push(Problem::critical(codes::COPY_DAMAGED, vm, message, remedy).try_first(verify));
        }
        if let Some(fault) = &figures.fault {
            let message = format!("the copy on {node}: {fault}");
            let remedy = format!("run `{SHOW_EVENTS}` on {node} for details");
            problems.push(Problem::warning(codes::COPY_FAULT, vm, message, remedy).try_first(SHOW_EVENTS));
        }
    }
}

/// Adds the problems that the replica host's report shows.
fn check_replica_host(problems: &mut Vec<Problem>, replica: &Replica, reports: &ReplicaReports, now: UnixMillis) {
    let (vm, forwarder) = (replica.vm.id, reports.forwarder.as_ref());
    let Some(figures) = &reports.replica else {
        let message = "the VM's replica host does not answer";
        let problem = Problem::critical(codes::HOLDER_SILENT, vm, message, SILENT_HOST_REMEDY);
        return problems.push(problem.try_first("landfall node list"));
    };
    if let Some(fault) = &figures.fault {
        let remedy = format!("run `{SHOW_EVENTS}` on the replica host for details");
        problems.push(Problem::critical(codes::REPLICA_FAULT, vm, fault, remedy).try_first(SHOW_EVENTS));
    }
    if let Some(damage) = &figures.damage {
        let message = format!("{damage}; to resync the replica, run `landfall vm resync {vm}` at {}", replica.primary);
        let problem = Problem::critical(codes::POINT_DAMAGED, vm, message, "");
        problems.push(problem.try_first(format!("landfall point list {vm}")));
    }
    let Some(point) = newest_reachable(&figures.points) else { return problems.push(incomplete(vm)) };
    let interval = Duration::from_secs(u32::from(replica.frequency).into());
    // A point that a forwarder has sent has made two hops.
    if forwarder.is_none() || rules::is_late_after_two_hops(point.taken_at, interval, now) {
        let delay = replica.paused.map_or(Delay::AtPrimary(forwarder.unwrap_or(&replica.primary)), |_| Delay::Paused);
        problems.extend(late_point(vm, point, interval, now, delay));
    }
    if let Some(ahead) = rules::skew_from_point(point.taken_at, now) {
        problems.push(clock_skew(vm, "the sending host's clock", ahead));
    }
}

/// Returns the health of a replica that only waits for its default retention to expire. Nobody expects new points.
pub fn expiring_health() -> Verdict {
    Verdict::new(ReplicationState::Disabled, [])
}

/// Returns the health of a VM at its replica site.
pub fn replica_health(replica: &Replica, reports: &ReplicaReports, now: UnixMillis) -> Verdict {
    let (vm, mut problems) = (replica.vm.id, Vec::new());
    if let Some(stop) = &replica.stopped {
        let (primary, storage, group) = (&replica.primary, &replica.storage, &replica.trust_group);
        let command = format!("landfall authorization add {primary} --storage {storage} --trust-group {group}");
        return stopped(vm, stop, &command, format!("to add the entry again, run `{command}`"));
    }
    if replica.paused.is_some() {
        let message = "replication is paused at the replica's site, so no changes are accepted";
        let problem = Problem::critical(Code::PausedAtReplica.word(), vm, message, "");
        problems.push(fixed_by_resume(problem, vm).try_first(format!("landfall vm resume {vm}")));
    }
    check_replica_host(&mut problems, replica, reports, now);
    check_copies(&mut problems, vm, &reports.copies);
    problems.extend(missing_copies(replica, reports.possible));
    let state = if replica.seeding.is_some() {
        let message = "all hosts that have the VM's recovery points are unreachable, so the primary site is sending a new \
             copy to another host";
        let remedy = "start the hosts that `landfall node list` shows as down, or wait for the new copy";
        problems.push(Problem::warning(codes::SEEDING, vm, message, remedy).try_first("landfall node list"));
        ReplicationState::Seeding
    } else if replica.handover.is_some() {
        ReplicationState::Moving
    } else if replica.paused.is_some() {
        ReplicationState::Suspended
    } else if reports.replica.is_none() {
        ReplicationState::Error
    } else if replica.acknowledged {
        ReplicationState::Replicating
    } else {
        ReplicationState::InitialReplication
    };
    Verdict::new(state, problems)
}

#[cfg(test)]
#[path = "health_tests.rs"]
mod tests;
