//! `failover status`: how far a failover is, as this cluster knows it.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::control::{Point, RunFigures};
use landfall_proto::model::{DepartureState, FailoverKind, PromotionState, Replica, Rival};
use landfall_store::State;

use super::census::{self, committed_names, name, resolve};
use crate::failover::test_vm;
use crate::node::vm_list;
use crate::vms::actions::cancelling::back_or_gone;
use crate::vms::parts::Parts;
use crate::vms::peer::release;
use landfall_api::shapes::failover::{FailoverBranch, FailoverStatus, FailoverWord};
use landfall_api::shapes::vm::VmSelector;

/// How long a node may take to say what it does.
const FIGURES_DEADLINE: Duration = Duration::from_millis(1_500);

/// The step of a VM of which this cluster does not know whether it may run it.
const UNKNOWN: &str = "unknown";

/// Steps that are committed as they are: what a node does says nothing more of them.
const FINAL: [&str; 9] =
    [UNKNOWN, "completed", "departed", "recalling", "released", "reversing", "returning", "branched", "yielded"];

/// How far the failover of a VM is.
pub async fn status(control: &Parts, vm: &VmSelector) -> Result<FailoverStatus, Refusal> {
    let id = resolve(&control.node, vm).await?;
    Ok(status_of(control, id).await)
}

pub(crate) async fn status_of(control: &Parts, vm: VmId) -> FailoverStatus {
    let state = control.node.state();
    let mut status = FailoverStatus {
        uuid: vm,
        name: committed_names(&state).get(&vm).cloned().unwrap_or_default(),
        kind: None,
        step: "none".to_owned(),
        right_to_run: state.may_run(vm),
        promotion: None,
        point: None,
        point_verified_at: None,
        started_at: None,
        loss_seconds: None,
        loss_if_died: None,
        loss_bytes: None,
        node: None,
        run_vm: None,
        parent: state.lineage(vm).map(|id| id.to_string()),
        branch: state.rivals.get(&vm).map(branch),
        branches: Vec::new(),
        test: state.tests.contains(&vm),
        fault: None,
    };
    let at = describe(&state, &mut status);
    let copy_at = async |member| census::figures(control, member, vm).await.and_then(|figures| figures.holder);
    let receiver = state.replicas.get(&vm).map(Replica::receiver);
    let mut copy = match receiver {
        Some(receiver) => copy_at(receiver).await,
        None => None,
    };
    status.branches = copy.iter().flat_map(|copy| &copy.branches).map(ToString::to_string).collect();
    if state.is_right_unknown(vm) {
        UNKNOWN.clone_into(&mut status.step);
    }
    let Some(member) = at else { return status };
    status.node = Some(name(&state, member));
    match figures(control, &state, member, vm).await {
        Ok(Some(figures)) => {
            let final_word = FINAL.contains(&status.step.as_str());
            if !final_word && !figures.step.is_empty() {
                status.step = figures.step;
            }
            status.fault = figures.fault.map(Into::into);
        }
        Ok(None) => {}
        Err(silent) => status.fault = Some(silent.into()),
    }
    if receiver.is_some_and(|receiver| receiver != member) {
        // A test stays at the node where it was begun.
        copy = copy_at(member).await;
    }
    let begun_with = |point: &&Point| Some(point.sequence) == status.point;
    let begun_with = copy.iter().flat_map(|copy| &copy.points).find(begun_with);
    status.point_verified_at = begun_with.and_then(|point| point.verified_at).map(Into::into);
    status
}

