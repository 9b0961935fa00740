//! `vm locate`, `vm enable`, `vm disable` and `vm move`: manage a VM's replication relationship.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::{WaitSeconds, timed_out};
use landfall_api::shapes::vm::{RecoveryPoints, VmDetail, VmDisabled, VmEnable, VmLocation, VmMove, VmSelector};
use landfall_proto::id::{DiskTarget, MemberId, NodeName, UnixMillis, VmId};
use landfall_proto::level::Since;
use landfall_proto::message::broker::Location;
use landfall_proto::message::control::LocalVm;
use landfall_proto::model::{Command, Frequency, Outcome, Replica, SiteChange, VmSpec};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;
use landfall_store::state::{FormerOptions, Phase, VmRecord, check_start};
use landfall_vm::service::{fault_beside_encrypted, fault_beside_untracked, fault_without};
use tokio::time::{Instant, sleep, timeout};

use super::{initial_placement, old_copy};
use crate::cluster::owner::disable_notices;
use crate::codes;
use crate::decide::cluster::disable_notice::PeerNotice;
use crate::decide::replica_host::placement;
use crate::decide::replica_host::reported_restores::refuse_removal;
use crate::decide::send::disk_size::needs_operator;
use crate::node::{Node, members::member_view, network::peers, quorum::confirm, replication::assignment};
use crate::vms::census::{
    collect_inventory, committed_names, not_on_any_host_error, not_replicated_error, resolve, resolve_unprotected,
};
use crate::vms::context::AgentContext;
use crate::vms::extension::claims;
use crate::vms::status::{file_locations, primary_status, show};

/// How long `vm enable` waits for a node to claim the VM and start sending before it returns anyway.
const CLAIM_WAIT: Duration = Duration::from_secs(3);

/// How long `vm enable` waits for the images of a newly discovered VM to be inspected.
const INSPECTION_WAIT: Duration = Duration::from_secs(5);

/// The polling interval.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the host that receives the VM's replica. At the primary site, this queries the replica site.
pub async fn locate(context: &AgentContext, vm: &VmSelector) -> Result<VmLocation, Refusal> {
    let node = &context.node;
    let id = resolve(node, vm).await?;
    let state = node.state();
    let location = match (state.vm(id).replica(), state.vm(id).primary()) {
        (Some(replica), _) => assignment::receiver_location(&state, replica)?,
        (None, Some(primary)) => context.senders.locate(&primary.to, primary.vm.id).await?,
        (None, None) => return Err(not_replicated_error(vm)),
    };
    Ok(VmLocation { uuid: id, node: location.node, address: location.data, epoch: location.epoch })
}

