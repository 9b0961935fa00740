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
use landfall_proto::model::{Primary, Replica, Side};
use landfall_proto::{Class, Code, Refusal};

use super::health_rules as rules;
pub use super::reason::Verdict;
use super::reason::{Reasons, missing_copy_remedy};
use crate::codes;
use crate::replica_host::points::newest_reachable;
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

fn check_point_age(reasons: &mut Reasons, point: &Point, interval: Duration, now: UnixMillis, delay: Delay<'_>) {
    let Some(age) = rules::age_if_late(point.taken_at, interval, now) else { return };
    let mut message = format!("the newest recovery point is {} old", format_duration(age.as_secs()));
    let remedy = match delay {
        Delay::Paused => {
            message += ", because replication is paused";
            format!("run `{}` to resume replication", reasons.vm_command("resume"))
        }
        Delay::Error(error) => {
            message += &format!(", because of this problem: {}", error.message);
            "replication catches up once that problem is fixed".to_owned()
        }
        Delay::Unexplained => {
            "look for errors with `landfall event tail --no-follow` on the VM's host, and check the link's bandwidth"
                .to_owned()
        }
        Delay::AtPrimary(site) => format!("run `landfall doctor` at {site} to find the cause of the delay"),
    };
    reasons.warning(codes::POINT_LATE, message, reasons.vm_command("show"));
    reasons.advise(remedy);
}

/// Adds warnings from the sender's statistics: missed cycles, high latency, clock skew and long VM pauses.
fn check_statistics(reasons: &mut Reasons, sender: &SenderFigures, interval: Duration) {
    if let Some((missed, due)) = rules::excessive_misses(&sender.statistics) {
        let command = reasons.vm_command("reset-statistics");
        reasons.warning(
            codes::CYCLES_MISSED,
            format!("{missed} of {due} replication cycles were missed in this monitoring interval"),
            command,
        );
        reasons.advise(format!(
            "look for errors with `landfall event tail --no-follow` on the VM's host, and check the link's \
             bandwidth; once the cause is fixed, `{}` clears this warning",
            reasons.vm_command("reset-statistics")
        ));
    }
    if let Some(average) = rules::excessive_latency(&sender.statistics, interval) {
        let message = format!(
            "replication is slow: a change set takes {} on average in this monitoring interval",
            format_duration(average.as_secs())
        );
        reasons.warning(codes::LATENCY_HIGH, message, "landfall settings show");
        reasons.advise(
            "check the link between the sites and any bandwidth limit in `landfall settings show`, or give the VM \
             a longer replication interval",
        );
    }
    if let Some(ahead) = sender.clock_skew_ms.and_then(rules::excessive_skew) {
        reasons.add_clock_skew("the other site's", ahead);
    }
    if let Some(pause) = rules::excessive_pause(sender) {
        let command = reasons.vm_command("show");
        let seconds = pause.as_millis() / 100;
        let message =
            format!("the VM was paused for {}.{}s while its latest changes were captured", seconds / 10, seconds % 10);
        reasons.warning(codes::STOOD_STILL, message, command);
        let remedy = "to shorten the pause, put its images on a file system with reflinks (XFS, btrfs)";
        reasons.set_remedy((sender.freeze.as_deref() == Some("stopped")).then(|| remedy.to_owned()));
    }
}

/// Adds warnings about recovery points that lack a disk or are not application-consistent.
fn check_point_contents(reasons: &mut Reasons, sender: &SenderFigures) {
    if let Some(fault) = sender.reading.0.left_out.as_ref().filter(|_| sender.fault.is_none()) {
        let message = format!("a new disk is not in the recovery points: {}", fault.message);
        reasons.warning(codes::DISK_LEFT_OUT, message, reasons.vm_command("show"));
        let disable_hint = format!("; before you repeat `vm enable`, run `{}`", reasons.vm_command("disable"));
        reasons.set_remedy(Some(
            fault.remedy.clone().unwrap_or_else(|| "repair the disk, or exclude it".to_owned()) + &disable_hint,
        ));
    }
    if let Some(why) = &sender.reading.0.application_overdue {
        let message = format!("the last two application-consistent recovery points were not created: {why}");
        reasons.warning(codes::NO_APPLICATION_POINT, message, reasons.vm_command("show"));
        let remedy = "run qemu-guest-agent in the guest with the channel org.qemu.guest_agent.0, and test the agent with \
             `virsh domtime VM`";
        reasons.set_remedy(Some(remedy.to_owned()));
    }
}

