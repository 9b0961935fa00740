//! Verifies recovery points by reading them back, for `point verify` and before a failover.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::message::control::{Point, PointState, ProofFigures};
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use tokio::time::{Instant, sleep};

use super::points::with_point;
use crate::codes;
use crate::decide::plan::start::START_FIRST_SECONDS;
use crate::decide::replica_host::comparisons::missing_writes_error;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::status::verification::{is_finished, request_progress};
use landfall_api::shapes::point::{CopyProof, PointProof, PointVerify};
use landfall_api::shapes::values::{WaitSeconds, timed_out};
use landfall_api::shapes::vm::VmSelector;

/// How often verification progress is polled.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Verifies a point on every node that has it. Without a wait, only starts verification or reports its progress.
pub async fn verify(context: &AgentContext, vm: &VmSelector, request: PointVerify) -> Result<PointProof, Refusal> {
    let wait = request.wait_seconds;
    with_point(context, vm, request.point, |id, member, point| verify_copies(context, id, member, point, wait)).await
}

async fn verify_copies(
    context: &AgentContext,
    id: VmId,
    member: MemberId,
    point: Point,
    wait: Option<WaitSeconds>,
) -> Result<PointProof, Refusal> {
    if point.state == PointState::Unreachable {
        return Err(Refusal::new(
            Class::Unreachable,
            codes::POINT_UNREACHABLE,
            "the recovery point is on a host that does not answer",
        )
        .field("point")
        .remedy("run `landfall point list VM` to see which host stores the point, and bring that host back online"));
    }
    let state = context.node.state();
    // Its files match their hashes, so reading them back would report it as intact.
    if let Some(refusal) = missing_writes_error(&state, id, point.sequence) {
        return Err(refusal);
    }
    let members = state.vm(id).replica().map(|replica| replica.in_sync.clone()).unwrap_or_default();
    let others: Vec<MemberId> = members.into_iter().filter(|other| *other != member).collect();
    let other_results =
        join_all(others.iter().map(|other| verify_on_member(context, id, *other, point.sequence, wait)));
    let (progress, other_results) =
        tokio::join!(verify_on_member(context, id, member, point.sequence, wait), other_results);
    let progress = progress?;
    ensure_finished(&progress, wait)?;
    ensure_undamaged(&member_name(&state, member), &progress)?;
    let mut copies = vec![copy_result(member_name(&state, member), Ok(progress.clone()))];
    for (other, result) in others.into_iter().zip(other_results) {
        let node = member_name(&state, other);
        match result {
            Ok(progress) => {
                ensure_finished(&progress, wait)?;
                ensure_undamaged(&node, &progress)?;
                copies.push(copy_result(node, Ok(progress)));
            }
            Err(refusal) => copies.push(copy_result(node, Err(refusal))),
        }
    }
    Ok(PointProof {
        uuid: id,
        point: progress.point,
        root: progress.root.into(),
        bytes: progress.bytes,
        read_bytes: progress.read_bytes,
        verified_at: progress.verified_at.map(Into::into),
        repaired: progress.repaired,
        copies,
    })
}

/// Fails with a timeout if the caller asked to `wait` and verification has not finished.
fn ensure_finished(progress: &ProofFigures, wait: Option<WaitSeconds>) -> Result<(), Refusal> {
    let Some(wait) = wait.filter(|_| !is_finished(progress)) else { return Ok(()) };
    let missing = format!("{} of {} bytes have been read", progress.read_bytes, progress.bytes);
    Err(timed_out("the recovery point is being read back for verification", &missing, wait))
}

fn ensure_undamaged(node: &NodeName, progress: &ProofFigures) -> Result<(), Refusal> {
    let Some(damage) = &progress.damage else { return Ok(()) };
    let message = format!("recovery point {} is damaged on {node}: {damage}", progress.point);
    let remedy = "Landfall keeps trying to repair the damage from another copy; if a repair has failed, fix its cause. \
         Landfall also resyncs the newest point from the primary. To resync now, run `landfall vm resync VM` at the primary site";
    Err(Refusal::new(Class::Failed, codes::DAMAGED, message).field("point").remedy(remedy))
}

fn copy_result(node: NodeName, result: Result<ProofFigures, Refusal>) -> CopyProof {
    let (result, fault) = match result {
        Ok(progress) => (Some(progress), None),
        Err(refusal) => (None, Some(refusal.message)),
    };
    let (read_bytes, verified_at) =
        result.as_ref().map_or((0, None), |progress| (progress.read_bytes, progress.verified_at));
    let repaired = result.and_then(|progress| progress.repaired);
    CopyProof { node, read_bytes, verified_at: verified_at.map(Into::into), repaired, fault }
}

/// Starts verifying `point` on `member`, and polls until it finishes or `wait` elapses. Returns the last progress.
pub(crate) async fn verify_on_member(
    context: &AgentContext,
    vm: VmId,
    member: MemberId,
    point: u64,
    wait: Option<WaitSeconds>,
) -> Result<ProofFigures, Refusal> {
    let deadline = wait.map(|wait| Instant::now() + wait.duration());
    let mut begin = true;
    loop {
        let progress = match request_progress(context, vm, member, point, begin).await {
            // A node remembers only one verification per VM, and the weekly check may have replaced this one. Start
            // again.
            Err(refusal) if !begin && refusal.class == Class::NotFound => {
                request_progress(context, vm, member, point, true).await?
            }
            progress => progress?,
        };
        if is_finished(&progress) || deadline.is_none_or(|deadline| Instant::now() >= deadline) {
            return Ok(progress);
        }
        begin = false;
        sleep(CHECK_INTERVAL).await;
    }
}

/// How long a failover waits for verification by default.
const FAILOVER_WAIT_SECONDS: u64 = 45;

/// Verifies `point` before a failover starts from it, and fails if it is damaged.
///
/// With `may_start_early`, returns after a few seconds and lets verification finish in the background, unless the
/// point's files were modified.
pub(crate) async fn verify_before_failover(
    context: &AgentContext,
    vm: VmId,
    member: MemberId,
    point: &Point,
    wait: Option<WaitSeconds>,
    may_start_early: bool,
) -> Result<(), Refusal> {
    if may_start_early {
        let progress =
            verify_on_member(context, vm, member, point.sequence, Some(START_FIRST_SECONDS.try_into()?)).await?;
        if is_finished(&progress) || !progress.touched.0 {
            return progress.damage.map_or(Ok(()), |damage| Err(damaged_point_error(point, &damage)));
        }
    }
    let wait = wait.map_or_else(|| WaitSeconds::try_from(FAILOVER_WAIT_SECONDS), Ok)?;
    let progress = verify_on_member(context, vm, member, point.sequence, Some(wait)).await?;
    ensure_finished(&progress, Some(wait)).map_err(|refusal| {
        refusal.remedy(
            "verification continues in the background; repeat the command later, or add --skip-verify to start \
             the VM now",
        )
    })?;
    progress.damage.map_or(Ok(()), |damage| Err(damaged_point_error(point, &damage)))
}

/// Returns the error for a failover to a damaged point.
pub(crate) fn damaged_point_error(point: &Point, damage: &str) -> Refusal {
    let message = format!("recovery point {} is damaged: {damage}", point.sequence);
    Refusal::new(Class::Refused, codes::DAMAGED, message).field("point").remedy(format!(
        "choose another point from `landfall point list VM`, or run {} to start the VM despite the damage",
        Action::Unplanned.of("VM").force()
    ))
}
