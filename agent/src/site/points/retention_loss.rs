//! Finds out what a change of `keep_days`, `rewind` or a VM's number of points would delete. Changes nothing.

use landfall_api::shapes::settings::{RetentionLoss, RetentionPreview};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::rewind::{RewindAnswer, RewindRequest, Window};
use landfall_proto::model::{HeldPoint, Replica};
use landfall_store::{State, settings};

use super::retention::policy;
use crate::decide::operations::typed_settings;
use crate::decide::replica_host::retention_loss::{count_deleted, warning};
use crate::node::network::answers::unexpected_response_error;
use crate::node::replication::rewind::ask_replica_site;
use crate::vms::actions::points::resolve_including_former;
use crate::vms::actions::rewind_points::send_to_member;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// The numbers of recovery points and of rewind points that one VM loses.
type Loss = Result<(u64, u64), Refusal>;

/// Counts the points that `request` would delete.
pub async fn preview(context: &AgentContext, request: RetentionPreview) -> Result<RetentionLoss, Refusal> {
    let (state, mut losses) = (context.node.state(), Vec::new());
    if !request.settings.is_empty() {
        let changes = settings::zone::named(typed_settings::normalize(request.settings))?;
        let changed = state.with_settings(&changes)?;
        let count = async |replica: &Replica| {
            (replica.vm.name.to_string(), loss_by_settings(context, &state, &changed, replica).await)
        };
        losses = join_bounded(state.vms.replicas.values().map(count).collect::<Vec<_>>()).await;
    }
    if let Some((vm, points)) = request.vm.zip(request.recovery_points) {
        losses.extend(loss_by_count(context, &vm.parse()?, points.get()).await?);
    }
    let mut total = RetentionLoss::default();
    for (name, loss) in losses {
        match loss {
            Ok((0, 0)) => {}
            Ok((points, rewind_points)) => {
                total.points += points;
                total.rewind_points += rewind_points;
                total.vms.push(name);
            }
            Err(_) => total.uncounted.push(name),
        }
    }
    Ok(RetentionLoss { warning: warning(&total), ..total })
}

async fn loss_by_settings(context: &AgentContext, state: &State, changed: &State, replica: &Replica) -> Loss {
    let (node, vm, now) = (&context.node, replica.vm.id, context.node.retention_clock.now());
    let [before, after] = [state, changed].map(|state| policy(node, state));
    let released = if after.days < before.days { after.unretained(state.vm(vm), now) } else { Vec::new() };
    let shortens_journal = changed.site().rewind_span() < state.site().rewind_span();
    if released.is_empty() && !shortens_journal {
        return Ok((0, 0));
    }
    let to = changed
        .site()
        .rewind_span()
        .map_or(u64::MAX, |span| node.outside.clock.wall().0.saturating_sub(span.as_millis() as u64));
    let window = Window { from: UnixMillis(0), to: UnixMillis(to), rows: 1 };
    let RewindAnswer::Listing(listing) = send_to_member(context, replica.host, vm, RewindRequest::List(window)).await?
    else {
        return Err(unexpected_response_error("the replica host"));
    };
    let held = into_holds(send_to_member(context, replica.host, vm, RewindRequest::Holds).await?)?;
    let hourly: Vec<u64> = listing.points.iter().filter(|point| point.stays).map(|point| point.sequence).collect();
    let rewind_points = listing.journal.rows.iter().filter(|_| shortens_journal).map(|row| row.rewind_points).sum();
    Ok((count_deleted(&held, &released, &hourly, replica.recovery_points), rewind_points))
}

/// Returns the name and the loss of a VM that this site replicates, if `points` is less than it keeps now.
async fn loss_by_count(context: &AgentContext, vm: &VmSelector, points: u8) -> Result<Option<(String, Loss)>, Refusal> {
    let (vm, state) = (resolve_including_former(context, vm).await?, context.node.state());
    let Some(sending) = state.vm(vm).sending().filter(|sending| points < sending.recovery_points) else {
        return Ok(None);
    };
    let answer = match state.vm(vm).replica() {
        Some(replica) => send_to_member(context, replica.host, vm, RewindRequest::Holds).await,
        None => ask_replica_site(&context.node, &sending, RewindRequest::Holds).await,
    };
    let loss = answer.and_then(into_holds).map(|held| (count_deleted(&held, &[], &[], points), 0));
    Ok(Some((sending.vm.name.to_string(), loss)))
}

fn into_holds(answer: RewindAnswer) -> Result<Vec<HeldPoint>, Refusal> {
    match answer {
        RewindAnswer::Holds(points) => Ok(points),
        _ => Err(unexpected_response_error("the replica host")),
    }
}
