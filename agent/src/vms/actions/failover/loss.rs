//! Estimates the data loss that a failover's plan reports.

use landfall_proto::id::UnixMillis;
use landfall_proto::message::control::Point;
use landfall_proto::message::rewind::{ROWS_MAX, RewindAnswer, RewindRequest, Window};
use landfall_proto::model::{PointName, Replica};
use landfall_proto::planted::{self, Bug};

use super::PreparedAction;
use crate::decide::failover::{bytes_after, estimate_loss};
use crate::vms::actions::rewind_points;
use crate::vms::context::AgentContext;

/// Records `point` as the failover's start point, along with the data loss that it implies.
pub(super) async fn select_point(
    context: &AgentContext,
    replica: &Replica,
    points: &[Point],
    point: &Point,
    prepared: &mut PreparedAction,
) {
    prepared.choice.loss = estimate_loss(points, point, context.node.outside.clock.wall().0);
    let has_newer = points.iter().any(|other| other.sequence > point.sequence);
    if has_newer && let Some(bytes) = Box::pin(journal_bytes_after(context, replica, point)).await {
        prepared.choice.loss.bytes = bytes;
    }
    if planted::is(Bug::LossNotAnnounced) {
        prepared.choice.loss = Default::default();
    }
    prepared.plan.point = Some(point.sequence);
    prepared.plan.taken_at = Some(point.taken_at.into());
    prepared.plan.loss_seconds = prepared.choice.loss.known_millis().map(|millis| millis.div_ceil(1000));
    prepared.plan.warnings.extend(context.node.retention_clock.plan_warning());
    prepared.plan.loss_bytes = Some(prepared.choice.loss.bytes);
    prepared.choice.point = Some(PointName { sequence: point.sequence, root: point.root });
    prepared.chosen_point = Some(point.clone());
}

/// Returns the number of bytes changed after `point`, if the rewind journal covers that whole period.
async fn journal_bytes_after(context: &AgentContext, replica: &Replica, point: &Point) -> Option<u64> {
    context.node.state().vm(replica.vm.id).may_have_journal().then_some(())?;
    let window = Window { from: point.taken_at, to: UnixMillis(u64::MAX), rows: ROWS_MAX };
    match rewind_points::send_to_member(context, replica.host, replica.vm.id, RewindRequest::List(window)).await {
        Ok(RewindAnswer::Listing(listing)) => bytes_after(&listing.journal, point),
        _ => None,
    }
}
