//! Implements `vm exports`, and lets commands wait for an export or seed that runs in the background.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::point::{ExportStatus, VmExports};
use landfall_api::shapes::values::{WaitSeconds, timed_out};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::site::{ExportFigures, MemberAnswer, MemberRequest};
use landfall_proto::{Class, Refusal};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::points::resolve_including_former;
use crate::codes;
use crate::node::network::rpc;
use crate::vms::context::AgentContext;

/// An effectively infinite RPC deadline. The remote host aborts stalled work, and a dead host drops the connection.
pub(super) const NO_DEADLINE: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long a host may take to list its exports. This needs no disk I/O.
const LIST_DEADLINE: Duration = Duration::from_secs(2);

/// Spawns `work` and waits for its result. If `wait` elapses first, the work continues in the background.
pub(super) async fn spawn_and_wait<T: Send + 'static, F: Future<Output = Result<T, Refusal>> + Send + 'static>(
    context: &AgentContext,
    vm: VmId,
    wait: Option<WaitSeconds>,
    work: impl FnOnce(AgentContext) -> F,
) -> Result<T, Refusal> {
    let (result_tx, outcome) = oneshot::channel();
    let work = work(context.clone());
    context.node.tasks.spawn(async move { drop(result_tx.send(work.await)) });
    let remedy = format!("run `landfall vm exports {vm}` to see the progress, and add --stop to cancel the copy");
    let outcome = match wait {
        Some(wait) => {
            let timeout_error = |_| {
                timed_out("the disks are being copied", "the copy continues in the background", wait)
                    .remedy(remedy.clone())
            };
            timeout(wait.duration(), outcome).await.map_err(timeout_error)?
        }
        None => outcome.await,
    };
    match outcome {
        Ok(Err(error)) if error.class == Class::Unreachable && error.remedy.is_none() => {
            Err(error.remedy(format!("that host may still be copying the disks; {remedy}")))
        }
        Ok(outcome) => outcome,
        Err(_) => Err(Refusal::new(Class::Unreachable, codes::ENDING, "the agent is stopping")
            .remedy("repeat the command once the agent is running again")),
    }
}

/// Lists a VM's exports and seeds on all hosts of this site. Also stops them if `stop` is true.
pub async fn list(context: &AgentContext, vm: &VmSelector, stop: bool) -> Result<VmExports, Refusal> {
    let node = &context.node;
    let vm = resolve_including_former(context, vm).await?;
    let query_member = |member: MemberId| async move {
        if member == node.me {
            return Some(if stop { node.exports.stop(vm) } else { node.exports.progress(vm) });
        }
        let request = if stop { MemberRequest::StopExports(vm) } else { MemberRequest::Exports(vm) };
        match rpc::member(request).try_ask_member(node, member, LIST_DEADLINE).await? {
            MemberAnswer::Exports(figures) => Some(figures),
            _ => None,
        }
    };
    let state = node.state();
    let members: Vec<MemberId> = state.cluster.members.keys().copied().collect();
    let answers = join_all(members.into_iter().map(query_member)).await;
    let mut listing = VmExports { uuid: vm, exports: Vec::new(), silent: Vec::new() };
    for (member, answer) in state.cluster.members.values().zip(answers) {
        listing.silent.extend(answer.is_none().then(|| member.node.clone()));
        for ExportFigures { command, folder, started_at, done_bytes, total_bytes } in answer.into_iter().flatten() {
            let node = member.node.clone();
            listing.exports.push(ExportStatus {
                node,
                command,
                dir: folder.into(),
                started_at: started_at.into(),
                done_bytes,
                total_bytes,
            });
        }
    }
    Ok(listing)
}
