//! Plans an unplanned failover or a drill: chooses each VM's recovery point and host, and the VMs to skip.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_api::shapes::failover::{FailoverAction, FailoverRequest};
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::{Consistency, Point};
use landfall_proto::message::rewind::{RewindAnswer, RewindRequest};
use landfall_proto::message::site::{MemberAnswer, MemberRequest, RunPlan};
use landfall_proto::model::{Goal, Progress, Replica, RunStep, RunVm, SiteRun, VmSpec};
use landfall_proto::planted::{self, Bug};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;

use super::storage_faults::{lacks_readable_points, row_without_points};
use crate::codes;
use crate::decide::replica_host::folder_import::describe_resumption;
use crate::decide::replica_host::{arrival_times, reported_restores};
use crate::decide::site;
use crate::decide::site::capacity;
use crate::decide::site::run::repeated_commands::{EXCEPTED, may_rewind};
use crate::decide::vms::health_rules::{age_if_late, forwarding_interval};
use crate::decide::vms::namesake;
use crate::decide::vms::verb::newer_data_error;
use crate::failover::admission::Start;
use crate::node::members::member_view;
use crate::site::ask_node;
use crate::site::report::free_space;
use crate::vms::actions::failover::readable_points::{ensure_readable, points_of_copy};
use crate::vms::actions::{failover, rewind_points};
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::requests::join_bounded;
use crate::vms::status::history;

/// Timeout for a request to a replica host.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The VMs that the operator included in or excluded from a run.
#[derive(Clone, Debug, Default)]
pub(in crate::site) struct Selection {
    /// The VMs to include. Empty means all.
    pub(in crate::site) only: Vec<VmId>,
    pub(in crate::site) except: Vec<VmId>,
}

impl Selection {
    /// Returns the self-test VM that the operator named, if any.
    pub(in crate::site) fn selftest(&self) -> Option<VmId> {
        self.only.iter().copied().find(|vm| is_selftest(*vm))
    }

    /// Returns true if `vm` gets a row in the run. A self-test VM does only if it is named, and then no other VM does.
    pub(in crate::site) fn considers(&self, vm: VmId) -> bool {
        self.selftest().map_or(!is_selftest(vm), |selftest| selftest == vm)
    }

    /// Returns true if `run` could have resulted from this selection, as far as self-tests are concerned.
    pub(in crate::site) fn considers_run(&self, run: &SiteRun) -> bool {
        run.vms.iter().all(|row| self.considers(row.vm))
    }

    /// Creates the run row for `vm`, marked as left out if the selection excludes the VM.
    pub(in crate::site) fn row(&self, state: &State, vm: &VmSpec) -> RunVm {
        let mut row =
            RunVm { vm: vm.id, name: vm.name.clone(), boot: state.vm(vm.id).boot(), progress: Progress::default() };
        if self.except.contains(&vm.id) || !(self.only.is_empty() || self.only.contains(&vm.id)) {
            leave_out(&mut row, Refusal::new(Class::Refused, EXCEPTED, "on request"));
        }
        row
    }
}

pub(in crate::site) fn leave_out(row: &mut RunVm, why: Refusal) {
    (row.progress.step, row.progress.fault) = (RunStep::LeftOut, Some(why));
}

pub(in crate::site) fn no_point_error(before: Option<UnixMillis>) -> Refusal {
    let message = before.map_or("the VM has no recovery point yet".to_owned(), |time| {
        format!("the VM has no recovery point from before {}", Utc(time))
    });
    Refusal::new(Class::Refused, codes::NO_POINT, message)
        .remedy("run `landfall point list VM` to see the VM's recovery points")
}

/// Returns the error for a failed-over VM whose recovery point cannot be compared with `before`. Does not advise
/// cancelling the failover, which may well be the wanted one.
pub(in crate::site) fn unknown_age_error(replica: &Replica, before: UnixMillis, why: &Refusal) -> Refusal {
    let (name, before) = (&replica.vm.name, Utc(before));
    let message =
        format!("cannot tell whether {name} was failed over to a point from before {before}: {}", why.message);
    Refusal::new(Class::Refused, codes::FAILED_OVER, message)
        .field("before")
        .remedy(format!("check the VM with `landfall failover status {name}`, or skip it with --except"))
}

