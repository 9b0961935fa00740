//! Fetches the recovery points from which a failover may start, and pins the newest.

use std::time::Duration;

use landfall_api::shapes::failover::FailoverAction;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::Point;
use landfall_proto::message::rewind::{RewindAnswer, RewindRequest};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;
use tokio::time::timeout;

use crate::codes;
use crate::decide::plan::points::{Cutoff, Points};
use crate::decide::replica_host::reported_restores::preferred_point;
use crate::node::network::rpc;
use crate::vms::actions::rewind_points;
use crate::vms::census::{copy_reports, member_name};
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::status::history::former_replicas;

/// How long a replica host may take to tell which point it had seen at a time.
const SEEN_DEADLINE: Duration = Duration::from_secs(3);
/// How long a replica host may take to choose a point. It first finishes the change set that it is applying.
const CHOOSE_DEADLINE: Duration = Duration::from_secs(5);

/// Pins the newest point if the primary may still be sending, and returns its number. `None` if that is unnecessary,
/// or the replica host is unreachable, busy or too old; the newest listed point is then used.
pub(crate) async fn pin_newest_point(
    context: &AgentContext,
    vm: VmId,
    action: FailoverAction,
    force: bool,
) -> Option<u64> {
    let primary_may_send = action == FailoverAction::Test || (action == FailoverAction::Unplanned && force);
    let state = context.node.state();
    let is_receiving = !state.vm(vm).is_pinned() || (action == FailoverAction::Test && state.vm(vm).makes_own_points());
    let host = state.vm(vm).replica().filter(|_| primary_may_send && is_receiving)?.host;
    // The default is then the restore's target, which is pinned already.
    if is_restored(context, &state, vm).await {
        return None;
    }
    if host == context.node.me {
        return timeout(CHOOSE_DEADLINE, context.replicas.points.pin_newest(vm)).await.ok()?.ok();
    }
    match rpc::member(MemberRequest::Choose(vm)).try_ask_member(&context.node, host, CHOOSE_DEADLINE).await? {
        MemberAnswer::Chosen(sequence) => Some(sequence),
        _ => None,
    }
}

/// Returns true if `vm` starts from the target of a restore by default, instead of from its newest point.
async fn is_restored(context: &AgentContext, state: &State, vm: VmId) -> bool {
    let is_reported = state.vm(vm).reported_restore().is_some() || state.vm(vm).behind_report().is_some();
    let Some(replica) = state.vm(vm).replica().filter(|_| is_reported) else { return false };
    let report = release::replica_report(context, state, replica).await;
    report.is_ok_and(|host| preferred_point(state, vm, &host.points, None).is_some())
}

/// Returns the points of `replica` that matter for `cutoff`. With `may_wait`, the second copy lists them if the replica
/// host does not answer.
pub(crate) async fn list_points(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
    cutoff: Cutoff,
    may_wait: bool,
) -> Result<Points, Refusal> {
    let (vm, mut points) = (replica.vm.id, Points::default());
    if state.vm(vm).replica().is_none() {
        let former = former_replicas(context, vm).await.into_iter().find(|(former, _)| former.host == replica.host);
        points.listed = former.map(|(_, listed)| listed).unwrap_or_default();
    } else {
        match release::replica_report(context, state, replica).await {
            // A host that cannot open the replica reports an error and no points.
            Ok(report) if report.points.is_empty() && report.fault.is_some() => {
                return Err(unreadable_error(state, replica, points_of_copy(context, replica).await.is_some()));
            }
            Ok(report) => (points.listed, points.damage) = (report.points, report.damage),
            Err(why) if !may_wait => return Err(why),
            Err(why) => {
                (points.listed, points.is_from_copy) = (points_of_copy(context, replica).await.ok_or(why)?, true)
            }
        }
    }
    if let Some(time) = cutoff.before.filter(|_| points.restored(state, vm, cutoff).is_none()) {
        points.seen = seen_by(context, replica, time).await;
        if state.vm(vm).may_have_journal() {
            points.rewind = find_rewind_point(context, replica, time).await?;
        }
    }
    Ok(points)
}

/// Returns the newest point number that the host of `replica` had seen by `time`.
async fn seen_by(context: &AgentContext, replica: &Replica, time: UnixMillis) -> Option<u64> {
    if replica.host == context.node.me {
        return context.replicas.points.newest_arrived_by(replica.vm.id, time).ok();
    }
    let request = rpc::member(MemberRequest::SeenBy(replica.vm.id, time));
    match request.ask_member(&context.node, replica.host, SEEN_DEADLINE, codes::NODE_UNREACHABLE).await {
        Ok(MemberAnswer::Chosen(sequence)) => Some(sequence),
        _ => None,
    }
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
pub(crate) async fn source_replica(context: &AgentContext, state: &State, vm: VmId) -> Option<Replica> {
    match state.vm(vm).replica() {
        Some(replica) if state.vm(vm).has_vm_itself() => {
            Some(Replica { in_sync: [replica.host].into(), ..replica.clone() })
        }
        Some(replica) => Some(replica.clone()),
        None => former_replicas(context, vm).await.into_iter().next().map(|(former, _)| former),
    }
}

/// Returns the recovery points of a second copy of `replica`, or `None` if no copy reports any.
async fn points_of_copy(context: &AgentContext, replica: &Replica) -> Option<Vec<Point>> {
    copy_reports(context, replica).await.into_iter().map(|(_, copy)| copy.points).rfind(|points| !points.is_empty())
}

/// Returns the error for a replica that its host cannot open. If there is a readable copy, the error is retryable, so
/// that a run waits for the copy to take over. Otherwise the VM fails at once, and delays no other VM.
fn unreadable_error(state: &State, replica: &Replica, has_copy: bool) -> Refusal {
    let (class, code) =
        if has_copy { (Class::Unreachable, codes::HOLDER_UNREACHABLE) } else { (Class::Refused, codes::REPLICA_FAULT) };
    Refusal::new(class, code, format!("{} cannot read the VM's replica", member_name(state, replica.host)))
        .remedy("mount or repair that host's storage (see `landfall vm show VM`), then repeat this command")
}
