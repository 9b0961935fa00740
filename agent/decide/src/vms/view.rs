//! Combines a VM's committed record and the nodes' reports into the phase, health and next step that users see.

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::failover::{self, LossIfDied};
use landfall_api::shapes::next::{self, NextStep};
use landfall_api::shapes::values::Step;
use landfall_api::shapes::vm::ReplicationState;
use landfall_proto::display::format_duration;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::InstanceFigures;
use landfall_proto::model::Action;
use landfall_proto::model::{DepartureState, FailoverState, Side};
use landfall_store::State;
use landfall_store::state::{LastImages, Phase, VmRecord};

use super::next_step::{Observed, advice, next_step, step_remedy};
use super::reason::Verdict;
use super::versions::describe_second;
use super::{failed_over, hops, namesake};
use crate::codes;
use crate::failover::peer_vm::describe_refusal;
use crate::site::run::obstacles::stalled_obstacle;

/// Health codes that only describe a VM's failover phase. Their remedy is the VM's suggested next step.
const PHASE_CODES: [&str; 7] = [
    codes::PRIMARY_REFUSES,
    codes::RUNS_TWICE,
    codes::FAILED_OVER,
    codes::BRANCHED,
    codes::RIGHT_UNKNOWN,
    codes::RIGHT_GIVEN_UP,
    codes::OLD_DISKS,
];

/// The nodes' reports about one VM, other than its replication health.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    /// The inputs for the next step. [`build_view`] fills in those that follow from the other fields.
    pub seen: Observed,
    /// The report of the node that carries out the VM's failover, or `None` if that node is idle or unreachable.
    pub run: Option<InstanceFigures>,
    /// At the primary site: whether the VM's host has answered, even if it runs no sender.
    pub host_answers: bool,
    /// When the other site became unreachable, if it is.
    pub silent_since: Option<UnixMillis>,
    /// At the replica site: the age in seconds of the newest usable point, and the loss if the primary site has died.
    pub failover_loss: Option<(Option<u64>, Option<LossIfDied>)>,
    /// Whether the VM is failed over to a point that is damaged.
    pub runs_damaged: bool,
    /// Seconds since a failed-over VM last made a recovery point, if it should be making them.
    pub seconds_without_point: Option<u64>,
    /// Whether the VM's old copy is also running (split brain).
    pub runs_twice: bool,
}

/// The status of a VM that all user interfaces display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The replication state and health.
    pub verdict: Verdict,
    /// The failover phase.
    pub phase: next::Phase,
    /// The suggested next step.
    pub next: Option<NextStep>,
}

/// Builds the view of a replicated VM. `replication` is its health without regard to failovers.
pub fn build_view(state: &State, vm: &VmRecord<'_>, reports: &Reports, replication: Verdict) -> View {
    let has_usable_replica = vm.replica().is_some() && reports.failover_loss.is_some();
    let is_waiting = replication.details.iter().any(|detail| detail.code == codes::BEHIND_REPLICA);
    let indicates_down = |detail: &Problem| match detail.code.as_str() {
        codes::SENDER_SILENT | codes::NO_SENDER | codes::PRIMARY_SILENT | codes::VM_GONE => true,
        codes::POINT_LATE => has_usable_replica && !is_waiting,
        _ => false,
    };
    let replication = explain_stopped_sender(state, vm, reports, explain_missing_vm(state, vm, replication));
    let sender_is_down = replication.details.iter().any(indicates_down);
    let of_phase = verdict_for_phase(state, vm, reports, replication);
    let mut verdict = Verdict::new(of_phase.state, leading_problems(state, vm, reports)).with(of_phase.details);
    let may_be_down = reports.seen.may_be_down || sender_is_down || verdict.details.iter().any(indicates_down);
    // While both VMs replicate, their common name is no problem.
    let namesake = match may_be_down || reports.seen.refusal.is_some() {
        true => namesake::find(state, vm).or(reports.seen.namesake),
        false => None,
    };
    verdict = namesake::with_warning(state, vm, namesake, verdict);
    let seen = Observed {
        may_be_down,
        namesake,
        peer_silent: reports.silent_since.is_some(),
        step: reports.run.as_ref().and_then(|run| Step::of(&run.step)),
        fault: reports.run.as_ref().and_then(|run| run.fault.clone()),
        is_host_unreachable: verdict.details.iter().any(|detail| detail.code == codes::HOLDER_SILENT),
        ..reports.seen.clone()
    };
    let next = next_step(state, vm, &seen);
    for detail in &mut verdict.details {
        if let Some(next) =
            next.as_ref().filter(|_| indicates_down(detail) || PHASE_CODES.contains(&detail.code.as_str()))
        {
            (detail.remedy, detail.action) = step_remedy(state, vm, &seen, next);
            // Late points and a silent host do not show that the VM is down, so a failover may well be refused.
            detail.action.take_if(|_| [codes::POINT_LATE, codes::SENDER_SILENT].contains(&detail.code.as_str()));
        }
    }
    View { verdict, phase: phase(vm, &seen), next }
}

