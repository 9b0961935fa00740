//! Implements `failover discard`, and `--branch` for `point export`, `failover test` and `failover unplanned`.
//!
//! A branch is a saved, diverged version of a VM's disks. The node that stores it does the work.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::failover::{
    BranchExport, BranchExported, BranchStatus, FailoverAction, FailoverPlan, FailoverRequest,
};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{FailoverId, RecoveryStep};
use landfall_proto::{Class, Refusal};

use super::exports::{self, NO_DEADLINE};
use super::points::{self, resolve_including_former};
use crate::codes;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::rpc;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::status::history::{self, stored_name};

/// How long a node may take to check a branch, which includes asking its VM service whether the images are in use.
const BRANCH_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// A branch and the node that stores it.
pub(super) struct StoredBranch {
    id: FailoverId,
    member: MemberId,
    status: BranchStatus,
}

async fn find_branch(context: &AgentContext, vm: VmId, branch: &str) -> Result<StoredBranch, Refusal> {
    let id = parse_branch_id(Some(branch))?;
    let state = context.node.state();
    let host = state.vm(vm).replica().and_then(|replica| Some(&state.cluster.members.get(&replica.host)?.node));
    let copies = history::list_branches(context, vm).await.into_iter().filter(|stored| stored.branch == id.to_string());
    // Prefer a copy with files (an incomplete upload has none), then the copy on the replica host.
    let status = copies.max_by_key(|stored| (!stored.files.is_empty(), Some(&stored.node) == host));
    let status = status.ok_or_else(|| branch_not_found_error(id))?;
    let member = context.node.state().cluster.member_named(&status.node).ok_or_else(|| branch_not_found_error(id))?.id;
    Ok(StoredBranch { id, member, status })
}

/// Writes the disks of a branch as raw images on its node.
pub async fn export(context: &AgentContext, vm: &VmSelector, request: BranchExport) -> Result<BranchExported, Refusal> {
    let vm = resolve_including_former(context, vm).await?;
    let StoredBranch { id, member, status } = find_branch(context, vm, &request.branch).await?;
    let BranchExport { dir, wait_seconds, .. } = request;
    let write = |context: AgentContext| async move {
        if member == context.node.me {
            return context.replicas.export_branch(vm, id, dir).await;
        }
        let query =
            rpc::member(MemberRequest::ExportBranch { vm, branch: id, folder: dir.to_string_lossy().into_owned() });
        match query.ask_member(&context.node, member, NO_DEADLINE, codes::NODE_UNREACHABLE).await? {
            MemberAnswer::Notes(files) => Ok(files),
            _ => Err(unexpected_response_error("the host with the branch")),
        }
    };
    let files = exports::spawn_and_wait(context, vm, wait_seconds, write).await?;
    Ok(BranchExported { branch: status.branch, node: status.node, files: files.into_iter().map(Into::into).collect() })
}

/// Finds the branch named in a test or unplanned failover, and sets `request.point` to the branch's base point.
pub(super) async fn select_for_request(
    context: &AgentContext,
    vm: VmId,
    request: &mut FailoverRequest,
) -> Result<Option<StoredBranch>, Refusal> {
    let starts_vm = matches!(request.action, FailoverAction::Test | FailoverAction::Unplanned);
    let Some(branch) = request.branch.as_deref().filter(|_| starts_vm) else { return Ok(None) };
    if let Some(point) = request.point {
        return Err(Refusal::invalid("point", &point.to_string(), "specify --point or --branch, not both"));
    }
    let stored = find_branch(context, vm, branch).await?;
    // Self-contained images need a recovery point only for the disk names, so the newest will do.
    let newest = async { Ok::<_, Refusal>(points::list(context, &vm.into()).await?.pop().map(|point| point.point)) };
    request.point = match stored.status.point {
        None if context.node.state().vm(vm).has_vm_itself() => newest.await?,
        base => base,
    };
    Ok(Some(stored))
}

impl StoredBranch {
    /// Returns the plan step that describes starting from this branch.
    pub(super) fn plan_step(&self) -> String {
        format!(
            "copy the disks of branch {} and use the copies instead of the recovery point; the branch is not \
             modified",
            self.id
        )
    }

    /// Fails unless the branch is stored on `member`, the host that would start the VM.
    pub(super) fn ensure_stored_on(&self, vm: VmId, member: Option<MemberId>) -> Result<(), Refusal> {
        let Self { id, status, .. } = self;
        if member.is_none_or(|member| member == self.member) {
            return Ok(());
        }
        let message = format!("branch {id} is on {}, but another host would start the VM", status.node);
        let remedy = format!(
            "run `landfall vm move {vm} --to {}` to move the replica to that host, or export the disks with \
             `landfall point export {vm} DIR --branch {id}`",
            status.node
        );
        Err(Refusal::new(Class::Refused, codes::OTHER_NODE, message).field("branch").remedy(remedy))
    }

    /// Tells the branch's node to use this branch for the test or failover with the ID `run`.
    pub(super) async fn use_for_instance(
        &self,
        context: &AgentContext,
        vm: VmId,
        run: FailoverId,
    ) -> Result<(), Refusal> {
        if self.member == context.node.me {
            return context.replicas.begin_from_branch(vm, self.id, run).await;
        }
        let query = rpc::member(MemberRequest::BeginFrom { vm, branch: self.id, failover: run });
        query.ask_member(&context.node, self.member, BRANCH_CHECK_TIMEOUT, codes::NODE_UNREACHABLE).await.map(drop)
    }
}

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

fn parse_branch_id(branch: Option<&str>) -> Result<FailoverId, Refusal> {
    let remedy = "specify a branch ID (32 hex digits) from `landfall failover status VM`";
    let text = branch.ok_or_else(|| Refusal::invalid("branch", "", remedy))?;
    text.parse().map_err(|_| Refusal::invalid("branch", text, remedy))
}

fn branch_not_found_error(id: FailoverId) -> Refusal {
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
async fn hosts_with_branch(context: &AgentContext, vm: VmId, id: FailoverId) -> Result<Vec<MemberId>, Refusal> {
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
    id: FailoverId,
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
