//! `failover status`: reports a failover's progress as this site sees it.

use std::time::Duration;

use landfall_api::shapes::failover::{FailoverBranch, FailoverStatus, FailoverWord};
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::control::{InstanceFigures, Point};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{FailoverId, FailoverKind, Replica, Rival};
use landfall_store::State;
use landfall_store::state::VmRecord;

use crate::decide::vms::next_step::lost_host_remedy;
use crate::decide::vms::view;
use crate::failover::test_vm_id;
use crate::node::network::targets::control_target;
use crate::node::{network::rpc, vm_service::vm_list};
use crate::vms::census::{self, member_name};
use crate::vms::context::AgentContext;
use crate::vms::peer::release;
use crate::vms::status::verification::background_percent;

/// How long a node may take to report what remains of a test failover.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns the failover status of a VM.
pub async fn status(context: &AgentContext, vm: &VmSelector) -> Result<FailoverStatus, Refusal> {
    let id = Box::pin(super::history::resolve_with_branches(context, vm)).await?;
    Ok(Box::pin(full_status(context, id)).await)
}

/// Like [`basic_status`], but adds the VM's phase, next step, verification progress and stored branches.
pub(crate) async fn full_status(context: &AgentContext, vm: VmId) -> FailoverStatus {
    let state = context.node.state();
    let record = state.vm(vm);
    let (mut status, vm_status, verified_percent, stored) = tokio::join!(
        basic_status(context, vm),
        super::replicated_status(context, vm, false),
        background_percent(context, &record),
        super::history::list_branches(context, vm)
    );
    // Merge both lists, because the branches outlast the replica.
    status.branches.extend(stored.into_iter().map(|stored| stored.branch));
    status.branches.sort();
    status.branches.dedup();
    let (phase, next) =
        vm_status.map_or((Some(Phase::Unprotected), None), |vm_status| (vm_status.phase, vm_status.next));
    FailoverStatus { phase, next, verified_percent, ..status }
}

pub(crate) async fn basic_status(context: &AgentContext, vm: VmId) -> FailoverStatus {
    let state = context.node.state();
    let record = state.vm(vm);
    let mut status = FailoverStatus {
        uuid: vm,
        name: record.spec().map(|spec| spec.name.to_string()).unwrap_or_default(),
        kind: None,
        step: view::step_name(&record, None).to_owned(),
        right_to_run: record.may_run(),
        id: None,
        point: None,
        point_verified_at: None,
        verified_percent: None,
        started_at: None,
        loss_seconds: None,
        loss_if_died: None,
        loss_bytes: None,
        node: None,
        run_vm: None,
        parent: record.lineage().map(|id| id.to_string()),
        branch: record.rival().map(describe_branch),
        branches: Vec::new(),
        test: record.test().is_some(),
        fault: None,
        phase: None,
        next: None,
    };
    let responsible_host = fill_from_state(&state, &record, &mut status);
    let copy_at = async |member| census::fetch_vm_stats(context, member, vm).await.and_then(|report| report.replica);
    let receiver = record.replica().map(Replica::receiver);
    let mut copy = match receiver {
        Some(receiver) => copy_at(receiver).await,
        None => None,
    };
    status.branches = copy.iter().flat_map(|copy| &copy.branches).map(ToString::to_string).collect();
    let Some(member) = responsible_host else { return status };
    status.node = Some(member_name(&state, member));
    match fetch_progress(context, &state, member, vm).await {
        Ok(Some(report)) => {
            status.step = view::step_name(&record, Some(&report)).to_owned();
            status.fault = report.fault.map(Into::into);
        }
        Ok(None) => {}
        Err(unreachable) => status.fault = Some(unreachable.into()),
    }
    if receiver.is_some_and(|receiver| receiver != member) {
        // A test failover stays on the node where it started, even if the replica moves.
        copy = copy_at(member).await;
    }
    let start_point = |point: &&Point| Some(point.sequence) == status.point;
    let start_point = copy.iter().flat_map(|copy| &copy.points).find(start_point);
    status.point_verified_at = start_point.and_then(|point| point.verified_at).map(Into::into);
    status
}

