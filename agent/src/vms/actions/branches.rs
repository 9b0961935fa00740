//! Implements `--branch` for `point export`, `failover test` and `failover unplanned`.
//!
//! A branch is a saved, diverged version of a VM's disks. The node that stores it does the work.

use std::time::Duration;

use landfall_api::shapes::branch::{BranchExport, BranchExported, BranchStatus};
use landfall_api::shapes::failover::{FailoverAction, FailoverRequest};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::PromotionId;
use landfall_proto::{Class, Refusal};

use super::discarding::{named, unknown};
use super::exports::{self, ENDLESS};
use super::points::{self, resolve_any};
use crate::codes;
use crate::node::answers::mismatched;
use crate::node::question;
use crate::vms::context::AgentContext;
use crate::vms::status::history;

/// How long a node may take to check a branch, which includes asking its VM service whether the images are in use.
const BEGIN_DEADLINE: Duration = Duration::from_secs(60);

/// A branch and the node that stores it.
pub(super) struct Kept {
    id: PromotionId,
    member: MemberId,
    status: BranchStatus,
}

async fn find(context: &AgentContext, vm: VmId, branch: &str) -> Result<Kept, Refusal> {
    let id = named(Some(branch))?;
    let state = context.node.state();
    let holder = state.replicas.get(&vm).and_then(|replica| Some(&state.members.get(&replica.holder)?.node));
    let copies = history::branches(context, vm).await.into_iter().filter(|kept| kept.branch == id.to_string());
    // Prefer a copy with files (an incomplete upload has none), then the copy on the replica host.
    let status = copies.max_by_key(|kept| (!kept.files.is_empty(), Some(&kept.node) == holder));
    let status = status.ok_or_else(|| unknown(id))?;
    let member = context.node.state().member_named(&status.node).ok_or_else(|| unknown(id))?.id;
    Ok(Kept { id, member, status })
}

/// Writes the disks of a branch as raw images on its node.
pub async fn export(context: &AgentContext, vm: &VmSelector, request: BranchExport) -> Result<BranchExported, Refusal> {
    let vm = resolve_any(context, vm).await?;
    let Kept { id, member, status } = find(context, vm, &request.branch).await?;
    let BranchExport { dir, wait_seconds, .. } = request;
    let write = |context: AgentContext| async move {
        if member == context.node.me {
            return context.replicas.export_branch(vm, id, dir).await;
        }
        let asked = question::member(MemberRequest::ExportBranch(Form, vm, id, dir.to_string_lossy().into_owned()));
        match asked.ask_member(&context.node, member, ENDLESS, codes::NODE_UNREACHABLE).await? {
            MemberAnswer::Notes(_, files) => Ok(files),
            _ => Err(mismatched("the host with the branch")),
        }
    };
    let files = exports::outcome(context, vm, wait_seconds, write).await?;
    Ok(BranchExported { branch: status.branch, node: status.node, files: files.into_iter().map(Into::into).collect() })
}

/// Finds the branch named in a test or unplanned failover, and sets `request.point` to the branch's base point.
pub(super) async fn choose(
    context: &AgentContext,
    vm: VmId,
    request: &mut FailoverRequest,
) -> Result<Option<Kept>, Refusal> {
    let starts = matches!(request.action, FailoverAction::Test | FailoverAction::Unplanned);
    let Some(branch) = request.branch.as_deref().filter(|_| starts) else { return Ok(None) };
    if let Some(point) = request.point {
        return Err(Refusal::invalid("point", &point.to_string(), "specify --point or --branch, not both"));
    }
    let kept = find(context, vm, branch).await?;
    // Self-contained images need a recovery point only for the disk names, so the newest will do.
    let newest = async { Ok::<_, Refusal>(points::list(context, &vm.into()).await?.pop().map(|point| point.point)) };
    request.point = match kept.status.point {
        None if context.node.state().has_vm_itself(vm) => newest.await?,
        base => base,
    };
    Ok(Some(kept))
}

impl Kept {
    /// Returns the plan step that describes starting from this branch.
    pub(super) fn step(&self) -> String {
        format!(
            "copy the disks of branch {} and use the copies instead of the recovery point; the branch is not \
             modified",
            self.id
        )
    }

    /// Fails unless the branch is stored on `member`, the host that would start the VM.
    pub(super) fn refuse_elsewhere(&self, vm: VmId, member: Option<MemberId>) -> Result<(), Refusal> {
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

    /// Tells the branch's node to start the test or failover `run` from this branch.
    pub(super) async fn begin(&self, context: &AgentContext, vm: VmId, run: PromotionId) -> Result<(), Refusal> {
        if self.member == context.node.me {
            return context.replicas.begin_from(vm, self.id, run).await;
        }
        let asked = question::member(MemberRequest::BeginFrom(Form, vm, self.id, run));
        asked.ask_member(&context.node, self.member, BEGIN_DEADLINE, codes::NODE_UNREACHABLE).await.map(drop)
    }
}
