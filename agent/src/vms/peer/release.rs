//! Handles the handoff in a planned failover, where this site takes or declines the right to run a VM that its primary
//! site has released. Also answers whether a VM is running at this site.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Step;
use landfall_proto::id::{Fqdn, MemberId, Position, VmId};
use landfall_proto::message::control::{ControlAnswer, HandOffRequest, InstanceFigures, ReplicaFigures};
use landfall_proto::model::{Command, FailoverId, FailoverStep, HandOff, Outcome, PointName, Primary, Replica};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::service::MISSING_AT_REPLICA;

use crate::codes;
use crate::decide::failover::not_running_error;
use crate::decide::replica_host::points::newest_reachable;
use crate::node::{members::member_view, network::rpc, vm_service::vm_locations};
use crate::replica_host::receive::rejections;
use crate::vms::census::{fetch_replica_report, member_name};
use crate::vms::context::AgentContext;

/// How long another member may take to respond. Shorter than the requesting site's own timeout.
const ASK_DEADLINE: Duration = Duration::from_millis(1_500);

/// The maximum age of a cached host survey. A site plan asks about all VMs at once, so the requests share a survey.
const SURVEY_MAX_AGE: Duration = Duration::from_millis(500);

/// A paired site's request about a VM that it has released in a planned failover.
#[derive(Clone, Copy, Debug)]
pub struct RightRequest {
    /// The released VM.
    pub vm: VmId,
    /// The ID of the planned failover.
    pub id: FailoverId,
    /// The failover's position in the primary site's log, which orders it among the VM's other failovers.
    pub order: Position,
    /// The recovery point that holds the VM's final state at the primary site.
    pub point: PointName,
    /// Whether to take the right to run, decline it, or only report the outcome.
    pub action: HandOffRequest,
}

/// Handles a handoff request from the site `from`, which the caller has authenticated by its certificate.
pub async fn handle_hand_off(context: &AgentContext, from: &Fqdn, request: RightRequest) -> ControlAnswer {
    match try_hand_off(context, from, request).await {
        Ok(answer) => answer,
        Err(refusal) => ControlAnswer::Refused(refusal),
    }
}

async fn try_hand_off(context: &AgentContext, from: &Fqdn, request: RightRequest) -> Result<ControlAnswer, Refusal> {
    let RightRequest { vm, id, order, point, action } = request;
    let node = &context.node;
    let state = node.state();
    let replica = state.vm(vm).replica().filter(|replica| replica.primary == *from).ok_or_else(|| {
        Refusal::new(Class::NotFound, codes::NO_REPLICA, format!("this site has no replica of {vm} for {from}"))
            .remedy("run `landfall vm list` at both sites to check that the VM is replicated")
            .field("vm")
    })?;
    // After `cluster recover`, do not even report the handoff's outcome, because this site may have lost that decision.
    state.vm(vm).refuse_unknown()?;
    let is_taking = action == HandOffRequest::Take;
    let status = state.vm(vm).hand_off(from, id, order);
    // If the VM cannot start here, decline, so that its primary site starts it again.
    let obstacle = match is_taking && status == HandOff::Open {
        true => start_obstacle(context, &state, replica).await,
        false => None,
    };
    let step = match action {
        HandOffRequest::Look => return Ok(ControlAnswer::HandOff(status)),
        // A decision is final, so do not compare content again: a VM that was taken over soon has newer points.
        HandOffRequest::Take if status != HandOff::Open => return Ok(ControlAnswer::HandOff(status)),
        HandOffRequest::Take if obstacle.is_none() => {
            let point = match_released_point(&replica_report(context, &state, replica).await?, point)?;
            FailoverStep::Take { epoch: replica.epoch, id, order, from: from.clone(), point }
        }
        HandOffRequest::Take | HandOffRequest::Decline => FailoverStep::Decline { id, order, from: from.clone() },
    };
    match node.proposer.commit(Command::Failover { vm, step: Box::new(step) }).await?.0 {
        Outcome::HandOff(answer) => {
            let what = if is_taking { "take" } else { "decline" };
            let why = obstacle.map_or_else(String::new, |obstacle| format!(" ({obstacle})"));
            let message = format!(
                "{from} asked this site to {what} the right to run {} in a planned failover; result: {answer:?}{why}",
                replica.vm.name
            );
            node.events.record(Happening::info("failover_hand_off", message).vm(vm).node(&node.name));
            Ok(ControlAnswer::HandOff(answer))
        }
        _ => Err(Refusal::new(
            Class::Failed,
            codes::PROTOCOL,
            "the site's leader sent an unexpected response during the planned failover",
        )
        .remedy(Refusal::UPGRADE)),
    }
}