/// Fills `status` from the committed state, and returns the node that is responsible for the failover.
fn fill_from_state(state: &State, vm: &VmRecord<'_>, status: &mut FailoverStatus) -> Option<MemberId> {
    let sender = vm.primary().and_then(|primary| primary.sender);
    if let Some(failover) = vm.failover() {
        status.kind = Some(match failover.kind {
            FailoverKind::Planned => FailoverWord::Planned,
            FailoverKind::Unplanned => FailoverWord::Unplanned,
        });
        status.id = Some(failover.id.to_string());
        status.parent = failover.parent.map(|id| id.to_string());
        status.point = Some(failover.point.sequence);
        status.started_at = Some(failover.started_at.into());
        status.loss_seconds = failover.loss.known_millis().map(|millis| millis.div_ceil(1000));
        status.loss_if_died = state.vm(vm.id).loss_if_died().map(|loss| (*loss).into());
        status.loss_bytes = Some(failover.loss.bytes);
        status.run_vm = Some(vm.id);
        Some(failover.host)
    } else if let Some(departure) = vm.departure() {
        status.kind = Some(FailoverWord::Planned);
        status.id = Some(departure.id.to_string());
        status.point = departure.state.released().map(|point| point.sequence);
        status.started_at = Some(departure.started_at.into());
        (status.loss_seconds, status.loss_bytes) = (Some(0), Some(0));
        sender
    } else if vm.rival().is_some() {
        status.kind = Some(FailoverWord::Unplanned);
        sender
    } else if let Some(back) = vm.returning() {
        status.id = Some(back.id.to_string());
        vm.replica().map(|replica| replica.host)
    } else {
        let test = vm.test()?;
        status.kind = Some(FailoverWord::Test);
        status.id = Some(test.id.to_string());
        status.point = Some(test.point.sequence);
        status.started_at = Some(test.started_at.into());
        (status.loss_seconds, status.loss_bytes) = (Some(0), Some(0));
        status.run_vm = Some(test_vm_id(test.id));
        Some(test.node)
    }
}

fn describe_branch(rival: &Rival) -> FailoverBranch {
    FailoverBranch {
        id: rival.id.to_string(),
        at: rival.from.clone(),
        point: rival.point.sequence,
        since: rival.since.into(),
        keep: rival.keep,
    }
}

/// Returns the failover progress of `vm` on `member`. Fails with a remedy if the member does not respond.
async fn fetch_progress(
    context: &AgentContext,
    state: &State,
    member: MemberId,
    vm: VmId,
) -> Result<Option<InstanceFigures>, Refusal> {
    release::failover_progress(context, state, member, vm).await.map_err(|unreachable| {
        let node = member_name(state, member);
        let remedy = match state.vm(vm).is_failed_over() {
            true => lost_host_remedy(state, vm),
            false => format!("start {node} again"),
        };
        Refusal { message: format!("the failover is waiting for {node}, which does not answer"), ..unreachable }
            .remedy(remedy)
    })
}

/// Describes what remains on `host` of the stopped test failover `id`. Returns `None` if nothing remains or the host is
/// unreachable.
pub(crate) async fn test_leftovers(context: &AgentContext, host: MemberId, vm: VmId, id: FailoverId) -> Option<String> {
    let node = &context.node;
    let state = node.state();
    let (listed, has_files) = if host == node.me {
        (node.vms.local(), context.failover.failed_over.has_test_files(vm, id).await != Ok(false))
    } else {
        let listed = vm_list::fetch_from_member(node, host, QUERY_TIMEOUT).await?;
        let question = rpc::member(MemberRequest::HasTestFiles(vm, id));
        let answer = question.ask(&node.calls, &control_target(&state, host)?, QUERY_TIMEOUT).await;
        (listed, !matches!(answer, Ok(Ok(MemberAnswer::HasTestFiles(false)))))
    };
    let host = member_name(&state, host);
    if listed.iter().any(|local| local.vm.id == test_vm_id(id)) {
        return Some(format!("{host} has not removed the test VM yet"));
    }
    has_files.then(|| format!("{host} has not deleted the test VM's images yet"))
}
