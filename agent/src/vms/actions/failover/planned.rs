//! Builds the plan for `failover planned`, and checks that the VM can run at the destination.

use std::time::Duration;

use landfall_api::shapes::failover::{FailoverAction, FailoverPlan, FailoverRequest};
use landfall_proto::id::VmId;
use landfall_proto::message::control::SenderFigures;
use landfall_proto::model::Primary;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::instant::Note;
use landfall_vm::launching::Starter;
use landfall_vm::naming;
use landfall_vm::service::PACEMAKER_GROUP;

use crate::codes;
use crate::decide::failover::{paused_error, shutdown_blockers};
use crate::failover::admission::Start;
use crate::node::{Node, members::member_view::liveness, network::rpc, vm_service::notes, vm_service::vm_locations};
use crate::send::source::unsupported_disks;
use crate::vms::actions::destination::{Move, check_destination};
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::status::reports::remedy_if_down;

/// How long the VM's node may take to ask its hypervisor for the VM's state.
const NOTES_DEADLINE: Duration = Duration::from_secs(10);

/// Adds the steps of a planned failover to `plan`, and the blockers that follow from the committed state.
pub(crate) fn prepare(state: &State, vm: VmId, plan: &mut FailoverPlan, blockers: &mut Vec<Refusal>) {
    let Some(primary) = state.vm(vm).primary() else {
        let refusal =
            Refusal::new(Class::NotFound, codes::NO_PRIMARY, format!("this site is not the primary site of VM {vm}"));
        let remedy = "run the command at the primary site";
        return blockers.push(refusal.field("vm").remedy(remedy));
    };
    plan.node = primary.sender.map(|member| member_name(state, member));
    (plan.loss_seconds, plan.loss_bytes) = (Some(0), Some(0));
    plan.command = Starter::of(&primary.vm.launch.command).shown();
    plan.warnings.extend(naming::note(&primary.vm.launch));
    plan.steps = vec![
        "stop the VM and block it from starting at this site".to_owned(),
        "send the VM's last changes and wait until they are acknowledged".to_owned(),
        "record that this site hands the VM over".to_owned(),
        format!("{} takes the VM over, and starts it", primary.to),
    ];
    if state.vm(vm).departure().is_some() {
        let message = format!("a planned failover of {} was already started", primary.vm.name);
        let refusal = Refusal::new(Class::Refused, codes::FAILING_OVER, message).field("vm");
        blockers.push(refusal.remedy("run `landfall failover status VM` to see the progress"));
    }
    if !state.vm(vm).is_sent() {
        let message = format!("{} is not being replicated now", primary.vm.name);
        let refusal = Refusal::new(Class::Refused, codes::NOT_REPLICATING, message).field("vm");
        blockers.push(refusal.remedy("run `landfall vm show VM` to see the reason"));
    }
    blockers.extend(paused_error(primary));
    if let Some(rival) = state.vm(vm).rival() {
        let message = format!("{} is running its own version of {} (split brain)", rival.from, primary.vm.name);
        let refusal = Refusal::new(Class::Refused, codes::BRANCHED, message).field("vm");
        blockers
            .push(refusal.remedy(
                "choose the version to keep with `landfall failover resolve VM --keep here` or `--keep there`",
            ));
    }
}

