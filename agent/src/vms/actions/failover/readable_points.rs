//! Fetches the recovery points for a failover, and tells an unreadable replica from one that has no points.

use landfall_proto::message::control::{Point, ReplicaFigures};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::vms::census::{copy_reports, member_name};
use crate::vms::context::AgentContext;
use crate::vms::peer::release;

/// Returns the report of the host of `replica`. Fails if that host does not answer, or cannot read the replica.
pub(crate) async fn readable_report(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
) -> Result<ReplicaFigures, Refusal> {
    let report = release::replica_report(context, state, replica).await?;
    // During the initial replication, there are no points to read.
    if replica.acknowledged {
        ensure_readable(context, state, replica, &report).await?;
    }
    Ok(report)
}

/// Fails if `report` shows that the host of `replica` cannot open it. Such a host reports an error and no points.
pub(crate) async fn ensure_readable(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
    report: &ReplicaFigures,
) -> Result<(), Refusal> {
    if report.points.is_empty() && report.fault.is_some() {
        return Err(unreadable_error(state, replica, points_of_copy(context, replica).await.is_some()));
    }
    Ok(())
}

/// Returns the recovery points of a second copy of `replica`, or `None` if no copy reports any.
pub(crate) async fn points_of_copy(context: &AgentContext, replica: &Replica) -> Option<Vec<Point>> {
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
