//! `failover discard`: removing what a branch that gave way had written, on whichever node keeps it.

use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::control::{ControlAnswer, ControlRequest};
use landfall_proto::model::PromotionId;
use landfall_proto::{Class, Refusal};

use crate::node::answers::mismatched;
use crate::node::targets::control_target;
use crate::vms::parts::Parts;
use crate::vms::status::census::name;
use landfall_api::shapes::failover::FailoverPlan;

/// How long a node may take to look for a branch.
const CHECK_DEADLINE: Duration = Duration::from_millis(1_500);
/// How long it may take to remove one: the images of the largest VM.
const REMOVE_DEADLINE: Duration = Duration::from_secs(60);

/// What would be removed, and where.
pub(crate) async fn prepare(
    control: &Parts,
    vm: VmId,
    branch: Option<&str>,
    plan: &mut FailoverPlan,
) -> Result<(), Refusal> {
    let id = named(branch)?;
    let keeper = keeper(control, vm, id).await?;
    plan.node = Some(name(&control.node.state(), keeper));
    plan.steps.push(format!(
        "remove branch {id} with everything that was written in it; there is no other copy of this data"
    ));
    Ok(())
}

/// Removes a branch.
pub(crate) async fn discard(control: &Parts, vm: VmId, branch: Option<&str>) -> Result<(), Refusal> {
    let id = named(branch)?;
    let keeper = keeper(control, vm, id).await?;
    if ask(control, keeper, ControlRequest::DropBranch { vm, id, look: false }, REMOVE_DEADLINE).await? {
        return Ok(());
    }
    Err(unknown(id))
}

fn named(branch: Option<&str>) -> Result<PromotionId, Refusal> {
    let remedy = "give a branch that `landfall failover status VM` shows, 32 hex digits";
    let text = branch.ok_or_else(|| Refusal::invalid("branch", "", remedy))?;
    text.parse().map_err(|_| Refusal::invalid("branch", text, remedy))
}

fn unknown(id: PromotionId) -> Refusal {
    Refusal::new(Class::NotFound, "no_branch", format!("no node of this cluster that answers has branch {id}"))
        .field("branch")
        .remedy("`landfall failover status VM` shows the branches; run the command in the cluster that has the branch")
}

/// The node that keeps it.
async fn keeper(control: &Parts, vm: VmId, id: PromotionId) -> Result<MemberId, Refusal> {
    let state = control.node.state();
    for member in state.members.values().filter(|member| !member.witness) {
        let look = ControlRequest::DropBranch { vm, id, look: true };
        if ask(control, member.id, look, CHECK_DEADLINE).await.unwrap_or(false) {
            return Ok(member.id);
        }
    }
    Err(unknown(id))
}

/// Whether a node has done it, or keeps the branch.
async fn ask(control: &Parts, member: MemberId, request: ControlRequest, deadline: Duration) -> Result<bool, Refusal> {
    let node = &control.node;
    let answer = if member == node.me {
        let ControlRequest::DropBranch { vm, id, look } = request else { return Ok(false) };
        return control.replicas.drop_branch(vm, id, look).await;
    } else {
        let target = control_target(&node.state(), member);
        let target = target.ok_or_else(|| Refusal::not_found("node", &member.to_string()))?;
        node.calls.call(&target, Alpn::Control, &request, deadline).await
    };
    match answer {
        Ok(ControlAnswer::Done) => Ok(true),
        Ok(ControlAnswer::Refused(refusal)) if refusal.class == Class::NotFound => Ok(false),
        Ok(ControlAnswer::Refused(refusal)) => Err(refusal),
        Ok(_) => Err(mismatched("the node")),
        Err(error) => Err(Refusal::new(Class::Unreachable, "node_unreachable", error.to_string())),
    }
}