/// Returns the replica's newest point, or fails if its content differs from the released `point`.
///
/// Its number may be higher, because the sender may have run one more cycle on the stopped VM.
fn match_released_point(figures: &ReplicaFigures, point: PointName) -> Result<PointName, Refusal> {
    let newest = newest_reachable(&figures.points);
    if let Some(newest) = newest
        && newest.sequence >= point.sequence
        && newest.root == point.root
    {
        return Ok(PointName { sequence: newest.sequence, root: newest.root });
    }
    let number = newest.map_or_else(|| "none".to_owned(), |newest| newest.sequence.to_string());
    let message = format!(
        "the replica's newest recovery point ({number}) does not match point {}, the VM's final state at the \
         primary site",
        point.sequence
    );
    Err(Refusal::new(Class::Refused, codes::OTHER_CONTENT, message)
        .field("point")
        .remedy("run `landfall vm show VM` at both sites to check the VM's replication"))
}

/// Returns the replica host's report on `replica`, including its recovery points.
pub async fn replica_report(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
) -> Result<ReplicaFigures, Refusal> {
    replica_report_from(context, state, replica.host, replica.vm.id).await
}

/// Returns the report of `member` on its recovery points of `vm`. Fails if the member does not respond.
pub async fn replica_report_from(
    context: &AgentContext,
    state: &State,
    member: MemberId,
    vm: VmId,
) -> Result<ReplicaFigures, Refusal> {
    fetch_replica_report(context, member, vm).await.ok_or_else(|| {
        let message = format!("the replica host {} does not answer", member_name(state, member));
        Refusal::new(Class::Unreachable, codes::HOLDER_UNREACHABLE, message)
            .remedy("start that host, which stores the recovery points, and check it with `landfall node list`")
    })
}

/// Returns the failover progress of `vm` on `member`, including any start error. Fails if the member does not respond.
pub async fn failover_progress(
    context: &AgentContext,
    state: &State,
    member: MemberId,
    vm: VmId,
) -> Result<Option<InstanceFigures>, Refusal> {
    if member == context.node.me {
        return Ok(context.failover.admissions.fresh_run_status(vm).await);
    }
    let name = || state.cluster.members.get(&member).map_or_else(String::new, |member| member.node.to_string());
    let unreachable_error = || {
        Refusal::new(Class::Unreachable, codes::NODE_SILENT, format!("{} does not answer", name()))
            .remedy("start that host, or check its network connection")
    };
    rpc::run(vm).try_ask_member(&context.node, member, ASK_DEADLINE).await.ok_or_else(unreachable_error)
}

/// Returns the error that would prevent the VM from starting on its replica host. If a test VM has started, only a
/// resource that is missing on that host counts.
pub async fn start_obstacle(context: &AgentContext, state: &State, replica: &Replica) -> Option<Refusal> {
    let vm = replica.vm.id;
    let InstanceFigures { step, fault: error, .. } =
        failover_progress(context, state, replica.host, vm).await.ok()??;
    let has_started = state.vm(vm).test().is_some() && Step::of(&step).is_some_and(|step| !step.is_starting());
    error.filter(|error| !has_started || error.code == MISSING_AT_REPLICA)
}

