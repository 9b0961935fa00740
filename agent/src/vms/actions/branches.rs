//! Implements `--branch` for `point export`, `failover test` and `failover unplanned`.
//!
//! A branch is a saved, diverged version of a VM's disks. The node that stores it does the work.

use std::time::Duration;

use landfall_api::shapes::branch::{BranchExport, BranchExported, BranchStatus};
use landfall_api::shapes::failover::{FailoverAction, FailoverRequest};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::PromotionId;
use landfall_proto::{Class, Refusal};

use super::branch_removal::{branch_not_found_error, parse_branch_id};
use super::exports::{self, NO_DEADLINE};
use super::points::{self, resolve_including_former};
use crate::codes;
use crate::node::network::answers::unexpected_response_error;
use crate::node::network::rpc;
use crate::vms::context::AgentContext;
use crate::vms::status::history;

/// How long a node may take to check a branch, which includes asking its VM service whether the images are in use.
const BRANCH_CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// A branch and the node that stores it.
pub(super) struct StoredBranch {
    id: PromotionId,
    member: MemberId,
    status: BranchStatus,
}

async fn find_branch(context: &AgentContext, vm: VmId, branch: &str) -> Result<StoredBranch, Refusal> {
    let id = parse_branch_id(Some(branch))?;
    let state = context.node.state();
    let holder = state.vm(vm).replica().and_then(|replica| Some(&state.cluster.members.get(&replica.holder)?.node));
    let copies = history::list_branches(context, vm).await.into_iter().filter(|stored| stored.branch == id.to_string());
    // Prefer a copy with files (an incomplete upload has none), then the copy on the replica host.
    let status = copies.max_by_key(|stored| (!stored.files.is_empty(), Some(&stored.node) == holder));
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
    pub(super) async fn use_for_run(&self, context: &AgentContext, vm: VmId, run: PromotionId) -> Result<(), Refusal> {
        if self.member == context.node.me {
            return context.replicas.begin_run_from_branch(vm, self.id, run).await;
        }
        let query = rpc::member(MemberRequest::BeginFrom { vm, branch: self.id, failover: run });
        query.ask_member(&context.node, self.member, BRANCH_CHECK_TIMEOUT, codes::NODE_UNREACHABLE).await.map(drop)
    }
}