/// Adds the sender's error and returns the resulting state, or `None` if the error clears by itself. `receiver` is the
/// replica host's name and data address, if known.
fn add_sender_error(reasons: &mut Reasons, fault: &Refusal, receiver: Option<&str>) -> Option<ReplicationState> {
    let state = match Code::of(fault) {
        code if code == Some(Code::DiskGrowing)
            || [codes::RETURNING, codes::ZEROES_PENDING].contains(&fault.code.as_str()) =>
        {
            reasons.warning(&fault.code, fault.message.clone(), "landfall event tail --no-follow");
            reasons.set_remedy(fault.remedy.clone());
            return None;
        }
        Some(Code::PausedAtReplica) => {
            // The resume command must run at the other site, so it is not offered as the command to paste here.
            let remedy = format!("to continue, run `{}` at the replica's site", reasons.vm_command("resume"));
            reasons.critical(&fault.code, format!("{}; {remedy}", fault.message), reasons.vm_command("show"));
            reasons.set_remedy(Some(remedy));
            ReplicationState::Suspended
        }
        Some(Code::ResyncRequired) => {
            let command = reasons.vm_command("resync");
            reasons.critical(&fault.code, fault.message.clone(), command);
            reasons.advise(format!(
                "run `{}` to compare the disks with the replica and send the differences",
                reasons.vm_command("resync")
            ));
            ReplicationState::WaitingToResynchronize
        }
        _ if fault.code == codes::BEHIND_REPLICA => {
            // The first command of the remedy is the restore, which names its point.
            let restore = fault.remedy.as_deref().and_then(|remedy| remedy.split('`').nth(1));
            let command = restore.map_or_else(|| reasons.vm_command("show"), str::to_owned);
            reasons.critical(codes::BEHIND_REPLICA, fault.message.clone(), command);
            reasons.set_remedy(fault.remedy.clone());
            ReplicationState::WaitingToResynchronize
        }
        _ if fault.code == codes::REVERSAL_FAILING => {
            reasons.critical(codes::REVERSAL_FAILING, fault.message.clone(), reasons.vm_command("show"));
            reasons.set_remedy(fault.remedy.clone());
            ReplicationState::Error
        }
        _ if fault.code == codes::CONNECTION_LOST => {
            reasons.critical(codes::CANNOT_SEND, fault.message.clone(), "landfall doctor");
            reasons.set_remedy(receiver.map(data_port_remedy).or_else(|| fault.remedy.clone()));
            ReplicationState::Error
        }
        _ => {
            let command = match (fault.class, &fault.remedy) {
                (Class::Unreachable, _) => "landfall doctor".to_owned(),
                (_, Some(_)) => reasons.vm_command("show"),
                (_, None) => "landfall event tail --no-follow".to_owned(),
            };
            reasons.critical(codes::CANNOT_SEND, fault.message.clone(), command);
            reasons.set_remedy(fault.remedy.clone());
            ReplicationState::Error
        }
    };
    Some(state)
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
    let mut reasons = Reasons::new(vm);
    if let Some(fault) = fault {
        let command = if fault.remedy.is_some() { reasons.vm_command("show") } else { "landfall doctor".to_owned() };
        match BROKEN_VM_CODES.contains(&fault.code.as_str()) {
            true => reasons.warning(&fault.code, fault.message.clone(), command),
            false => reasons.note(&fault.code, fault.message.clone(), command),
        }
        reasons.set_remedy(fault.remedy.clone());
    }
    Verdict { health: Health::NotApplicable, ..reasons.into_verdict(ReplicationState::Disabled) }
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
    let mut reasons = Reasons::new(primary.vm.id);
    if let Some(stop) = &primary.stopped {
        let remedy = format!("run `{}` at the replica's site to see how to add it again", reasons.vm_command("show"));
        reasons.add_stopped(stop, "landfall peer list".to_owned(), remedy);
        return reasons.into_verdict(ReplicationState::Stopped);
    }
    if !primary.rivals.is_empty() {
        let command = reasons.vm_command("show");
        let hosts: BTreeSet<MemberId> = primary.sender.iter().chain(&primary.rivals).copied().collect();
        let hosts: Vec<String> = hosts.into_iter().map(|member| name(member).to_string()).collect();
        let hosts = hosts.join(" and ");
        let message = format!("the VM is on more than one host ({hosts}), so replication is suspended");
        reasons.critical(codes::ON_SEVERAL_NODES, message, command);
        reasons.set_remedy(Some("remove the VM from all but one of these hosts".to_owned()));
        return reasons.into_verdict(ReplicationState::Error);
    }
    if primary.sender.is_none() {
        reasons.critical(codes::NO_SENDER, "the VM was not found on any host of this site", "landfall node list");
        reasons.advise(MISSING_VM_REMEDY);
        return reasons.into_verdict(ReplicationState::Error);
    }
    if primary.paused.is_some() {
        let command = reasons.vm_command("resume");
        reasons.warning(codes::PAUSED, "replication is paused at the primary site, so no changes are sent", command);
        reasons.advise_resume();
    }
    let Some(sender) = sender else {
        reasons.critical(codes::SENDER_SILENT, "the VM's host does not answer", "landfall node list");
        reasons.advise(SILENT_HOST_REMEDY);
        return reasons.into_verdict(ReplicationState::Error);
    };
    let interval = sender
        .testing_interval_ms
        .map_or_else(|| Duration::from_secs(u32::from(primary.frequency).into()), Duration::from_millis);
    let delay = match primary.paused {
        Some(_) => Delay::Paused,
        None => sender.fault.as_ref().map_or(Delay::Unexplained, Delay::Error),
    };
    match &sender.acknowledged {
        Some(point) => check_point_age(&mut reasons, point, interval, now, delay),
        None => add_missing_point(&mut reasons, primary, sender, now),
    }
    if sender.unconfirmed.is_some() {
        let message = "the newest recovery point is not confirmed, because the replica host has no quorum";
        reasons.warning(codes::POINT_UNCONFIRMED, message, "landfall cluster status");
        reasons.advise("run `landfall cluster status` at the replica's site, and start the hosts that are down");
    }
    check_statistics(&mut reasons, sender, interval);
    check_point_contents(&mut reasons, sender);
    if primary.paused.is_some() {
        return reasons.into_verdict(ReplicationState::Suspended);
    }
    if let Some(state) = sender.fault.as_ref().and_then(|refusal| add_sender_error(&mut reasons, refusal, receiver)) {
        return reasons.into_verdict(state);
    }
    let state = match (&sender.acknowledged, Activity::of(&sender.activity)) {
        (_, Some(Activity::Comparing)) => ReplicationState::Resynchronizing,
        (None, Some(Activity::Placing | Activity::Scheduled | Activity::Queued)) => {
            ReplicationState::ReadyForInitialReplication
        }
        (None, _) => ReplicationState::InitialReplication,
        (Some(_), _) => ReplicationState::Replicating,
    };
    reasons.into_verdict(state)
}