/// Returns the recovery points of a replica. Falls back to the second copy if the replica host does not answer.
async fn fetch_points(context: &AgentContext, state: &State, replica: &Replica) -> Result<Vec<Point>, Refusal> {
    if !state.vm(replica.vm.id).replica().is_some() {
        let mut former_replicas = history::former_replicas(context, replica.vm.id).await.into_iter();
        return Ok(former_replicas
            .find(|(former, _)| former.host == replica.host)
            .map(|(_, points)| points)
            .unwrap_or_default());
    }
    match release::replica_report(context, state, replica).await {
        Ok(host) => {
            ensure_readable(context, state, replica, &host).await?;
            Ok(host.points)
        }
        Err(error) => points_of_copy(context, replica).await.ok_or(error),
    }
}

/// Returns the newest recovery or rewind point that had arrived by `before` and whose number is at most `up_to`.
pub(in crate::site) async fn find_point(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
    before: Option<UnixMillis>,
    up_to: Option<u64>,
) -> Result<Option<Point>, Refusal> {
    let before = before.filter(|_| !planted::is(Bug::BeforeIgnored));
    let (vm, mut points) = (replica.vm.id, fetch_points(context, state, replica).await?);
    let restored = reported_restores::preferred_point(state, vm, &points, before);
    if let Some(restored) = restored.filter(|point| up_to.is_none_or(|up_to| point.sequence <= up_to)) {
        return Ok(Some(restored.clone()));
    }
    points.retain(|point| up_to.is_none_or(|up_to| point.sequence <= up_to));
    let seen_sequence = async {
        match ask_node(context, replica.host, MemberRequest::SeenBy(vm, before?), REQUEST_TIMEOUT).await {
            Ok(MemberAnswer::Chosen(sequence)) => Some(sequence),
            _ => None,
        }
    };
    let point = arrival_times::newest_before(state, vm, &points, before, seen_sequence.await).cloned();
    let rewind_point = match before.filter(|_| state.vm(vm).may_have_journal()) {
        Some(time) => find_rewind_point(context, replica, time).await?,
        None => None,
    };
    let rewind_point = rewind_point.filter(|rewind_point| up_to.is_none_or(|up_to| rewind_point.sequence <= up_to));
    let chosen = rewind_point.into_iter().chain(point).max_by_key(|point| point.sequence);
    if let Some((time, point)) = before.zip(chosen.as_ref()) {
        arrival_times::check_not_undone(state, vm, &points, time, point)?;
    }
    Ok(chosen)
}

/// Looks up the rewind point for `time`. Fails if no host can read the rewind journal, because the nearest recovery
/// point may be hours older.
async fn find_rewind_point(
    context: &AgentContext,
    replica: &Replica,
    time: UnixMillis,
) -> Result<Option<Point>, Refusal> {
    let find = |member| rewind_points::send_to_member(context, member, replica.vm.id, RewindRequest::Find(time));
    let is_unread = |why: &Refusal| {
        why.class == Class::Unreachable || matches!(Code::of(why), Some(Code::IoError | Code::PermissionDenied))
    };
    let answer = match (find(replica.host).await, replica.in_sync.iter().find(|member| **member != replica.host)) {
        (Err(error), Some(copy)) if is_unread(&error) => find(*copy).await,
        (answer, _) => answer,
    };
    match answer {
        Ok(RewindAnswer::Point(point, _)) => Ok(Some(point)),
        Err(why) if is_unread(&why) || why.code == codes::TIME_SHOWN_TWICE => Err(why),
        _ => Ok(None),
    }
}

/// Returns the replica that has the recovery points of `vm`: the current replica, or else the first former replica.
pub(in crate::site) async fn source_replica(context: &AgentContext, state: &State, vm: VmId) -> Option<Replica> {
    match state.vm(vm).replica() {
        Some(replica) if state.vm(vm).has_vm_itself() => {
            Some(Replica { in_sync: [replica.host].into(), ..replica.clone() })
        }
        Some(replica) => Some(replica.clone()),
        None => history::former_replicas(context, vm).await.into_iter().next().map(|(former, _)| former),
    }
}