/// Returns a problem of `vm` whose details `failover status` shows.
pub(super) fn of_failover(level: Level, code: &str, vm: VmId, message: impl Into<String>) -> Problem {
    Problem::new(level, code, vm, message, "").try_first(format!("landfall failover status {vm}"))
}

/// Returns the problems that can occur in any phase, and are shown before those of the phase.
fn leading_problems(state: &State, vm: &VmRecord<'_>, reports: &Reports) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(hops) = &reports.seen.hops {
        // The other problems of a third site leave the VM's health alone, because the first hop works without it.
        problems.extend(hops.problems.iter().filter(|problem| problem.code == codes::CLAIMED_ELSEWHERE).cloned());
        if reports.seen.needs_choice {
            let message =
                format!("a failback from this site begins with {}", Action::SiteResolve.bare().at(&hops.home));
            let note = Problem::new(Level::Ok, codes::CHOICE_NEEDED, vm.id, message, "");
            problems.push(note.try_first("landfall status"));
        }
    }
    if let Some(why) = &reports.seen.suspicion {
        let note = Problem::new(Level::Ok, codes::ONLY_FROM_AWAY, vm.id, &why.message, "");
        problems.push(note.try_first("landfall status"));
    }
    if reports.runs_twice {
        let name = vm.spec().map_or("the VM", |spec| spec.name.as_str());
        let message = format!("{name} is running at both sites (split brain)");
        problems.push(of_failover(Level::Critical, codes::RUNS_TWICE, vm.id, message));
    }
    if let Some(why) = state.runs.run_of(vm.id).and_then(|(run, row)| stalled_obstacle(state, run, row)) {
        let message = format!("the VM is holding up a site operation, because {}", why.message);
        let problem = Problem::critical(codes::RUN_STALLED, vm.id, message, why.remedy.unwrap_or_default());
        problems.push(problem.try_first("landfall site status"));
    }
    problems
}

/// Refines `replication` for a VM that no node has, if it is known to be transient or deleted.
fn explain_missing_vm(state: &State, vm: &VmRecord<'_>, mut replication: Verdict) -> Verdict {
    let Some(detail) = replication.details.iter_mut().find(|detail| detail.code == codes::NO_SENDER) else {
        return replication;
    };
    if state.vm(vm.id).is_transient() {
        let message = "the VM is transient and shut off, so its last writes will be replicated when it next starts";
        let remedy = format!("start the VM; if it was deleted, run `landfall vm disable {}`", vm.id);
        let problem = Problem::warning(codes::TRANSIENT_OFF, vm.id, message, remedy);
        return Verdict::new(ReplicationState::Suspended, [problem]);
    }
    if let Some(since) = state.vm(vm.id).gone_since() {
        detail.message = format!("all hosts are reachable, but none has had the VM since {}", Utc(since));
    }
    replication
}

/// Refines `replication` for a VM whose host answers, but has stopped its sender for a restore.
fn explain_stopped_sender(state: &State, vm: &VmRecord<'_>, reports: &Reports, mut replication: Verdict) -> Verdict {
    let is_explained = |detail: &&mut Problem| detail.code == codes::SENDER_SILENT && reports.host_answers;
    let Some(detail) = replication.details.iter_mut().find(is_explained) else { return replication };
    if state.runs.restore_of(vm.id).is_some() {
        let message = "a restore is writing the VM's disks, and replication continues afterwards";
        let remedy = "run `landfall site status` to follow it";
        *detail = Problem::warning(codes::RESTORING, vm.id, message, remedy).try_first("landfall site status");
        return Verdict::new(ReplicationState::Resynchronizing, replication.details);
    }
    if vm.is_half_restored() {
        detail.message = "the VM is off and is not being replicated, because a restore was interrupted".to_owned();
    }
    replication
}

