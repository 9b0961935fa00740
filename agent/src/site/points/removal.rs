//! Implements `point remove`, which deletes recovery points to free disk space. Other sites cannot trigger it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::point::{PointRemove, PointsRemoved};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::extension::ExtensionStep;
use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::message::point::{Point, PointState};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{PointName, SiteChange};
use landfall_proto::unusual_change::ChangeStep;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::decide::replica_host::arrival_times::{had_arrived_by, point_name};
use crate::decide::replica_host::holds::points_in_use;
use crate::decide::vms::verb::no_replica_error;
use crate::node::network::answers::unexpected_response_error;
use crate::site::ask_node;
use crate::vms::actions::points::resolve_including_former;
use crate::vms::census::{copy_reports, member_name};
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::status::history;

/// How long a host may take to merge the overlays of the removed points: one terabyte at 100 MB/s.
const MERGE_TIMEOUT: Duration = Duration::from_secs(3 * 3600);

/// Returns each reachable host's recovery points of `vm`, oldest first. The replica host is listed first, so that the
/// copies remain identical if it refuses the removal.
async fn points_by_host(
    context: &AgentContext,
    state: &State,
    vm: VmId,
) -> Result<Vec<(MemberId, Vec<Point>)>, Refusal> {
    let mut host_points = Vec::new();
    if let Some(replica) = state.vm(vm).replica() {
        host_points.push((replica.host, release::replica_report(context, state, replica).await?.points));
        host_points
            .extend(copy_reports(context, replica).await.into_iter().map(|(member, copy)| (member, copy.points)));
    } else {
        host_points.extend(
            history::former_replicas(context, vm).await.into_iter().map(|(former, points)| (former.host, points)),
        );
    }
    host_points.iter_mut().for_each(|(_, points)| points.retain(|point| point.state != PointState::Unreachable));
    if host_points.is_empty() { Err(no_replica_error(vm)) } else { Ok(host_points) }
}

/// Returns true if the point `number` of `vm` is held because other data has replaced it.
fn is_replaced(state: &State, vm: VmId, number: u64, now: UnixMillis) -> bool {
    state.vm(vm).confirmed_point() == Some(number)
        || state.vm(vm).replaced_holds(now).iter().any(|(held, _)| *held == number)
}

/// Returns the `points` that `request` selects. Selection by age spares the newest point, held points and those
/// in use.
fn select_points(state: &State, vm: VmId, points: &[Point], request: &PointRemove, now: UnixMillis) -> Vec<PointName> {
    let mut needed = points_in_use(state, vm, now);
    needed.extend(state.vm(vm).change_holds(now).iter().map(|hold| hold.point));
    needed.extend(points.iter().filter(|point| is_replaced(state, vm, point.sequence, now)).map(point_name));
    needed.extend(points.last().map(point_name));
    let cutoff = request.older_than_seconds.map(|age| UnixMillis(now.0.saturating_sub(age.saturating_mul(1000))));
    let is_old = |point: &Point| {
        cutoff.is_some_and(|cutoff| had_arrived_by(state, vm, point, cutoff)) && !needed.contains(&point_name(point))
    };
    points.iter().filter(|point| request.points.contains(&point.sequence) || is_old(point)).map(point_name).collect()
}