/// Enables replication of a VM. Places the replica first, so that a rejection leaves no state behind at this site.
pub async fn enable(context: &AgentContext, vm: &VmSelector, mut request: VmEnable) -> Result<VmDetail, Refusal> {
    let node = &context.node;
    // A restarted agent knows its site's hosts and peers only once it has applied the log again.
    confirm::catch_up(node).await?;
    let id = resolve_unprotected(node, vm).await?;
    super::port_check::check_data_ports(node, id, &request.to).await?;
    let state = node.state();
    if is_enabled_as(state.vm(id), &request, node.outside.clock.wall()) {
        if let Some(wait) = request.wait_seconds {
            wait_for_first_point(context, id, Instant::now(), wait).await?;
        }
        return Box::pin(show(context, &VmSelector::from(id))).await;
    }
    if let Some(primary) = state.vm(id).primary() {
        return Err(Refusal::new(
            Class::Refused,
            codes::ALREADY_ENABLED,
            format!("{vm} already replicates to {}", primary.to),
        )
        .field("vm")
        .remedy(
            "to change the options, run `landfall vm set`; to replicate to another site, first run `landfall vm \
             disable`, after which the VM can no longer fail over to the current replica site",
        ));
    }
    if let Some(replica) = state.vm(id).replica().filter(|replica| replica.primary == request.to) {
        let remedy = match state.vm(id).is_failed_over() {
            true => format!("run `landfall failover status {vm}` to see how to protect the VM again"),
            false => "no action is needed; this site stores the VM's replica".to_owned(),
        };
        let message = format!("{vm} is already replicated from {} to this site", replica.primary);
        return Err(Refusal::new(Class::Refused, codes::IS_REPLICA_HERE, message).field("vm").remedy(remedy));
    }
    let (host, local) = inspected_vm(node, vm, id, &request).await?;
    if !state.peers.contains(&request.to) {
        let peer_names: Vec<&str> = state.peers.keys().map(|cap| cap.as_str()).collect();
        return Err(Refusal::new(
            Class::NotFound,
            codes::UNKNOWN_PEER,
            format!("this site is not paired with {}", request.to),
        )
        .field("to")
        .remedy(format!(
            "to pair with that site, run `landfall peer invite` there, then `landfall peer accept CODE` here; \
             currently paired: {}",
            if peer_names.is_empty() { "none".to_owned() } else { peer_names.join(", ") }
        )));
    }
    // `Command::Enable` checks this too, but by then the other site would have placed a replica.
    check_start(node.outside.clock.wall(), request.start_at.map(|start| start.0))?;
    let started_at = Instant::now();
    if request.recovery_points.is_none_or(|points| points.get() == 0) {
        let least = request.recovery_points.unwrap_or(RecoveryPoints::STANDARD);
        request.recovery_points = Some(initial_placement::existing_retention(context, id, &request.to, least).await?);
    }
    let location = start_replication(context, &host, &local, &request).await?;
    // Wait briefly for the VM's host to claim it, so that the response can name the source host.
    drop(timeout(CLAIM_WAIT, wait_for_sender(context, id)).await);
    if let Some(wait) = request.wait_seconds {
        wait_for_first_point(context, id, started_at, wait).await?;
    }
    let mut detail = show(context, &VmSelector::from(id)).await?;
    detail.status.replica_host.get_or_insert_with(|| location.node.to_string());
    detail.status.epoch.get_or_insert(location.epoch);
    detail.notes.extend(state.vm(id).former_options().and_then(|former| omitted_options_note(former, &request)));
    Ok(detail)
}

/// Returns true if `vm` already replicates as `request` asks. An omitted limit or number of points fits any value,
/// because `vm enable` restores those of an earlier replication. Start times may be relative, so they are not compared.
fn is_enabled_as(vm: VmRecord<'_>, request: &VmEnable, now: UnixMillis) -> bool {
    let Some(primary) = vm.primary().filter(|primary| primary.stopped.is_none()) else { return false };
    let limit = request.limit.as_ref().map(|limit| Some(limit).filter(|limit| !limit.is_unlimited()));
    vm.phase() == Phase::Sending
        && primary.to == request.to
        && primary.frequency == request.frequency_seconds
        && request.recovery_points.is_none_or(|points| points.get() == primary.recovery_points)
        && limit.is_none_or(|limit| limit == primary.limit.as_ref())
        && BTreeSet::from_iter(&primary.excluded) == BTreeSet::from_iter(&request.exclude)
        && (request.start_at.is_some() || primary.starts_at.is_none_or(|start| start <= now))
}

/// Places the replica of a VM that `host` has, and commits its replication.
pub(crate) async fn start_replication(
    context: &AgentContext,
    host: &NodeName,
    local: &LocalVm,
    request: &VmEnable,
) -> Result<Location, Refusal> {
    let node = &context.node;
    let id = local.vm.id;
    claims::refuse_claimed(context, &local.vm).await?;
    let replicated = exclude_disks(&local.vm, &request.exclude)?;
    let images = file_locations::images_on(context, host, id).await;
    let location = match initial_placement::place_replica(context, request, &replicated, &images).await {
        Err(refusal) if refusal.code == codes::IS_PRIMARY_HERE => {
            old_copy::convert_to_replica(context, id, &request.to).await?.ok_or(refusal)?
        }
        location => location?,
    };
    let formats = Since(initial_placement::image_formats(&replicated, &images));
    let command = Command::Enable {
        vm: Box::new(replicated),
        to: request.to.clone(),
        frequency: request.frequency_seconds,
        recovery_points: request.recovery_points.unwrap_or_default().get(),
        starts_at: request.start_at.map(|start| start.0),
        limit: request.limit.clone(),
        excluded: request.exclude.clone(),
        formats,
    };
    node.proposer.commit(command).await?;
    let message = format!("{} now replicates to {} (replica host {})", local.vm.name, request.to, location.node);
    node.events.record(Happening::info("replication_enabled", message).vm(id).node(&location.node));
    Ok(location)
}