fn phase(vm: &VmRecord<'_>, seen: &Observed) -> next::Phase {
    match vm.phase() {
        Phase::RightUnknown => next::Phase::RightUnknown,
        Phase::Branched { yielded: true, .. } | Phase::Leaving(DepartureState::Departed(_)) => next::Phase::Left,
        Phase::Branched { .. } => next::Phase::Branched,
        Phase::Leaving(_) => next::Phase::Leaving,
        Phase::FailedOver { state: FailoverState::Reversing, .. } => next::Phase::Reversing,
        Phase::FailedOver { state, .. } if state.is_over() => next::Phase::Cancelling,
        Phase::FailedOver { .. } => next::Phase::FailedOver,
        Phase::Returning => next::Phase::Returning,
        Phase::Receiving if seen.old_disks_at.is_some() => next::Phase::Returning,
        Phase::Receiving => next::Phase::Receiving,
        Phase::Sending => next::Phase::Sending,
        Phase::Detached | Phase::Unprotected => next::Phase::Unprotected,
    }
}

/// Returns the step name for `failover status`. The node's report is used unless the committed step is definitive.
pub fn step_name<'a>(vm: &VmRecord<'_>, run: Option<&'a InstanceFigures>) -> &'a str {
    let (committed, is_final) = match (vm.failover(), vm.departure(), vm.rival()) {
        _ if vm.is_right_unknown() => (Step::Unknown, true),
        (Some(failover), ..) => match failover.state {
            FailoverState::Running => (Step::Preparing, false),
            FailoverState::Withdrawing => (Step::Stopping, false),
            FailoverState::Abandoning => (Step::Abandoning, false),
            FailoverState::Completed => (Step::Completed, true),
            FailoverState::Reversing => (Step::Reversing, true),
        },
        (_, Some(departure), _) => match departure.state {
            DepartureState::Preparing => (Step::Stopping, false),
            DepartureState::Released(_) => (Step::Released, true),
            DepartureState::Recalling(_) => (Step::Recalling, true),
            DepartureState::Departed(_) => (Step::Departed, true),
        },
        (.., Some(rival)) => (if rival.yielded { Step::Yielded } else { Step::Branched }, true),
        _ if vm.returning().is_some() => (Step::Returning, true),
        _ if vm.test().is_some() => (Step::Preparing, false),
        _ => (Step::None, true),
    };
    run.map(|run| run.step.as_str()).filter(|step| !is_final && !step.is_empty()).unwrap_or(committed.word())
}

/// Adjusts `replication` for the VM's phase. As in Hyper-V, a failover is a warning until replication is reversed.
fn verdict_for_phase(state: &State, vm: &VmRecord<'_>, reports: &Reports, replication: Verdict) -> Verdict {
    let critical = |code: &str, message: &str| of_failover(Level::Critical, code, vm.id, message);
    let peer = vm.peer().map(ToString::to_string).unwrap_or_default();
    match vm.phase() {
        Phase::RightUnknown if vm.unknown_right().is_some_and(|mark| mark.decided == Some(Side::There)) => {
            let message = "the other site was chosen to run the VM, but has not confirmed this";
            Verdict::new(ReplicationState::Error, [critical(codes::RIGHT_GIVEN_UP, message)])
        }
        Phase::RightUnknown => {
            let message = "after `cluster recover`, this site does not know whether it is allowed to run the VM";
            Verdict::new(ReplicationState::Error, [critical(codes::RIGHT_UNKNOWN, message)])
        }
        Phase::Branched { keep, .. } => {
            let choice = match keep {
                None if state.vm(vm.id).awaits_choice() => "and you must choose which one to keep",
                None => "and this site still has the old copy",
                Some(Side::Here) => "and that version is being set aside",
                Some(Side::There) => "and that version will be kept",
            };
            let message = match state.vm(vm.id).second_version().zip(state.cap()).filter(|_| keep.is_none()) {
                Some((second, here)) => {
                    let what = describe_second(second, here);
                    format!("the VM {what} to {peer}, so it has two versions (split brain), {choice}")
                }
                None => format!("{peer} has run its own version of the VM since a failover, {choice}"),
            };
            Verdict::new(ReplicationState::Error, [critical(codes::BRANCHED, &message)])
        }
        Phase::Leaving(departure) => {
            let has_departed = matches!(departure, DepartureState::Departed(_));
            let fault = reports.run.as_ref().and_then(|run| run.fault.as_ref()).filter(|_| has_departed);
            let message = match departure {
                DepartureState::Preparing => "a planned failover is under way",
                DepartureState::Departed(_) => {
                    "the VM is failed over to the other site, and its replication is not reversed yet"
                }
                _ => "this site has handed the VM over to the other site",
            };
            let problem = of_failover(Level::Warning, codes::FAILED_OVER, vm.id, message);
            Verdict::new(ReplicationState::PreparedForFailover, [problem])
                .with(fault.map(|fault| critical(codes::NOT_RUNNING, &fault.message)))
        }
        Phase::FailedOver { .. } => failed_over::verdict(state, vm, reports, replication),
        Phase::Receiving => replica_verdict(state, vm, reports, replication),
        Phase::Returning => Verdict { state: old_disks_state(replication.state), ..replication },
        Phase::Sending | Phase::Detached | Phase::Unprotected => replication,
    }
}