/// Removes the requested recovery points from every reachable host that has them.
pub async fn remove(
    context: &AgentContext,
    selector: &VmSelector,
    request: PointRemove,
) -> Result<PointsRemoved, Refusal> {
    if request.points.is_empty() == request.older_than_seconds.is_none() {
        return Err(Refusal::invalid("points", "", "specify either points or older_than_seconds"));
    }
    let vm = resolve_including_former(context, selector).await?;
    // Arrival times come from the wall clock, so a point is old only if both clocks say so.
    let (state, now) =
        (context.node.state(), context.node.retention_clock.now().min(context.node.outside.clock.wall()));
    let host_points = points_by_host(context, &state, vm).await?;
    let selected: Vec<_> = host_points
        .iter()
        .map(|(member, points)| (*member, select_points(&state, vm, points, &request, now)))
        .collect();
    let points: BTreeSet<u64> = selected.iter().flat_map(|(_, points)| points).map(|point| point.sequence).collect();
    if let Some(unknown) = request.points.iter().find(|number| !points.contains(number)) {
        let remedy = format!("run `landfall point list {vm}` to see the VM's recovery points");
        return Err(Refusal::not_found("point", &unknown.to_string()).remedy(remedy));
    }
    let in_sync = state.vm(vm).replica().into_iter().flat_map(|replica| &replica.in_sync);
    let unreachable_hosts = in_sync.filter(|member| host_points.iter().all(|(host, _)| host != *member));
    let is_kept = |number: &u64| {
        state.vm(vm).kept_point(*number).is_some()
            || state.vm(vm).change_holds(now).iter().any(|hold| hold.point.sequence == *number)
            || state.vm(vm).labels(now).any(|label| label.point.sequence == *number)
            || is_replaced(&state, vm, *number, now)
    };
    let mut removed = PointsRemoved {
        uuid: vm,
        kept: points.iter().copied().filter(is_kept).collect(),
        points: points.into_iter().collect(),
        freed_bytes: BTreeMap::new(),
        silent: unreachable_hosts.map(|member| member_name(&state, *member)).collect(),
    };
    for (member, points) in selected.into_iter().filter(|(_, points)| !points.is_empty() && !request.dry_run) {
        let node = member_name(&state, member);
        let answer = ask_node(context, member, MemberRequest::RemovePoints(vm, points), MERGE_TIMEOUT).await;
        match answer.map_err(|refusal| Refusal { message: format!("on {node}: {}", refusal.message), ..refusal })? {
            MemberAnswer::Freed(bytes) => drop(removed.freed_bytes.insert(node, bytes)),
            _ => return Err(unexpected_response_error(node.as_str())),
        }
    }
    Ok(removed)
}

/// Removes recovery points from this host, and returns the number of bytes freed.
pub(in crate::site) async fn remove_local(
    context: &AgentContext,
    vm: VmId,
    points: Vec<PointName>,
) -> Result<u64, Refusal> {
    let node = &context.node;
    let (freed, newest) = context.replicas.points.remove_points(vm, points.clone()).await?;
    let numbers: Vec<u64> = points.iter().map(|point| point.sequence).collect();
    let message = format!("the recovery points {numbers:?} of {vm} were removed");
    node.events.record(Happening::info("points_removed", message).vm(vm).node(&node.name));
    let state = node.state();
    if state.vm(vm).labels(node.retention_clock.now()).any(|label| points.contains(&label.point)) {
        node.proposer.commit_change(SiteChange::Unlabel(vm, points.clone())).await?;
    }
    if state.vm(vm).change_holds(node.retention_clock.now()).iter().any(|hold| points.contains(&hold.point)) {
        node.proposer.commit_change(SiteChange::Changes(vm, ChangeStep::Release(points.clone()))).await?;
    }
    if numbers.iter().any(|number| is_replaced(&state, vm, *number, node.retention_clock.now())) {
        node.proposer.commit_change(ExtensionStep::Release(numbers).change(vm)).await?;
    }
    let dropped_numbers: Vec<u64> =
        points.iter().filter(|point| state.vm(vm).kept_as(**point).is_some()).map(|point| point.sequence).collect();
    let hosted_replica =
        state.vm(vm).replica().filter(|replica| replica.host == node.me && !dropped_numbers.is_empty());
    if let Some((replica, newest)) = hosted_replica.zip(newest) {
        let change = SiteChange::Arrived {
            vm,
            epoch: replica.epoch,
            point: point_name(&newest),
            keep: false,
            drop: dropped_numbers,
        };
        node.proposer.commit_change(change).await.map_err(|why| {
            Refusal::new(
                Class::Failed,
                codes::STILL_COUNTED,
                format!("the recovery points were removed, but the retention records still list them: {why}"),
            )
            .remedy("no action is needed; the records are cleared when the points would have expired")
        })?;
    }
    Ok(freed)
}