/// Builds the plan for `run`. With `--before`, also includes the other site's VMs that have already moved here.
pub(in crate::site) async fn plan_failover(
    context: &AgentContext,
    run: SiteRun,
    selection: &Selection,
    overcommit: bool,
    dry_run: bool,
) -> RunPlan {
    let state = context.node.state();
    let has_moved = |vm: &&VmId| {
        run.options.before.is_some() && state.vm(**vm).lineage().is_some() && !state.vms.homes.contains(vm)
    };
    let vm_ids = state.vms.replicas.keys().chain(state.vms.primaries.keys().filter(has_moved));
    let mut vm_ids: Vec<VmId> = vm_ids.copied().filter(|vm| state.vm(*vm).peer() == Some(&run.peer)).collect();
    vm_ids.retain(|vm| selection.considers(*vm));
    let sources = vm_ids.iter().map(|vm| source_replica(context, &state, *vm));
    let mut replicas: Vec<Replica> = join_bounded(sources.collect()).await.into_iter().flatten().collect();
    replicas.sort_by_key(|replica| (state.vm(replica.vm.id).boot().order, replica.vm.name.clone()));
    let mut rows =
        join_bounded(replicas.iter().map(|replica| row(context, &state, &run, replica, selection)).collect()).await;
    vm_ids.retain(|vm| run.goal == Goal::Failover && replicas.iter().all(|replica| replica.vm.id != *vm));
    rows.extend(vm_ids.into_iter().filter_map(|vm| row_without_points(&state, selection, vm)));
    let warnings = truncate_to_limit(&state, &mut rows).into_iter().collect();
    let mut plan = RunPlan { run: SiteRun { vms: rows, ..run }, notes: Vec::new(), warnings, blockers: Vec::new() };
    if plan.run.goal == Goal::Failover {
        super::primary_site::check_other_sites(context, &state, &mut plan, dry_run).await;
        let namesake_warning = |row: &RunVm| {
            let warning = namesake::failover_warning(&state, row.vm)?;
            Some(format!("{warning}. To skip this copy, add --except {}.", row.vm))
        };
        plan.warnings.extend(plan.run.taking_part().filter_map(namesake_warning));
        let must_stop =
            |row: &&RunVm| row.progress.point.is_some_and(|point| needs_rollback(&state, row.vm, point.sequence));
        let note = "the VM is already at this site, so it is stopped first and its current disks are saved as a branch";
        plan.notes.extend(plan.run.taking_part().filter(must_stop).map(|row| (row.vm, note.to_owned())));
    }
    let import_note = |row: &RunVm| Some((row.vm, describe_resumption(state.vm(row.vm).awaits_start()?)));
    plan.notes.extend(plan.run.taking_part().filter(|_| plan.run.goal == Goal::Failover).filter_map(import_note));
    let restore_note =
        |row: &RunVm| Some((row.vm, reported_restores::start_note(&state, row.vm, row.progress.point?)?));
    plan.notes.extend(plan.run.taking_part().filter_map(restore_note));
    // A VM that has already moved here keeps its host. Only a drill needs additional memory for such a VM.
    replicas.retain(|replica| plan.run.goal == Goal::Drill || state.vm(replica.vm.id).replica().is_some());
    assign_hosts(context, &state, &mut plan, overcommit, |vm| replicas.iter().find(|replica| replica.vm.id == vm));
    if plan.run.goal == Goal::Failover {
        super::storage_faults::prefer_last_images(&state, &mut plan);
        super::failback_rounds::add_inbound_vms(context, &state, &mut plan, selection).await;
    }
    plan.warnings.extend(low_space_warnings(context).await);
    plan.warnings.extend(context.node.retention_clock.plan_warning());
    if plan.run.taking_part().all(lacks_readable_points) {
        let first_error = plan.run.vms.iter().find_map(|row| Some((&row.name, row.progress.fault.clone()?)));
        let no_replicas = Refusal::new(
            Class::NotFound,
            codes::NO_REPLICA,
            format!("this site has no replicas of VMs from {}", plan.run.peer),
        );
        plan.blockers.push(match first_error {
            Some((name, why)) => Refusal { message: format!("no VM would start; {name}: {}", why.message), ..why },
            None => no_replicas.remedy("run the command at the site that keeps the replicas"),
        });
    }
    plan
}

/// Returns a VM and host pair for each participating VM of `run` that has been assigned a host.
pub(in crate::site) fn planned_starts(state: &State, run: &SiteRun) -> Vec<Start> {
    let start = |row: &RunVm| Some(Start::on(state.cluster.member_named(row.progress.node.as_ref()?)?.id, row.vm));
    run.taking_part().filter_map(start).collect()
}

/// Truncates `rows` to the size limit of a run and returns a warning. In a disaster, a partial failover beats an error.
fn truncate_to_limit(state: &State, rows: &mut Vec<RunVm>) -> Option<String> {
    let limit = SiteRun::VMS_MAX;
    if rows.len() > limit {
        rows.retain(|row| row.progress.step != RunStep::LeftOut && !state.vm(row.vm).is_failed_over());
    }
    let excess = rows.len().checked_sub(limit).filter(|excess| *excess > 0)?;
    rows.truncate(limit);
    Some(format!(
        "A site failover is limited to {limit} VMs. When this one finishes, run the same command again to start \
         the remaining {excess}."
    ))
}