/// Answers whether the VM is running from `replica`, or returns the error that prevents or would prevent that.
async fn answer_replica_running(context: &AgentContext, state: &State, replica: &Replica) -> ControlAnswer {
    let vm = replica.vm.id;
    let Some(failover) = state.vm(vm).failover() else {
        let blocker = start_obstacle(context, state, replica).await.or_else(|| rejections::paused_error(replica));
        return blocker.map_or(ControlAnswer::Runs(Some(false)), ControlAnswer::Refused);
    };
    let Ok(Some(progress)) = failover_progress(context, state, failover.host, vm).await else {
        return ControlAnswer::Runs(None);
    };
    match not_running_error(replica, failover, &progress) {
        Some(refusal) => ControlAnswer::Refused(refusal),
        None => ControlAnswer::Runs(Some(Step::of(&progress.step) == Some(Step::Running))),
    }
}

/// Answers whether a VM that is replicated between `from` and this site is running here. `Runs(None)` means that its
/// host is down or no longer has it. A live host that cannot tell is an error, which stops a failover (R23).
pub async fn answer_is_running(context: &AgentContext, from: &Fqdn, vm: VmId) -> ControlAnswer {
    let node = &context.node;
    let state = node.state();
    let involves_caller = |replica: &&Replica| replica.primary == *from || state.vm(vm).destination() == Some(from);
    if let Some(replica) = state.vm(vm).replica().filter(involves_caller) {
        return answer_replica_running(context, &state, replica).await;
    }
    let may_ask = |primary: &&Primary| primary.to == *from || state.vm(vm).has_idle_replica(from);
    let Some(primary) = state.vm(vm).primary().filter(may_ask) else {
        return ControlAnswer::Refused(Refusal::not_found("vm", &vm.to_string()));
    };
    if planted::is(Bug::OffAssumed) {
        return ControlAnswer::Runs(Some(false));
    }
    let (hosts, silent) = Box::pin(vm_locations::observe(node, vm, SURVEY_MAX_AGE)).await;
    let (runs, is_released, live) =
        (hosts.is_running(primary.sender), state.vm(vm).is_released(), member_view::liveness(node));
    match silent.into_iter().find(|host| live.get(host) == Some(&true) || node.outdated_members.is_up(*host)) {
        Some(host) if runs != Some(true) && !is_released => {
            let message = format!("{} is up, but cannot tell whether it runs the VM", member_name(&state, host));
            let remedy = "run `landfall node list` at the VM's primary site to check that host's VM service";
            ControlAnswer::Refused(
                Refusal::new(Class::Refused, codes::PRIMARY_UNKNOWN, message).field("vm").remedy(remedy),
            )
        }
        _ => ControlAnswer::Runs(runs.or(is_released.then_some(false))),
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Epoch, Root, UnixMillis};
    use landfall_proto::message::control::PointState;
    use landfall_proto::message::control::{Consistency, Point};

    use super::*;

    fn listed(sequence: u64, content: u8, state: PointState) -> Point {
        Point {
            sequence,
            taken_at: UnixMillis(1),
            consistency: Consistency::Off,
            bytes: 0,
            root: Root([content; 32]),
            copies: Vec::new(),
            state,
            stays: true,
            verified_at: None,
            is_uncompared: Default::default(),
        }
    }

    #[test]
    fn last_recovery_point_sent_by_primary_resolves_to_newest_one_with_the_same_content() {
        let released = PointName { sequence: 5, root: Root([5; 32]) };
        let taken = |points: Vec<Point>| {
            let (epoch, received) = (Epoch::from_number(1), Default::default());
            let figures = ReplicaFigures { epoch, points, received, fault: None, damage: None, branches: vec![] };
            match_released_point(&figures, released)
                .map(|point| point.sequence)
                .map_err(|refusal| refusal.code.to_string())
        };
        assert_eq!(taken(vec![listed(5, 5, PointState::Listed)]), Ok(5));
        assert_eq!(taken(vec![listed(5, 5, PointState::Listed), listed(6, 5, PointState::Listed)]), Ok(6));
        assert_eq!(taken(vec![listed(5, 5, PointState::Listed), listed(6, 6, PointState::Unreachable)]), Ok(5));
        for points in [vec![], vec![listed(4, 5, PointState::Listed)], vec![listed(6, 6, PointState::Listed)]] {
            assert_eq!(taken(points), Err("other_content".to_owned()));
        }
    }
}
