//! Implements `storage rebuild`, which replaces lost replicas from a second copy or from the primary site.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::events::Happening;
use landfall_api::shapes::storage::{RebuildAction, RebuiltVm, StorageRebuild, StorageRebuilt};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::rewind::{RewindAnswer, RewindRequest};
use landfall_proto::model::{Command, Replica, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use tokio::time::timeout;

use crate::codes;
use crate::decide::replica_host::rebuild::{CopyState, RebuildStep, choose_step};
use crate::decide::vms::next_step::lost_images_remedy;
use crate::node::network::answers::unexpected_response_error;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::{Node, members::member_view, network::peers, quorum::confirm};
use crate::vms::actions::rewind_points::send_to_member;
use crate::vms::census::resolve;
use crate::vms::context::AgentContext;

/// How long a host may take to open a replica. Storage that hangs must not block the command.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// The number of replicas that are checked at a time, which bounds the requests in flight to one host.
const REPLICAS_AT_ONCE: usize = 8;

const UNMOUNTED_WARNING: &str = "a disk that is not mounted looks the same as a lost one. If the old disk still works, \
     mount it instead: a rebuild sends all data again, and would fill the file system below the mount point. Recovery \
     points that reappear later are kept.";

/// Rebuilds the lost replicas among those that `request` selects.
pub(crate) async fn rebuild(context: &AgentContext, request: StorageRebuild) -> Result<StorageRebuilt, Refusal> {
    let node = &context.node;
    if !confirm::is_current(node).await {
        return Err(no_quorum_error());
    }
    let state = node.state();
    let replicas = select_replicas(node, &state, &request.vms).await?;
    // An open store still lists the points of storage that was removed a moment ago.
    drop(timeout(OPEN_TIMEOUT, context.replicas.integrity.close_replaced_stores()).await);
    let mut result = StorageRebuilt::default();
    for batch in replicas.chunks(REPLICAS_AT_ONCE) {
        let mut tasks = Vec::new();
        for replica in batch {
            tasks.push(rebuild_replica(context, &state, replica, request.dry_run));
        }
        result.vms.extend(join_all(tasks).await);
    }
    result.vms.sort_by(|a, b| a.name.cmp(&b.name));
    if result.vms.iter().any(|vm| matches!(vm.action, RebuildAction::Resend | RebuildAction::SecondCopy)) {
        result.warnings.push(UNMOUNTED_WARNING.to_owned());
    }
    Ok(result)
}

/// Returns the replicas of the VMs `names`, or all replicas if there are no names.
async fn select_replicas(node: &Node, state: &State, names: &[String]) -> Result<Vec<Replica>, Refusal> {
    let mut selected = BTreeSet::new();
    for name in names {
        let vm = resolve(node, &name.parse::<VmSelector>()?).await?;
        if !state.vm(vm).replica().is_some() {
            return Err(no_replica_error(&format!("this site has no replica of {name}")));
        }
        selected.insert(vm);
    }
    if state.vms.replicas.is_empty() {
        return Err(no_replica_error("this site has no replicas"));
    }
    Ok(state
        .vms
        .replicas
        .values()
        .filter(|replica| names.is_empty() || selected.contains(&replica.vm.id))
        .cloned()
        .collect())
}

fn no_replica_error(message: &str) -> Refusal {
    Refusal::new(Class::NotFound, codes::NO_REPLICA, message)
        .field("vm")
        .remedy("run the command at the replica site, which `landfall vm list` shows for each VM")
}

async fn rebuild_replica(context: &AgentContext, state: &State, replica: &Replica, dry_run: bool) -> RebuiltVm {
    let vm = replica.vm.id;
    let row = |action, detail: String| RebuiltVm::new(vm, replica.vm.name.to_string(), action, detail);
    if !replica.acknowledged || replica.seeding.is_some() {
        let host = host_name(state, replica.receiver());
        return row(RebuildAction::Unchanged, format!("its initial replication to {host} has not finished yet"));
    }
    let mut copies = Vec::new();
    for member in &replica.in_sync {
        copies.push((*member, inspect_copy(context, *member, vm).await));
    }
    let step = choose_step(replica.host, &copies);
    if state.vm(vm).is_pinned() {
        let action = if step == RebuildStep::Nothing { RebuildAction::Unchanged } else { RebuildAction::Refused };
        return row(action, failover_detail(state, replica, action));
    }
    let (replica_host, epoch) = (host_name(state, replica.host), replica.epoch);
    let (action, detail, command) = match step {
        RebuildStep::Nothing => {
            return row(RebuildAction::Unchanged, format!("it has recovery points on {replica_host}"));
        }
        RebuildStep::Undecided(member, why) => {
            let host = host_name(state, member);
            return row(RebuildAction::Refused, format!("{host} may still have its recovery points: {why}"));
        }
        RebuildStep::UseCopy(to) => {
            let detail =
                format!("it is missing on {replica_host}; the second copy on {} takes over", host_name(state, to));
            (RebuildAction::SecondCopy, detail, Command::Handover { vm, epoch, to: Some(to) })
        }
        RebuildStep::Resend => {
            let is_disabled = state.vm(vm).ended_at().is_some();
            let condition = if is_disabled { " once you run `landfall vm enable` there" } else { "" };
            let detail =
                format!("it is missing on {replica_host}; {} sends its disks again{condition}", replica.primary);
            (RebuildAction::Resend, detail, Command::Site(Box::new(SiteChange::Rebuild(vm, epoch))))
        }
    };
    if dry_run {
        return row(action, detail);
    }
    let node = &context.node;
    if let Err(refusal) = node.proposer.commit(command).await {
        return row(RebuildAction::Refused, refusal.to_string());
    }
    let message = format!("an operator has started to rebuild the replica of {}: {detail}", replica.vm.name);
    node.events.record(Happening::warning("replica_rebuilding", message).vm(vm));
    // Notify the primary site in the background, so that its sender does not wait for its next retry.
    node.tasks.spawn(peers::announce_host(node.clone(), vm, epoch));
    row(action, detail)
}

/// Explains why the primary site cannot replace the replica of a VM that is in a failover.
fn failover_detail(state: &State, replica: &Replica, action: RebuildAction) -> String {
    let vm = replica.vm.id;
    let remedy = match action == RebuildAction::Refused && state.vm(vm).is_failed_over() {
        true => lost_images_remedy(state, vm),
        false => format!("run `landfall failover status {vm}` to see its state"),
    };
    format!("it is in a failover, so it cannot be rebuilt from {}; {remedy}", replica.primary)
}

/// Asks `member` whether its copy of the replica of `vm` has recovery points.
async fn inspect_copy(context: &AgentContext, member: MemberId, vm: VmId) -> CopyState {
    let no_response = || CopyState::Unknown("it does not answer; check it with `landfall node list`".to_owned());
    if member != context.node.me && member_view::liveness(&context.node).get(&member) == Some(&false) {
        return no_response();
    }
    let request = Box::pin(send_to_member(context, member, vm, RewindRequest::Holds));
    let Ok(answer) = timeout(OPEN_TIMEOUT, request).await else { return no_response() };
    CopyState::from_count(answer.and_then(|answer| match answer {
        RewindAnswer::Holds(points) => Ok(points.len()),
        _ => Err(unexpected_response_error("the replica host")),
    }))
}

fn host_name(state: &State, member: MemberId) -> String {
    state.cluster.members.get(&member).map_or_else(|| format!("member {member}"), |member| member.node.to_string())
}