async fn row(context: &AgentContext, state: &State, run: &SiteRun, replica: &Replica, selection: &Selection) -> RunVm {
    let (vm, before, mut row) = (state.vm(replica.vm.id), run.options.before, selection.row(state, &replica.vm));
    let refused = |code, why: String| Refusal::new(Class::Refused, code, why);
    let (time, day_ms) = (before.unwrap_or(run.begun_at), context.node.config.testing.day_ms());
    let deleted_error = |is_late| site::deleted_vm_error(state, replica, time, day_ms, is_late);
    match (vm.failover(), state.vm(vm.id).ended_at()) {
        _ if row.progress.step == RunStep::LeftOut => {}
        (Some(_), _) if run.goal == Goal::Drill && before.is_none() && !state.vm(vm.id).makes_own_points() => {
            let why = refused(codes::FAILED_OVER, "the VM is failed over".to_owned());
            leave_out(&mut row, why.remedy("add --before to test one of the VM's older recovery points"));
        }
        (Some(failover), _) if run.goal == Goal::Failover && !may_rewind(state, run, vm.id) => {
            row.progress.point = Some(failover.point);
            row.progress.taken_at =
                failover.loss.known_millis().map(|age| UnixMillis(failover.started_at.0.saturating_sub(age)))
        }
        (_, Some(at)) if before.is_none() => {
            let why = refused(
                codes::REPLICATION_ENDED,
                format!("the primary site disabled the VM's replication at {}", Utc(*at)),
            );
            leave_out(&mut row, why.remedy("add --before to start the VM from a retained recovery point"));
        }
        _ if deleted_error(false).is_some() => {
            deleted_error(false).into_iter().for_each(|why| leave_out(&mut row, why))
        }
        _ if !replica.acknowledged => leave_out(&mut row, no_point_error(None)),
        // If the replica host does not answer, the VM remains in the run and waits for the host.
        _ => match find_point(context, state, replica, before, max_start_point(state, run, vm.id)).await {
            Ok(point) if run.goal == Goal::Failover && state.vm(vm.id).has_vm_itself() => {
                match check_rollback(context, state, run, vm.id, point).await {
                    Ok(point) => set_point(state, &mut row, &point),
                    Err(why) => (row.progress.step, row.progress.fault) = (RunStep::Failed, Some(why)),
                }
            }
            Ok(Some(point)) => {
                match deleted_error(before.is_none() && is_late(context, state, replica, &point, time)) {
                    Some(why) => leave_out(&mut row, why),
                    None => set_point_or_skip(context, state, &mut row, &point),
                }
            }
            Ok(None) => leave_out(&mut row, no_point_error(before)),
            Err(why) if why.code == codes::OTHER_LINEAGE => {
                let remedy = format!(
                    "choose a recovery point from `landfall point list {0}`, then run `landfall failover \
                     unplanned {0} --point N`",
                    vm.id
                );
                leave_out(&mut row, why.remedy(remedy));
            }
            Err(why) if why.code == codes::REPLICA_FAULT => {
                (row.progress.step, row.progress.fault) = (RunStep::Failed, Some(why));
            }
            Err(error) => row.progress.obstacle = Some((error, run.begun_at)),
        },
    }
    row
}

/// Returns true if the newest `point` of `replica` is late `now`, or was already when its site became unreachable.
fn is_late(context: &AgentContext, state: &State, replica: &Replica, point: &Point, now: UnixMillis) -> bool {
    let last_contact = context.monitor.unreachable_since(&replica.primary).unwrap_or(now);
    let interval = Duration::from_secs(u32::from(replica.frequency).into());
    let interval = if state.vm(replica.vm.id).extension().is_some() { forwarding_interval(interval) } else { interval };
    age_if_late(arrival_times::capture_time(state, replica.vm.id, point), interval, last_contact).is_some()
}

/// Returns the highest point number from which `run` may start `vm`, if limited. A site failover never uses the points
/// that an already failed-over VM has created here.
fn max_start_point(state: &State, run: &SiteRun, vm: VmId) -> Option<u64> {
    let failover =
        state.vm(vm).failover().filter(|_| run.goal == Goal::Failover && state.vm(vm).first_own_point().is_some());
    failover.map(|failover| failover.point.sequence)
}