/// Adds a warning that explains why `sender` knows of no recovery point.
fn add_missing_point(reasons: &mut Reasons, primary: &Primary, sender: &SenderFigures, now: UnixMillis) {
    let is_replica_paused = sender.fault.as_ref().is_some_and(|fault| Code::of(fault) == Some(Code::PausedAtReplica));
    match primary.starts_at.filter(|at| *at > now) {
        None if primary.paused.is_some() => reasons.add_paused_without_point(Side::Here),
        None if is_replica_paused => reasons.add_paused_without_point(Side::There),
        starts_at => reasons.add_incomplete(starts_at),
    }
}

/// Adds a warning if the replica has fewer than `possible` complete copies.
fn check_copy_count(reasons: &mut Reasons, replica: &Replica, possible: usize) {
    let copy_count = replica.in_sync.len();
    if !replica.acknowledged || replica.seeding.is_some() || copy_count >= possible {
        return;
    }
    let copy_status =
        if replica.joiner.is_some() { "another host is copying it" } else { "no other host is copying it yet" };
    let message = format!("only {copy_count} of {possible} copies of the replica are complete; {copy_status}");
    reasons.warning(codes::COPIES_MISSING, message, "landfall node list");
    reasons.advise(missing_copy_remedy(replica.joiner.is_some()));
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
fn add_copy_faults(reasons: &mut Reasons, vm: VmId, copies: &[(NodeName, ReplicaFigures)]) {
    for (node, figures) in copies {
        if let Some(damage) = &figures.damage {
            let command = format!("landfall point verify {vm}");
            reasons.critical(codes::COPY_DAMAGED, format!("the copy on {node}: {damage}"), command);
            reasons.advise(format!("run `landfall point verify {vm}` to check the newest point on every host"));
        }
        if let Some(fault) = &figures.fault {
            let message = format!("the copy on {node}: {fault}");
            reasons.warning(codes::COPY_FAULT, message, "landfall event tail --no-follow");
            reasons.advise(format!("run `landfall event tail --no-follow` on {node} for details"));
        }
    }
}

/// Adds a warning if the newest `point` of `replica` is late. One that a `forwarder` has sent has made two hops.
fn check_received_point(
    reasons: &mut Reasons,
    replica: &Replica,
    forwarder: Option<&Fqdn>,
    point: &Point,
    now: UnixMillis,
) {
    let interval = Duration::from_secs(u32::from(replica.frequency).into());
    let delay = replica.paused.map_or(Delay::AtPrimary(forwarder.unwrap_or(&replica.primary)), |_| Delay::Paused);
    if forwarder.is_none() || rules::is_late_after_two_hops(point.taken_at, interval, now) {
        check_point_age(reasons, point, interval, now, delay);
    }
}

/// Returns the health of a replica that only waits for its default retention to expire. Nobody expects new points.
pub fn expiring_health(vm: VmId) -> Verdict {
    Reasons::new(vm).into_verdict(ReplicationState::Disabled)
}

/// Returns the health of a VM at its replica site.
pub fn replica_health(replica: &Replica, reports: &ReplicaReports, now: UnixMillis) -> Verdict {
    let figures = reports.replica.as_ref();
    let mut reasons = Reasons::new(replica.vm.id);
    if let Some(stop) = &replica.stopped {
        let (primary, storage, group) = (&replica.primary, &replica.storage, &replica.trust_group);
        let command = format!("landfall authorization add {primary} --storage {storage} --trust-group {group}");
        let remedy = format!("to add the entry again, run `{command}`");
        reasons.add_stopped(stop, command, remedy);
        return reasons.into_verdict(ReplicationState::Stopped);
    }
    if replica.paused.is_some() {
        let command = reasons.vm_command("resume");
        let message = "replication is paused at the replica's site, so no changes are accepted";
        reasons.critical(Code::PausedAtReplica.word(), message, command);
        reasons.advise_resume();
    }
    match figures {
        None => {
            let message = "the VM's replica host does not answer";
            reasons.critical(codes::HOLDER_SILENT, message, "landfall node list");
            reasons.advise(SILENT_HOST_REMEDY);
        }
        Some(figures) => {
            if let Some(fault) = &figures.fault {
                reasons.critical(codes::REPLICA_FAULT, fault.clone(), "landfall event tail --no-follow");
                reasons.advise("run `landfall event tail --no-follow` on the replica host for details");
            }
            if let Some(damage) = &figures.damage {
                let hint =
                    format!("to resync the replica, run `{}` at {}", reasons.vm_command("resync"), replica.primary);
                reasons.critical(
                    codes::POINT_DAMAGED,
                    format!("{damage}; {hint}"),
                    format!("landfall point list {}", replica.vm.id),
                );
            }
            match newest_reachable(&figures.points) {
                Some(point) => {
                    check_received_point(&mut reasons, replica, reports.forwarder.as_ref(), point, now);
                    if let Some(ahead) = rules::skew_from_point(point.taken_at, now) {
                        reasons.add_clock_skew("the sending host's", ahead);
                    }
                }
                None => reasons.add_incomplete(None),
            }
        }
    }
    add_copy_faults(&mut reasons, replica.vm.id, &reports.copies);
    check_copy_count(&mut reasons, replica, reports.possible);
    let state = if replica.seeding.is_some() {
        let message = "all hosts that have the VM's recovery points are unreachable, so the primary site is sending a new \
             copy to another host";
        reasons.warning(codes::SEEDING, message, "landfall node list");
        reasons.advise("start the hosts that `landfall node list` shows as down, or wait for the new copy");
        ReplicationState::Seeding
    } else if replica.handover.is_some() {
        ReplicationState::Moving
    } else if replica.paused.is_some() {
        ReplicationState::Suspended
    } else if figures.is_none() {
        ReplicationState::Error
    } else if replica.acknowledged {
        ReplicationState::Replicating
    } else {
        ReplicationState::InitialReplication
    };
    reasons.into_verdict(state)
}

#[cfg(test)]
#[path = "health_tests.rs"]
mod tests;
