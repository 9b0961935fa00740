//! Asks the hosts at both ends of a planned failover whether the VM can move.

use std::time::Duration;

use landfall_api::shapes::failover::{FailoverAction, FailoverRequest};
use landfall_proto::id::VmId;
use landfall_proto::message::control::SenderFigures;
use landfall_proto::model::Primary;
use landfall_store::State;
use landfall_vm::instant::Note;

use crate::codes;
use crate::decide::plan::departure::SourceHost;
use crate::decide::plan::one_vm::PreparedAction;
use crate::failover::admission::Start;
use crate::node::{Node, members::member_view::liveness, network::rpc, vm_service::notes, vm_service::vm_locations};
use crate::send::source::unsupported_disks;
use crate::vms::actions::destination::{Move, check_destination};
use crate::vms::actions::{network, storage_checks};
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::status::reports::remedy_if_down;

/// How long the VM's node may take to ask its hypervisor for the VM's state.
const NOTES_DEADLINE: Duration = Duration::from_secs(10);

/// Asks the host that runs `vm`, unless the failover has started.
pub(super) async fn ask_source_host(context: &AgentContext, state: &State, vm: VmId) -> SourceHost {
    let Some(primary) = state.vm(vm).primary().filter(|_| state.vm(vm).departure().is_none()) else {
        return SourceHost::default();
    };
    let (notes, stats, damage) = tokio::join!(
        sender_notes(&context.node, primary),
        sender_stats(context, primary),
        storage_checks::local_disk_damage(context, vm)
    );
    let left_out = stats.as_ref().and_then(|stats| stats.reading.0.left_out.as_ref());
    let missing_disk = left_out.map(|reason| unsupported_disks::move_blocked_error(primary, reason));
    SourceHost { notes, damage, missing_disk, fault: stats.and_then(|stats| stats.fault) }
}

/// Checks that the VM's hosts answer and can start it. A site's plan does this for all of its VMs at once.
pub(super) async fn check_all_hosts(context: &AgentContext, request: &FailoverRequest, prepared: &mut PreparedAction) {
    let (node, state, PreparedAction { plan, blockers, .. }) = (&context.node, context.node.state(), prepared);
    let vm = state.vm(plan.uuid);
    let only_warns = matches!(request.action, FailoverAction::Test | FailoverAction::Unplanned);
    if let Some(replica) = vm.replica().filter(|_| only_warns && request.dry_run) {
        let warnings = context.failover.admissions.cached_warnings(&[Start::on(replica.host, vm.id)], false).await;
        plan.warnings.extend(warnings.into_iter().map(|(_, text)| text));
    }
    let is_planned = request.action == FailoverAction::Planned && vm.departure().is_none();
    let Some(primary) = vm.primary().filter(|_| is_planned) else { return };
    if let Some(sender) = primary.sender.filter(|sender| liveness(node).get(sender) != Some(&true)) {
        let remedy = remedy_if_down(context, vm.id).await.unwrap_or_default();
        plan.warnings.push(format!(
            "the VM's host {} does not answer, so the failover will wait for that host; {remedy}",
            member_name(&state, sender)
        ));
    }
    let is_damaged = blockers.iter().any(|why| why.code == codes::DISK_DAMAGED);
    let moving = Move::Vm { primary, overcommit: request.force, is_damaged };
    let (findings, hosts_warning) = tokio::join!(
        Box::pin(check_destination(context, &state, &primary.to, moving)),
        vm_locations::unreachable_hosts_warning(node)
    );
    plan.warnings.extend(hosts_warning.into_iter().chain(network::failback_warning(&state, vm.id)));
    plan.warnings.extend(findings.warnings.into_iter().chain(findings.notes.into_iter().map(|(_, text)| text)));
    blockers.extend(findings.blockers);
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