/// Assigns `point` to the row, or skips the VM if it had been off for a day. A recent shutdown does not count, because
/// a UPS shuts all VMs down just before their last point.
fn set_point_or_skip(context: &AgentContext, state: &State, row: &mut RunVm, point: &Point) {
    let taken_at = arrival_times::capture_time(state, row.vm, point);
    let off_since = state.vm(row.vm).plan().and_then(|plan| plan.profile.off_since);
    let is_long_off = |since: &UnixMillis| taken_at.0.saturating_sub(since.0) >= context.node.config.testing.day_ms();
    if let Some(since) = off_since.filter(is_long_off).filter(|_| point.consistency == Consistency::Off) {
        let why = Refusal::new(
            Class::Refused,
            codes::STAYS_OFF,
            format!("the VM has been shut off since {:.10}", Utc(since).to_string()),
        );
        leave_out(row, why.remedy(format!("run `landfall failover unplanned {}` to start the VM anyway", row.vm)));
        row.progress.stays_off = true;
    } else {
        set_point(state, row, point);
    }
}

fn set_point(state: &State, row: &mut RunVm, point: &Point) {
    row.progress.point = Some(arrival_times::point_name(point));
    row.progress.taken_at = Some(arrival_times::capture_time(state, row.vm, point));
}

/// Checks that a VM that is already at this site can be rolled back to `point`. An error must fail the VM's row:
/// skipping the VM would report success while it keeps running on bad data.
async fn check_rollback(
    context: &AgentContext,
    state: &State,
    run: &SiteRun,
    vm: VmId,
    point: Option<Point>,
) -> Result<Point, Refusal> {
    let point = point.ok_or_else(|| no_point_error(run.options.before))?;
    if !needs_rollback(state, vm, point.sequence) {
        return Ok(point);
    }
    if !may_rewind(state, run, vm) {
        return Err(newer_data_error(state, vm, point.sequence));
    }
    let request = FailoverRequest { point: Some(point.sequence), force: true, ..FailoverAction::Unplanned.into() };
    failover::blockers(context, vm, &request).await.into_iter().next().map_or(Ok(point), Err)
}

/// Returns true if `vm` is already at this site with data newer than the point `sequence`.
fn needs_rollback(state: &State, vm: VmId, sequence: u64) -> bool {
    state.vm(vm).has_vm_itself() && state.vm(vm).failover().is_none_or(|failover| sequence < failover.point.sequence)
}

/// Returns warnings about low disk space. Low space is not a blocker: a VM with little space is better than no VM.
pub(in crate::site) async fn low_space_warnings(context: &AgentContext) -> Vec<String> {
    free_space::findings(context)
        .await
        .into_iter()
        .map(|finding| format!("{}: {}", finding.message, finding.remedy))
        .collect()
}

/// Assigns a host to each VM that has a replica. Unless `overcommit` is set, fails the VMs that lack memory.
pub(in crate::site) fn assign_hosts<'a>(
    context: &AgentContext,
    state: &'a State,
    plan: &mut RunPlan,
    overcommit: bool,
    replica: impl Fn(VmId) -> Option<&'a Replica>,
) {
    let offers = member_view::capacity_offers(&context.node);
    let replicas: Vec<&Replica> = plan.run.taking_part().filter_map(|row| replica(row.vm)).collect();
    let hosts: BTreeMap<_, _> = replicas.iter().map(|replica| (replica.vm.id, replica.host)).collect();
    let assignment = capacity::assign_vms(state, replicas, &offers);
    for row in &mut plan.run.vms {
        row.progress.node =
            assignment.nodes.get(&row.vm).or(hosts.get(&row.vm)).map(|member| member_name(state, *member));
        if assignment.unassigned.contains(&row.vm) && !overcommit {
            let no_memory = Refusal::new(
                Class::Refused,
                codes::NO_MEMORY,
                "no host with a replica of the VM has enough free memory",
            );
            let remedy =
                "stop other VMs at this site, skip some with --except, or add --overcommit to start the VM anyway";
            (row.progress.step, row.progress.fault) = (RunStep::Failed, Some(no_memory.remedy(remedy)));
        }
    }
    let overloaded = assignment.overcommitted_nodes(&offers).map(|(member, count)| {
        format!("{} would be overloaded with {count} vCPUs, so its VMs may be slow.", member_name(state, member))
    });
    plan.warnings.extend(overloaded);
}
