//! `point list`, `point export` and `point diff`: inspecting and extracting recovery points.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::shapes::point::{
    ByteRange, DiskDifference, ExportedFile, PointDiff, PointDifference, PointExport, PointExported, PointStatus,
};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::message::control::{self, DIFFERENCE_RANGES_MAX, Point, PointState, ReplicaFigures};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::exports::{self, NO_DEADLINE};
use crate::codes;
use crate::decide::plan::points::point_not_found_error;
use crate::decide::replica_host::arrival_times;
use crate::decide::vms::verb::no_replica_error;
use crate::node::network::rpc;
use crate::vms::census::{copy_reports, member_name, resolve};
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::status::history;

/// How long another host may take to compare or create points: a terabyte at 100 MB/s.
pub(super) const POINT_DEADLINE: Duration = Duration::from_secs(3 * 3600);

/// Returns the recovery points of a VM, oldest first.
pub async fn list(context: &AgentContext, vm: &VmSelector) -> Result<Vec<PointStatus>, Refusal> {
    let id = resolve_including_former(context, vm).await?;
    if !context.node.state().vm(id).replica().is_some() {
        return list_former_points(context, id).await;
    }
    let (id, member, report) = fetch_points(context, &id.into(), None).await?;
    match &report.fault {
        // Report the error. An empty list would wrongly suggest that there never were any points.
        Some(error) if report.points.is_empty() => {
            Err(Refusal::new(Class::Failed, codes::REPLICA_UNUSABLE, error.clone())
                .remedy("fix the problem on the replica host; run `landfall vm locate VM` to find that host"))
        }
        _ => Ok(annotate_copies(context, member, id, report.points).await),
    }
}

/// Annotates each point with the nodes that have an intact copy and the nodes that have a damaged copy.
async fn annotate_copies(context: &AgentContext, receiver: MemberId, id: VmId, points: Vec<Point>) -> Vec<PointStatus> {
    let state = context.node.state();
    let Some(replica) = state.vm(id).replica() else { return points.into_iter().map(Into::into).collect() };
    let mut reported: BTreeMap<MemberId, Vec<Point>> = BTreeMap::new();
    if replica.in_sync.contains(&receiver) {
        reported
            .extend(copy_reports(context, replica).await.into_iter().map(|(member, figures)| (member, figures.points)));
        reported.insert(receiver, points.clone());
    }
    let to_status = |mut point: Point| {
        let state_in =
            |points: &&Vec<Point>| points.iter().find(|other| is_same_point(other, &point)).map(|other| other.state);
        let states: Vec<(MemberId, PointState)> =
            reported.iter().filter_map(|(member, points)| Some((*member, state_in(&points)?))).collect();
        let nodes = |damaged: bool| {
            let matching_copies = states.iter().filter(move |(_, state)| (*state == PointState::Damaged) == damaged);
            matching_copies.map(|(member, _)| member_name(&state, *member)).collect::<Vec<NodeName>>()
        };
        if !reported.is_empty() && point.state != PointState::Unreachable {
            point.copies = nodes(false);
        }
        let kept_at = arrival_times::kept_at(&state, id, &point).map(Into::into);
        PointStatus { damaged_at: nodes(true), kept_at, ..point.into() }
    };
    points.into_iter().map(to_status).collect()
}

/// Returns true if `other` is reachable and has the same sequence number and root hash as `point`.
fn is_same_point(other: &Point, point: &Point) -> bool {
    other.state != PointState::Unreachable && (other.sequence, other.root) == (point.sequence, point.root)
}

/// Resolves `vm` to its ID. Also accepts the UUID of a VM that is no longer replicated but still has points here.
pub(crate) async fn resolve_including_former(context: &AgentContext, vm: &VmSelector) -> Result<VmId, Refusal> {
    match (resolve(&context.node, vm).await, vm.to_string().parse()) {
        (Err(_), Ok(id)) if !history::former_replicas(context, id).await.is_empty() => Ok(id),
        (resolved, _) => resolved,
    }
}

/// Returns the points that former replicas of `vm` have left on any node.
async fn list_former_points(context: &AgentContext, vm: VmId) -> Result<Vec<PointStatus>, Refusal> {
    let (state, mut merged) = (context.node.state(), Vec::<PointStatus>::new());
    for (replica, points) in history::former_replicas(context, vm).await {
        for point in points {
            let kept_at = arrival_times::kept_at(&state, vm, &point).map(Into::into);
            let is_damaged = point.state == PointState::Damaged;
            let status = PointStatus { kept_at, copies: Vec::new(), ..point.into() };
            let existing = merged.iter().position(|other| (other.point, other.root) == (status.point, status.root));
            let index = existing.unwrap_or(merged.len());
            merged.extend(existing.is_none().then_some(status));
            let nodes = if is_damaged { &mut merged[index].damaged_at } else { &mut merged[index].copies };
            nodes.push(member_name(&state, replica.host));
        }
    }
    merged.sort_by_key(|point| point.point);
    if merged.is_empty() { Err(no_replica_error(vm)) } else { Ok(merged) }
}

