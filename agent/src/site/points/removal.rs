//! Implements `point remove`, which deletes recovery points to free disk space. Other sites cannot trigger it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::point::{PointRemove, PointsRemoved};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::point::{Point, PointState};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{PointName, SiteChange};
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;

use crate::codes;
use crate::decide::replica_host::dating::{name_of, was_here_by};
use crate::decide::vms::verb::no_replica;
use crate::node::answers::mismatched;
use crate::node::levels::known_everywhere;
use crate::site::{ask_node, commit};
use crate::vms::actions::points::resolve_any;
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::status::census::{copies, name};
use crate::vms::status::history;

/// How long a host may take to merge the overlays of the removed points: one terabyte at 100 MB/s.
const DEADLINE: Duration = Duration::from_secs(3 * 3600);

/// Returns each reachable host's recovery points of `vm`, oldest first. The replica host is listed first, so that the
/// copies remain identical if it refuses the removal.
async fn listings(context: &AgentContext, state: &State, vm: VmId) -> Result<Vec<(MemberId, Vec<Point>)>, Refusal> {
    let mut all = Vec::new();
    if let Some(replica) = state.replicas.get(&vm) {
        all.push((replica.holder, release::holder_of(context, state, replica).await?.points));
        all.extend(copies(context, replica).await.into_iter().map(|(member, copy)| (member, copy.points)));
    } else {
        all.extend(history::former(context, vm).await.into_iter().map(|(former, points)| (former.holder, points)));
    }
    all.iter_mut().for_each(|(_, points)| points.retain(|point| point.state != PointState::Unreachable));
    if all.is_empty() { Err(no_replica(vm)) } else { Ok(all) }
}

/// Returns the `points` that `request` selects. Selection by age spares the newest point and any that a VM runs from.
fn meant(state: &State, vm: VmId, points: &[Point], request: &PointRemove, now: UnixMillis) -> Vec<PointName> {
    let record = state.vm(vm);
    let (start, test) = (record.promotion.map(|one| one.point), record.test.map(|one| one.point));
    let needed = [points.last().map(name_of), start, state.runs_from(vm), test];
    let limit = request.older_than_seconds.map(|age| UnixMillis(now.0.saturating_sub(age.saturating_mul(1000))));
    let is_old = |point: &Point| {
        limit.is_some_and(|limit| was_here_by(state, vm, point, limit)) && !needed.contains(&Some(name_of(point)))
    };
    points.iter().filter(|point| request.points.contains(&point.sequence) || is_old(point)).map(name_of).collect()
}

/// Removes the requested recovery points from every reachable host that has them.
pub async fn remove(
    context: &AgentContext,
    selector: &VmSelector,
    request: PointRemove,
) -> Result<PointsRemoved, Refusal> {
    known_everywhere(&context.node, "`point remove`", feature::HISTORY)?;
    if request.points.is_empty() == request.older_than_seconds.is_none() {
        return Err(Refusal::invalid("points", "", "specify either points or older_than_seconds"));
    }
    let vm = resolve_any(context, selector).await?;
    let (state, now) = (context.node.state(), context.node.outside.clock.wall());
    let listed = listings(context, &state, vm).await?;
    let due: Vec<_> =
        listed.iter().map(|(member, points)| (*member, meant(&state, vm, points, &request, now))).collect();
    let points: BTreeSet<u64> = due.iter().flat_map(|(_, points)| points).map(|point| point.sequence).collect();
    if let Some(unknown) = request.points.iter().find(|number| !points.contains(number)) {
        let remedy = format!("run `landfall point list {vm}` to see the VM's recovery points");
        return Err(Refusal::not_found("point", &unknown.to_string()).remedy(remedy));
    }
    let in_sync = state.replicas.get(&vm).into_iter().flat_map(|replica| &replica.in_sync);
    let silent = in_sync.filter(|member| listed.iter().all(|(answers, _)| answers != *member));
    let is_kept = |number: &u64| {
        state.site.kept(vm, *number).is_some() || state.site.labels_of(vm, now).any(|one| one.point.sequence == *number)
    };
    let mut removed = PointsRemoved {
        uuid: vm,
        kept: points.iter().copied().filter(is_kept).collect(),
        points: points.into_iter().collect(),
        freed_bytes: BTreeMap::new(),
        silent: silent.map(|member| name(&state, *member)).collect(),
    };
    for (member, points) in due.into_iter().filter(|(_, points)| !points.is_empty() && !request.dry_run) {
        let node = name(&state, member);
        let answer = ask_node(context, member, MemberRequest::RemovePoints(Form, vm, points), DEADLINE).await;
        match answer.map_err(|refusal| Refusal { message: format!("on {node}: {}", refusal.message), ..refusal })? {
            MemberAnswer::Freed(_, bytes) => drop(removed.freed_bytes.insert(node, bytes)),
            _ => return Err(mismatched(node.as_str())),
        }
    }
    Ok(removed)
}

/// Removes recovery points from this host, and returns the number of bytes freed.
pub(in crate::site) async fn here(context: &AgentContext, vm: VmId, points: Vec<PointName>) -> Result<u64, Refusal> {
    let node = &context.node;
    let (freed, newest) = context.replicas.remove_points(vm, points.clone()).await?;
    let numbers: Vec<u64> = points.iter().map(|point| point.sequence).collect();
    let message = format!("an operator removed the recovery points {numbers:?} of {vm}");
    node.events.record(Happening::info("points_removed", message).vm(vm).node(&node.name));
    let state = node.state();
    if state.site.labels_of(vm, node.outside.clock.wall()).any(|label| points.contains(&label.point)) {
        commit(node, SiteChange::Unlabel(Form, vm, points.clone())).await?;
    }
    let drop: Vec<u64> =
        points.iter().filter(|point| state.site.kept_as(vm, **point).is_some()).map(|point| point.sequence).collect();
    let held = state.replicas.get(&vm).filter(|replica| replica.holder == node.me && !drop.is_empty());
    if let Some((replica, newest)) = held.zip(newest) {
        let change = SiteChange::Arrived { vm, epoch: replica.epoch, point: name_of(&newest), keep: false, drop };
        commit(node, change).await.map_err(|why| {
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