/// Returns a note about options that the VM's earlier replication had and `request` omits. Boot order, port and
/// bandwidth limit are restored automatically.
fn omitted_options_note(former: &FormerOptions, request: &VmEnable) -> Option<String> {
    let points = (former.recovery_points > request.recovery_points.unwrap_or_default().get())
        .then(|| format!("--recovery-points {}", former.recovery_points));
    let disks = former.excluded.iter().filter(|disk| !request.exclude.contains(disk));
    let options: Vec<String> = points.into_iter().chain(disks.map(|disk| format!("--exclude {disk}"))).collect();
    let remedy = "run `landfall vm set` to apply these options";
    (!options.is_empty()).then(|| {
        format!("the VM was previously replicated with {}, which this command omitted; {remedy}", options.join(" "))
    })
}

/// Returns the VM's host and that host's report. Fails if a disk cannot be replicated. Waits briefly for a newly
/// discovered VM, whose images are inspected in the background.
pub(crate) async fn inspected_vm(
    node: &Node,
    vm: &VmSelector,
    id: VmId,
    request: &VmEnable,
) -> Result<(NodeName, LocalVm), Refusal> {
    if request.untracked && request.frequency_seconds != Frequency::QuarterHour {
        let seconds = u32::from(request.frequency_seconds).to_string();
        return Err(Refusal::invalid(
            "frequency",
            &seconds,
            "use 900 with --untracked, because each replication cycle reads the disks in full",
        ));
    }
    let relevant_error = if request.untracked { fault_beside_untracked } else { fault_without };
    let deadline = Instant::now() + INSPECTION_WAIT;
    loop {
        let mut inventory = collect_inventory(node).await;
        let (host, report) = inventory.vms.remove(&id).ok_or_else(|| {
            not_on_any_host_error(vm).remedy(
                "check the name with `landfall vm list`, and that the VM's host is up with `landfall node list`",
            )
        })?;
        let error =
            fault_beside_encrypted(report.fault.clone(), &request.exclude, request.decrypted.then_some(&report.vm));
        match &relevant_error(error, &request.exclude) {
            None => return Ok((host, report)),
            Some(error) if Code::of(error) == Some(Code::NotMeasured) && Instant::now() < deadline => {
                sleep(CHECK_INTERVAL).await;
            }
            Some(error) => return Err(error.clone()),
        }
    }
}

/// Returns the VM's specification without the `excluded` disks, so that the other site never sees them.
fn exclude_disks(vm: &VmSpec, excluded: &[DiskTarget]) -> Result<VmSpec, Refusal> {
    let targets: Vec<&str> = vm.disks.iter().map(|disk| disk.target.as_str()).collect();
    if let Some(unknown) = excluded.iter().find(|target| !targets.contains(&target.as_str())) {
        let remedy = format!("the VM's disks are: {}", targets.join(", "));
        return Err(Refusal::invalid("exclude", unknown.as_str(), &remedy));
    }
    let replicated = vm.clone().without(excluded);
    if replicated.disks.is_empty() && !vm.disks.is_empty() {
        return Err(Refusal::invalid("exclude", &targets.join(","), "leave at least one disk to replicate"));
    }
    Ok(replicated)
}