/// Returns the VM's ID, the node that stores its points, and that node's report. If the VM has no current replica, uses
/// a former replica that has the `requested` point.
async fn fetch_points(
    context: &AgentContext,
    vm: &VmSelector,
    requested: Option<u64>,
) -> Result<(VmId, MemberId, ReplicaFigures), Refusal> {
    let (id, state) = (resolve_including_former(context, vm).await?, context.node.state());
    Box::pin(super::rewind_points::materialize_requested(context, id, requested)).await?;
    let Some(replica) = state.vm(id).replica() else {
        let (former, points) = history::former_replica_with(context, id, requested).await?;
        let (received, branches) = (Default::default(), Vec::new());
        let report = ReplicaFigures { epoch: former.epoch, points, received, fault: None, damage: None, branches };
        return Ok((id, former.host, report));
    };
    let member = replica.receiver();
    Ok((id, member, release::replica_report_from(context, &state, member, id).await?))
}

/// Returns the requested point, or by default the newest restorable point.
fn find_point<'a>(state: &State, vm: VmId, points: &'a [Point], requested: Option<u64>) -> Result<&'a Point, Refusal> {
    let point = match requested {
        Some(sequence) => points.iter().find(|point| point.sequence == sequence),
        None => arrival_times::newest_before(state, vm, points, None, None),
    };
    point.ok_or_else(|| point_not_found_error(points, requested))
}

/// Calls `work` with the VM's ID, its replica host and the `requested` point.
///
/// The default is the newest point. If a change set replaces that point before `work` reads it, retries with its
/// successor.
pub(crate) async fn with_point<T, F: Future<Output = Result<T, Refusal>>>(
    context: &AgentContext,
    vm: &VmSelector,
    requested: Option<u64>,
    work: impl Fn(VmId, MemberId, Point) -> F,
) -> Result<T, Refusal> {
    let (mut id, mut member, mut report) = fetch_points(context, vm, requested).await?;
    loop {
        let point = find_point(&context.node.state(), id, &report.points, requested)?.clone();
        let sequence = point.sequence;
        let is_gone = |refusal: &Refusal| refusal.class == Class::NotFound && refusal.field.as_deref() == Some("point");
        let refusal = match work(id, member, point).await {
            Err(refusal) if requested.is_none() && is_gone(&refusal) => refusal,
            done => return done,
        };
        (id, member, report) = fetch_points(context, vm, requested).await?;
        if report.points.iter().any(|point| point.sequence == sequence) {
            return Err(refusal);
        }
    }
}

/// Writes the disks of a point as raw images on the node that holds it.
pub async fn export(context: &AgentContext, vm: &VmSelector, request: PointExport) -> Result<PointExported, Refusal> {
    with_point(context, vm, request.point, |id, member, point| export_on_member(context, id, member, point, &request))
        .await
}

async fn export_on_member(
    context: &AgentContext,
    id: VmId,
    member: MemberId,
    point: Point,
    request: &PointExport,
) -> Result<PointExported, Refusal> {
    let node = &context.node;
    let folder = request.dir.to_str().map(str::to_owned).ok_or_else(|| {
        Refusal::invalid("dir", &request.dir.to_string_lossy(), "use a directory whose path is valid UTF-8")
    })?;
    let sequence = point.sequence;
    let write = |context: AgentContext| async move {
        if member == context.node.me {
            return Ok(context.replicas.points.export(id, Some(sequence), folder.into()).await?.files);
        }
        rpc::export(id, sequence, folder)
            .ask_member(&context.node, member, NO_DEADLINE, codes::HOLDER_UNREACHABLE)
            .await
    };
    let files = exports::spawn_and_wait(context, id, request.wait_seconds, write).await?;
    let files = files
        .into_iter()
        .filter_map(|(target, bytes, root)| {
            let path = request.dir.join(format!("{target}.raw"));
            Some(ExportedFile { target: target.parse().ok()?, path, bytes, root: root.into() })
        })
        .collect();
    let node = Some(member_name(&node.state(), member));
    Ok(PointExported { uuid: id, point: point.sequence, root: point.root.into(), node, files })
}

/// Returns the byte ranges that differ between two points. The replica host does the comparison.
pub async fn diff(context: &AgentContext, vm: &VmSelector, request: PointDiff) -> Result<PointDifference, Refusal> {
    let node = &context.node;
    Box::pin(super::rewind_points::materialize_requested(
        context,
        resolve_including_former(context, vm).await?,
        Some(request.to),
    ))
    .await?;
    let (id, member, report) = fetch_points(context, vm, Some(request.from)).await?;
    let PointDiff { from, to, limit } = request;
    if limit > DIFFERENCE_RANGES_MAX {
        let remedy = format!("list at most {DIFFERENCE_RANGES_MAX} ranges; further ranges are only counted");
        return Err(Refusal::invalid("limit", &limit.to_string(), &remedy));
    }
    for (field, requested) in [("from", from), ("to", to)] {
        if !report.points.iter().any(|point| point.sequence == requested) {
            return Err(point_not_found_error(&report.points, Some(requested)).field(field));
        }
    }
    let disks = if member == node.me {
        context.replicas.points.diff_points(id, from, to, limit).await?
    } else {
        let question = rpc::difference(id, from, to, limit);
        question.ask_member(node, member, POINT_DEADLINE, codes::HOLDER_UNREACHABLE).await?
    };
    let to_api = |disk: control::DiskDifference| {
        let ranges = disk.ranges.into_iter().map(|(offset, bytes)| ByteRange { offset, bytes }).collect();
        let (from_bytes, to_bytes, left_out) = (disk.from_bytes, disk.to_bytes, disk.left_out);
        let (target, differing_bytes) = (disk.target.parse().ok()?, disk.differing_bytes);
        Some(DiskDifference { target, from_bytes, to_bytes, differing_bytes, ranges, left_out })
    };
    Ok(PointDifference { uuid: id, from, to, disks: disks.into_iter().filter_map(to_api).collect() })
}
