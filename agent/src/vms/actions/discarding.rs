//! `failover discard`: removing what a branch that gave way had written, on whichever node keeps it.

use std::time::Duration;

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::PromotionId;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::node::question;
use crate::vms::context::AgentContext;
use crate::vms::status::census::name;
use landfall_api::shapes::failover::FailoverPlan;

/// How long a node may take to look for a branch.
const CHECK_DEADLINE: Duration = Duration::from_millis(1_500);
/// How long it may take to remove one: the images of the largest VM.
const REMOVE_DEADLINE: Duration = Duration::from_secs(60);

/// What would be removed, and where.
pub(crate) async fn prepare(
    context: &AgentContext,
    vm: VmId,
    branch: Option<&str>,
    plan: &mut FailoverPlan,
) -> Result<(), Refusal> {
    let id = named(branch)?;
    let keeper = keeper(context, vm, id).await?;
    plan.node = Some(name(&context.node.state(), keeper));
    plan.steps.push(format!(
        "remove branch {id} with everything that was written in it; there is no other copy of this data"
    ));
    Ok(())
}

/// Removes a branch.
pub(crate) async fn discard(context: &AgentContext, vm: VmId, branch: Option<&str>) -> Result<(), Refusal> {
    let id = named(branch)?;
    let keeper = keeper(context, vm, id).await?;
    if ask(context, keeper, vm, id, false).await? {
        return Ok(());
    }
    Err(unknown(id))
}

pub(super) fn named(branch: Option<&str>) -> Result<PromotionId, Refusal> {
    let remedy = "give a branch that `landfall failover status VM` shows, 32 hex digits";
    let text = branch.ok_or_else(|| Refusal::invalid("branch", "", remedy))?;
    text.parse().map_err(|_| Refusal::invalid("branch", text, remedy))
}

pub(super) fn unknown(id: PromotionId) -> Refusal {
    Refusal::new(Class::NotFound, codes::NO_BRANCH, format!("no host of this site that answers has branch {id}"))
        .field("branch")
        .remedy("`landfall failover status VM` shows the branches; run the command at the site that has the branch")
}

/// The node that keeps it.
async fn keeper(context: &AgentContext, vm: VmId, id: PromotionId) -> Result<MemberId, Refusal> {
    let state = context.node.state();
    for member in state.members.values().filter(|member| !member.witness) {
        if ask(context, member.id, vm, id, true).await.unwrap_or(false) {
            return Ok(member.id);
        }
    }
    Err(unknown(id))
}

/// Whether a node has removed the branch; with `look`, only whether it has it.
async fn ask(context: &AgentContext, member: MemberId, vm: VmId, id: PromotionId, look: bool) -> Result<bool, Refusal> {
    if member == context.node.me {
        return context.replicas.drop_branch(vm, id, look).await;
    }
    let deadline = if look { CHECK_DEADLINE } else { REMOVE_DEADLINE };
    match question::drop_branch(vm, id, look).ask_member(&context.node, member, deadline, codes::NODE_UNREACHABLE).await
    {
        Err(refusal) if refusal.class == Class::NotFound => Ok(false),
        answer => answer.map(|()| true),
    }
}
