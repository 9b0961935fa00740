//! `failover discard`: deletes a branch (a saved, diverged version of a VM's disks) from every node that stores it.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::failover::FailoverPlan;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{PromotionId, RecoveryStep};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::node::network::rpc;
use crate::vms::context::AgentContext;
use crate::vms::status::census::member_name;
use crate::vms::status::history::stored_name;

/// How long a node may take to look for a branch.
const CHECK_DEADLINE: Duration = Duration::from_millis(1_500);
/// How long a node may take to delete a branch. Allows for the images of the largest VM.
const REMOVE_DEADLINE: Duration = Duration::from_secs(60);

/// Locates the branch and adds its deletion to `plan`.
pub(crate) async fn prepare(
    context: &AgentContext,
    vm: VmId,
    branch: Option<&str>,
    plan: &mut FailoverPlan,
) -> Result<(), Refusal> {
    let id = parse_branch_id(branch)?;
    // The site has forgotten a VM that is no longer replicated, but the confirmation needs a name.
    if plan.name.is_empty() {
        plan.name = Box::pin(stored_name(context, vm)).await;
    }
    plan.node = hosts_with_branch(context, vm, id).await?.first().map(|host| member_name(&context.node.state(), *host));
    plan.steps.push(format!(
        "permanently delete branch {id} (a saved version of the VM's disks); there is no other copy of this data"
    ));
    Ok(())
}

/// Deletes a branch from every reachable host that stores it.
pub(crate) async fn discard(context: &AgentContext, vm: VmId, branch: Option<&str>) -> Result<(), Refusal> {
    let id = parse_branch_id(branch)?;
    let hosts = hosts_with_branch(context, vm, id).await?;
    if context.node.state().vm(vm).last_images().is_some_and(|images| images.branch == id) {
        context.node.proposer.commit(RecoveryStep::ForgetImages(id).command(vm)).await?;
    }
    let mut was_removed = false;
    for host in hosts {
        was_removed |= drop_branch_on(context, host, vm, id, false).await?;
    }
    was_removed.then_some(()).ok_or_else(|| branch_not_found_error(id))
}

pub(super) fn parse_branch_id(branch: Option<&str>) -> Result<PromotionId, Refusal> {
    let remedy = "specify a branch ID (32 hex digits) from `landfall failover status VM`";
    let text = branch.ok_or_else(|| Refusal::invalid("branch", "", remedy))?;
    text.parse().map_err(|_| Refusal::invalid("branch", text, remedy))
}

pub(super) fn branch_not_found_error(id: PromotionId) -> Refusal {
    Refusal::new(
        Class::NotFound,
        codes::NO_BRANCH,
        format!("branch {id} was not found on any reachable host of this site"),
    )
    .field("branch")
    .remedy(
        "list the branches with `landfall failover status VM`, and run the command at the site that has the \
             branch",
    )
}

/// Returns the hosts that store the branch `id`, or fails if there are none. An old copy's branch can be on two hosts.
async fn hosts_with_branch(context: &AgentContext, vm: VmId, id: PromotionId) -> Result<Vec<MemberId>, Refusal> {
    let state = context.node.state();
    let probe_host =
        async |host: MemberId| drop_branch_on(context, host, vm, id, true).await.unwrap_or(false).then_some(host);
    let probes: Vec<_> =
        state.cluster.members.values().filter(|member| !member.witness).map(|member| probe_host(member.id)).collect();
    let hosts: Vec<MemberId> = join_all(probes).await.into_iter().flatten().collect();
    if hosts.is_empty() { Err(branch_not_found_error(id)) } else { Ok(hosts) }
}

/// Asks `member` to delete the branch, or with `dry_run` only to look for it. Returns false if it is not found.
async fn drop_branch_on(
    context: &AgentContext,
    member: MemberId,
    vm: VmId,
    id: PromotionId,
    dry_run: bool,
) -> Result<bool, Refusal> {
    if member == context.node.me {
        return context.replicas.drop_branch(vm, id, dry_run).await;
    }
    let deadline = if dry_run { CHECK_DEADLINE } else { REMOVE_DEADLINE };
    match rpc::drop_branch(vm, id, dry_run).ask_member(&context.node, member, deadline, codes::NODE_UNREACHABLE).await {
        Err(refusal) if refusal.class == Class::NotFound => Ok(false),
        answer => answer.map(|()| true),
    }
}