/// Waits until a node reports that it is sending the VM, or replication is disabled.
async fn wait_for_sender(context: &AgentContext, vm: VmId) {
    loop {
        let state = context.node.state();
        let Some(primary) = state.vm(vm).primary() else { return };
        if primary_status(context, &state, primary, false).await.1.is_some() {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn wait_for_first_point(
    context: &AgentContext,
    vm: VmId,
    started_at: Instant,
    wait: WaitSeconds,
) -> Result<(), Refusal> {
    let deadline = started_at + wait.duration();
    loop {
        let state = context.node.state();
        let Some(primary) = state.vm(vm).primary() else { return Err(Refusal::not_found("vm", &vm.to_string())) };
        let (status, sender) = primary_status(context, &state, primary, false).await;
        if sender.as_ref().is_some_and(|sender| sender.acknowledged.is_some()) {
            return Ok(());
        }
        if let Some(error) = sender.and_then(|sender| sender.fault).filter(needs_operator) {
            return Err(Refusal { message: format!("replication is enabled, but {}", error.message), ..error });
        }
        if Instant::now() >= deadline {
            let zeroes = status.health_details.iter().find(|reason| reason.code == codes::ZEROES_PENDING);
            let why = zeroes
                .map(|reason| &reason.message)
                .or(status.health_reasons.first())
                .cloned()
                .unwrap_or_else(|| "the initial replication is running".to_owned());
            return Err(timed_out(
                "replication is enabled",
                &format!("the VM has no recovery point yet ({why})"),
                wait,
            ));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Disables replication of a VM.
pub async fn disable(context: &AgentContext, vm: &VmSelector) -> Result<VmDisabled, Refusal> {
    let node = &context.node;
    let id = resolve(node, vm).await?;
    let state = node.state();
    if is_selftest(id) {
        return super::selftest::disable(node, id).await;
    }
    let mut vm_name = committed_names(&state).get(&id).cloned().unwrap_or_default();
    let (mut replica_left, mut ends_by_itself) = (None, false);
    if let Some(primary) = state.vm(id).primary() {
        let (_, position) = node.proposer.commit(Command::Disable(id)).await?;
        let answer = context.senders.remove_replica(primary).await;
        let (is_retained, answer) = (answer == Ok(true), answer.map(drop));
        let notice = disable_notices::record_answer(node, id, &primary.to, position, &answer).await;
        if let (PeerNotice::Again | PeerNotice::Kept, Err(refusal)) = (notice, answer) {
            let is_queued = node.state().vms.disable_notices.contains(&(id, primary.to.clone()));
            ends_by_itself = notice == PeerNotice::Again && is_queued;
            let suffix = if ends_by_itself { "; that site will be notified as soon as it is reachable" } else { "" };
            let message = format!(
                "replication of {vm_name} was disabled at this site, but {} still has the replica: {refusal}{suffix}",
                primary.to
            );
            node.events.record(Happening::warning(codes::REPLICA_LEFT, message).vm(id));
            replica_left = Some(refusal.message);
        } else if is_retained {
            replica_left = Some(
                "it retains recovery points until they expire (`keep_days`, `rewind`, a label or a hold)".to_owned(),
            );
        }
    } else if let Some(detach) = super::failover::split_brain::detach_step(context, &state, id).await? {
        node.proposer.commit(Command::Failover { vm: id, step: Box::new(detach) }).await?;
    } else if state.vm(id).replica().is_some() {
        refuse_removal(&state, id, node.retention_clock.now(), node.config.testing.day_ms())?;
        node.proposer.commit(Command::RemoveReplica { vm: id, primary: None }).await?;
    } else if is_replica_expected(&state) {
        node.proposer.commit_change(SiteChange::Exempt(id)).await?;
        vm_name = vm.to_string();
    } else {
        return Err(not_replicated_error(vm).remedy("no action is needed"));
    }
    node.events.record(Happening::info("replication_disabled", format!("{vm_name} is no longer replicated")).vm(id));
    Ok(VmDisabled { uuid: id, name: vm_name, replica_left, ends_by_itself })
}

/// Returns true if this site protects or reports a VM without a replica, unless that VM is exempt.
fn is_replica_expected(state: &State) -> bool {
    let has_verdict = !state.vms.primaries.is_empty();
    has_verdict || state.peers.protection.is_some() || state.vm_records().guests().next().is_some()
}

/// Returns the replica of the VM `id`, which the operator called `vm`. Fails if this cluster has none.
pub(super) fn replica_to_move<'a>(state: &'a State, id: VmId, vm: &VmSelector) -> Result<&'a Replica, Refusal> {
    state.vm(id).replica().ok_or_else(|| {
        Refusal::new(Class::NotFound, codes::NO_REPLICA, format!("this site has no replica of {vm}"))
            .field("vm")
            .remedy(match state.vm(id).peer() {
                Some(site) => format!("run the command at the replica site, {site}"),
                None => "run `landfall vm enable VM --to SITE` to enable replication first".to_owned(),
            })
    })
}

/// Moves a replica to another node of this cluster.
pub async fn move_replica(context: &AgentContext, vm: &VmSelector, request: VmMove) -> Result<VmLocation, Refusal> {
    let node = &context.node;
    let id = resolve(node, vm).await?;
    let state = node.state();
    let replica = replica_to_move(&state, id, vm)?;
    let target = state.cluster.members.values().find(|member| member.node == request.to).ok_or_else(|| {
        let names: BTreeSet<&str> = state.cluster.members.values().map(|member| member.node.as_str()).collect();
        Refusal::not_found("node", request.to.as_str())
            .field("to")
            .remedy(format!("choose one of this site's hosts: {}", names.into_iter().collect::<Vec<_>>().join(", ")))
    })?;
    if replica.receiver() != target.id && state.vm(id).makes_own_points() {
        let message = format!(
            "{} is failed over and is running from its replica, so moving it requires a restart",
            replica.vm.name
        );
        let remedy = "add --restart to shut the VM down and start it on the new host without data loss";
        return Err(Refusal::new(Class::Refused, codes::FAILED_OVER, message).field("vm").remedy(remedy));
    }
    if replica.receiver() != target.id {
        if let Some(host) = member_view::placement_candidates(node, id).iter().find(|host| host.member == target.id) {
            placement::check_storable(host, replica, placement::largest_disk(&replica.vm.disks))?;
        }
        wait_for_initial_replication(node, replica, request.wait_seconds).await?;
        let has_copy = replica.in_sync.contains(&target.id);
        if has_copy && member_view::liveness(node).get(&target.id) != Some(&true) {
            let message = format!("{} has a copy of the replica, but does not answer", target.node);
            return Err(Refusal::new(Class::Unreachable, codes::NODE_UNREACHABLE, message)
                .field("to")
                .remedy("choose a host that `landfall node list` shows as up"));
        }
        let command = Command::Handover { vm: id, epoch: replica.epoch, to: Some(target.id) };
        if let (Outcome::Epoch(epoch), _) = node.proposer.commit(command).await?
            && epoch != replica.epoch
        {
            // The target was already in sync, so committing `Handover` completed the move without copying.
            let message = format!(
                "{} is now the replica host of {}; it already had every recovery point",
                target.node, replica.vm.name
            );
            let event = Happening::info("replica_moved", message).vm(id).node(&target.node);
            node.events.record(event.with("bytes", &0).with("epoch", &epoch));
            node.tasks.spawn(peers::announce_host(node.clone(), id, epoch));
        }
        if let Some(wait) = request.wait_seconds {
            wait_for_handover(node, id, target.id, wait).await?;
        }
    }
    let state = node.state();
    let replica = state.vm(id).replica().ok_or_else(|| Refusal::not_found("vm", &id.to_string()))?;
    let location = assignment::receiver_location(&state, replica)?;
    Ok(VmLocation { uuid: id, node: location.node, address: location.data, epoch: location.epoch })
}

/// Waits until the replica has a recovery point to transfer. Without `wait`, fails immediately if there is none.
async fn wait_for_initial_replication(
    node: &Node,
    replica: &Replica,
    wait: Option<WaitSeconds>,
) -> Result<(), Refusal> {
    if replica.acknowledged {
        return Ok(());
    }
    let Some(wait) = wait else {
        let message =
            format!("{} has no recovery point yet because its initial replication is running", replica.vm.name);
        return Err(Refusal::new(Class::Refused, codes::NO_POINT_YET, message)
            .field("vm")
            .remedy("add --wait to move the replica once the initial replication is complete"));
    };
    let vm = replica.vm.id;
    let mut state = node.consensus.watch_state();
    let copied = state.wait_for(|state| state.vm(vm).replica().is_none_or(|replica| replica.acknowledged));
    match timeout(wait.duration(), copied).await {
        Ok(_) => Ok(()),
        Err(_) => Err(timed_out("nothing was moved", "the initial replication is not complete", wait).remedy(
            "run `landfall vm show VM` to see the progress, and repeat the command once the VM has a \
                 recovery point",
        )),
    }
}

async fn wait_for_handover(node: &Node, vm: VmId, to: MemberId, wait: WaitSeconds) -> Result<(), Refusal> {
    let mut state = node.consensus.watch_state();
    let ended = state.wait_for(|state| {
        state.vm(vm).replica().is_none_or(|replica| replica.receiver() == to || replica.handover.is_none())
    });
    match timeout(wait.duration(), ended).await {
        Ok(Ok(state)) if state.vm(vm).replica().is_some_and(|replica| replica.receiver() == to) => Ok(()),
        Ok(_) => Err(Refusal::new(
            Class::Failed,
            codes::HANDOVER_ENDED,
            "the move was aborted, and the replica remains on its current host",
        )
        .remedy("run `landfall event tail` to see the reason, then try again")),
        Err(_) => Err(timed_out("the move has started", "the new host has not taken over the replica yet", wait)),
    }
}