fn replica_verdict(state: &State, vm: &VmRecord<'_>, reports: &Reports, replication: Verdict) -> Verdict {
    let Some(replica) = vm.replica().filter(|replica| replica.stopped.is_none()) else { return replication };
    let (id, site, mut problems, mut replication_state) = (vm.id, &replica.primary, Vec::new(), replication.state);
    if let Some(left_at) = reports.seen.old_disks_at {
        let message = format!("this site only has the VM's disks as of {}, when the VM moved away", Utc(left_at));
        problems.push(of_failover(Level::Warning, codes::OLD_DISKS, id, message));
        replication_state = old_disks_state(replication_state);
    }
    if let Some(LastImages { branch, at, .. }) = crate::failover::last_images::unused_images(state, id) {
        let message =
            format!("a failover would start the VM from its images as of {}, when it left this site", Utc(at));
        let remedy = format!(
            "if the VM's next recovery point does not fit, enlarge the storage, or delete those images with {}",
            vm.advise(Action::Discard).branch(branch)
        );
        problems.push(Problem { remedy, ..of_failover(Level::Warning, codes::IMAGES_NEWER, id, message) });
    }
    if let Some(since) = vm.gone_since() {
        let message =
            format!("no host of {site} has had the VM since {}; its recovery points are retained", Utc(since));
        problems.push(Problem::critical(codes::VM_GONE, id, message, ""));
    }
    if vm.is_stuck() {
        let message = format!("{site} cannot replicate the VM until you fix a problem at that site");
        let remedy = format!("run `landfall vm show {id}` at {site} to see the problem and how to fix it");
        problems.push(Problem::critical(codes::PRIMARY_STUCK, id, message, remedy));
    }
    if let Some(why) = &reports.seen.refusal {
        problems.push(Problem::warning(codes::PRIMARY_REFUSES, id, describe_refusal(site, why), ""));
    }
    problems.extend(replication.details);
    // A VM that runs at its other replica site no longer depends on its primary site.
    let third_site = reports.seen.hops.as_ref();
    let silent_since =
        reports.silent_since.filter(|_| third_site.and_then(|sites| hops::other_claimant(state, sites)).is_none());
    if let (Some(since), Some((age, if_died))) = (silent_since, reports.failover_loss) {
        let loss =
            age.map_or("an unknown amount of work".to_owned(), |age| failover::text(age, if_died, format_duration));
        let since = Utc(since);
        let best_site = third_site.and_then(|sites| sites.fail_over_at.as_ref());
        let is_second_best = best_site.is_some_and(|site| state.cap() != Some(site));
        let action =
            if reports.seen.old_disks_at.is_some() || is_second_best { Action::Other } else { Action::Unplanned };
        let message =
            format!("the VM's primary site {site} has been unreachable since {since}; a failover loses {loss}");
        problems.push(Problem::critical(codes::PRIMARY_SILENT, id, message, "").try_first(advice(vm, action).command));
    }
    Verdict::new(replication_state, problems)
}

/// Adjusts the state of a replica that has only old disks, because `Replicating` would imply that the VM is protected.
fn old_disks_state(state: ReplicationState) -> ReplicationState {
    if state == ReplicationState::Replicating { ReplicationState::Resynchronizing } else { state }
}