/// Adds the warnings and blockers reported by the VM's host. Does nothing once the failover has started.
pub(crate) async fn check_source_host(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    plan: &mut FailoverPlan,
    blockers: &mut Vec<Refusal>,
) {
    let node = &context.node;
    let Some(primary) = state.vm(vm).primary().filter(|_| state.vm(vm).departure().is_none()) else { return };
    if let Some(sender) = primary.sender.filter(|sender| liveness(node).get(sender) != Some(&true)) {
        let remedy = remedy_if_down(context, vm).await.unwrap_or_default();
        plan.warnings.push(format!(
            "the VM's host {} does not answer, so the failover will wait for that host; {remedy}",
            member_name(state, sender)
        ));
    }
    let (notes, stats, hosts_warning) = tokio::join!(
        sender_notes(node, primary),
        sender_stats(context, primary),
        vm_locations::unreachable_hosts_warning(node)
    );
    if let Some(damage) = crate::vms::actions::storage_checks::local_disk_damage(context, vm).await {
        (plan.loss_seconds, plan.loss_bytes) = (None, None);
        return blockers.push(damage);
    }
    let left_out = stats.as_ref().and_then(|stats| stats.reading.0.left_out.as_ref());
    blockers.extend(left_out.map(|reason| unsupported_disks::move_blocked_error(primary, reason)));
    match stats.and_then(|stats| stats.fault) {
        Some(error)
            if [codes::TWO_DEFINITIONS, codes::OLDER_DISKS, codes::BEHIND_REPLICA].contains(&error.code.as_str()) =>
        {
            blockers.push(error)
        }
        Some(error) => plan
            .warnings
            .push(format!("the failover will not stop the VM until its replication works again: {}", error.message)),
        None => {}
    }
    plan.warnings.extend(hosts_warning);
    plan.warnings.extend(notes.iter().filter(|note| note.code == PACEMAKER_GROUP).map(|note| note.message.clone()));
    blockers.extend(shutdown_blockers(&primary.vm, notes));
    plan.warnings.extend(crate::vms::actions::network::failback_warning(state, vm));
}

/// Checks the host that would start the VM. Adds the warnings to `plan` and returns the blockers.
pub(super) async fn check_target_host(
    context: &AgentContext,
    request: &FailoverRequest,
    plan: &mut FailoverPlan,
) -> Vec<Refusal> {
    let state = context.node.state();
    let vm = state.vm(plan.uuid);
    let only_warns = matches!(request.action, FailoverAction::Test | FailoverAction::Unplanned);
    if let Some(replica) = vm.replica().filter(|_| only_warns && request.dry_run) {
        let warnings = context.failover.admissions.cached_warnings(&[Start::on(replica.host, vm.id)], false).await;
        plan.warnings.extend(warnings.into_iter().map(|(_, text)| text));
    }
    let is_planned = request.action == FailoverAction::Planned && vm.departure().is_none();
    let Some(primary) = vm.primary().filter(|_| is_planned) else { return Vec::new() };
    let moving = Move::Vm { primary, overcommit: request.force };
    let findings = Box::pin(check_destination(context, &state, &primary.to, moving)).await;
    plan.warnings.extend(findings.warnings.into_iter().chain(findings.notes.into_iter().map(|(_, text)| text)));
    findings.blockers
}

/// Returns the sender's statistics from the VM's host, or `None` if that host does not respond.
async fn sender_stats(context: &AgentContext, primary: &Primary) -> Option<SenderFigures> {
    let (node, vm) = (&context.node, primary.vm.id);
    match primary.sender.filter(|sender| liveness(node).get(sender) == Some(&true))? {
        sender if sender == node.me => context.senders.peer_sender_status(vm),
        sender => rpc::figures(vm).try_ask_member(node, sender, NOTES_DEADLINE).await?.sender,
    }
}

/// Returns the VM service's notes about the VM. A timeout is safe: the host checks again before it stops the VM.
pub(crate) async fn sender_notes(node: &Node, primary: &Primary) -> Vec<Note> {
    let vm = primary.vm.id;
    match primary.sender.filter(|sender| liveness(node).get(sender) == Some(&true)) {
        // The local service can be queried for the VM's current state.
        Some(sender) if sender == node.me => {
            let query = async { node.vms.service()?.obstacles(vm).await };
            tokio::time::timeout(NOTES_DEADLINE, query).await.ok().and_then(Result::ok).unwrap_or_default()
        }
        Some(sender) => notes::fetch_from_member(node, sender, Some(vm), NOTES_DEADLINE).await,
        None => Vec::new(),
    }
}