/// Says what is committed of a failover, and returns the node whose part it is.
fn describe(state: &State, status: &mut FailoverStatus) -> Option<MemberId> {
    let vm = status.uuid;
    let mut at = None;
    if let Some(promotion) = state.promotions.get(&vm) {
        status.kind = Some(match promotion.kind {
            FailoverKind::Planned => FailoverWord::Planned,
            FailoverKind::Unplanned => FailoverWord::Unplanned,
        });
        status.promotion = Some(promotion.id.to_string());
        status.parent = promotion.parent.map(|id| id.to_string());
        status.point = Some(promotion.point.sequence);
        status.started_at = Some(promotion.started_at.into());
        status.loss_seconds = Some(promotion.loss.millis.div_ceil(1000));
        status.loss_if_died = state.losses_if_died.get(&vm).map(|loss| (*loss).into());
        status.loss_bytes = Some(promotion.loss.bytes);
        status.run_vm = Some(vm);
        status.step = match promotion.state {
            PromotionState::Running => "preparing",
            PromotionState::Withdrawing => "stopping",
            PromotionState::Completed => "completed",
            PromotionState::Reversing => "reversing",
            PromotionState::Abandoning => "abandoning",
        }
        .to_owned();
        at = Some(promotion.holder);
    } else if let Some(departure) = state.departures.get(&vm) {
        status.kind = Some(FailoverWord::Planned);
        status.promotion = Some(departure.id.to_string());
        status.point = departure.state.released().map(|point| point.sequence);
        status.started_at = Some(departure.started_at.into());
        (status.loss_seconds, status.loss_bytes) = (Some(0), Some(0));
        status.step = match departure.state {
            DepartureState::Preparing => "stopping",
            DepartureState::Released(_) => "released",
            DepartureState::Recalling(_) => "recalling",
            DepartureState::Departed(_) => "departed",
        }
        .to_owned();
        at = state.primaries.get(&vm).and_then(|primary| primary.sender);
    } else if let Some(rival) = state.rivals.get(&vm) {
        status.kind = Some(FailoverWord::Unplanned);
        if rival.yielded { "yielded" } else { "branched" }.clone_into(&mut status.step);
        at = state.primaries.get(&vm).and_then(|primary| primary.sender);
    } else if let Some(back) = state.returns.get(&vm) {
        status.promotion = Some(back.id.to_string());
        "returning".clone_into(&mut status.step);
        at = state.replicas.get(&vm).map(|replica| replica.holder);
    } else if let Some(test) = state.tests.get(&vm) {
        status.kind = Some(FailoverWord::Test);
        status.promotion = Some(test.id.to_string());
        status.point = Some(test.point.sequence);
        status.started_at = Some(test.started_at.into());
        (status.loss_seconds, status.loss_bytes) = (Some(0), Some(0));
        "preparing".clone_into(&mut status.step);
        status.run_vm = Some(test_vm(test.id));
        at = Some(test.node);
    }
    at
}

fn branch(rival: &Rival) -> FailoverBranch {
    FailoverBranch {
        promotion: rival.id.to_string(),
        at: rival.from.clone(),
        point: rival.point.sequence,
        since: rival.since.into(),
        keep: rival.keep,
    }
}

/// What `member` does for the failover of `vm`; refused where it does not answer.
async fn figures(control: &Parts, state: &State, member: MemberId, vm: VmId) -> Result<Option<RunFigures>, Refusal> {
    release::run_figures(control, state, member, vm).await.map_err(|silent| {
        let node = name(state, member);
        let remedy = match state.promotions.contains(&vm) {
            true => back_or_gone(&node, vm),
            false => format!("start {node} again"),
        };
        Refusal { message: format!("{node}, which must do the next step, does not answer"), ..silent }.remedy(remedy)
    })
}

/// Whether any node that answers still has the VM of a test.
pub(crate) async fn lists(control: &Parts, state: &State, vm: VmId) -> bool {
    for member in state.members.values().filter(|member| !member.witness) {
        let listed = if member.id == control.node.me {
            control.node.vms.local()
        } else {
            match vm_list::of_member(&control.node, member.id, FIGURES_DEADLINE).await {
                Some(listed) => listed,
                None => continue,
            }
        };
        if listed.iter().any(|local| local.vm.id == vm) {
            return true;
        }
    }
    false
}
