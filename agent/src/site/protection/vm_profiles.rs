//! Records the profile of each replicated VM (memory, vCPUs, networks and shutdown time) and its boot settings, so that
//! the replica site can plan a failover without the primary site.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::shapes::site::{BootSet, VmBoot};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::Refusal;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::site::SiteRequest;
use landfall_proto::model::{Attachment, Boot, Profile, SiteChange};
use landfall_store::State;
use landfall_vm::service::{PACEMAKER, VmReport, VmRole, VmState};
use landfall_vm::site::{GuestQuestion, VmResources};
use tokio::time::Instant;

use crate::codes;
use crate::decide::send::disk_size::needs_operator;
use crate::decide::site::capacity::NodeCapacity;
use crate::failover::last_written;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, network::rpc};
use crate::site::{ask_peer, minutes};
use crate::vms::census::{not_replicated_error, resolve};
use crate::vms::context::AgentContext;

/// How often to check this host's VMs for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a request to the other site.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Sets a VM's boot order and probe port (`vm set --order --port`). Updates the other site first, so that both agree.
pub async fn set_boot(context: &AgentContext, vm: &VmSelector, request: BootSet) -> Result<VmBoot, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let record = state.vm(resolve(node, vm).await?);
    let (spec, peer) = record.spec().zip(record.peer()).ok_or_else(|| not_replicated_error(vm))?;
    let before = state.vm(spec.id).boot();
    let port = request.port.map_or(before.port, |port| Some(port).filter(|port| *port > 0));
    let boot = Boot { order: request.order.unwrap_or(before.order), port };
    boot.check()?;
    // Skip an unreachable peer, so that the boot order can be changed during a disaster.
    if state.peers.contains(peer) && !context.monitor.is_cut_off(peer) {
        ask_peer(node, peer, &rpc::site_done(SiteRequest::Boot(spec.id, boot)), PEER_TIMEOUT).await?;
    }
    node.proposer.commit_change(SiteChange::Boot(spec.id, boot)).await?;
    Ok(VmBoot { uuid: spec.id, name: spec.name.to_string(), order: boot.order, port })
}

/// The observed state of one VM on this host, used to detect changes.
#[derive(PartialEq)]
struct ObservedVm {
    vm: VmId,
    state: VmState,
    is_sent: bool,
    is_stuck: bool,
}

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct WorkerState {
    previous: Vec<ObservedVm>,
    /// When to query the VM service again even if nothing has changed.
    refresh_at: Option<Instant>,
    address_polls: BTreeMap<VmId, (Instant, u32)>,
}

/// Starts the worker that computes this host's spare capacity and commits profile changes of the VMs that it sends.
pub(in crate::site) fn start(context: &AgentContext) {
    context.node.start_worker("profiles", Wake::every(CHECK_INTERVAL), context, |context, worker| {
        Box::pin(update_profiles(context, worker))
    });
}

async fn update_profiles(context: &AgentContext, worker: &mut WorkerState) {
    let WorkerState { previous, refresh_at, address_polls } = worker;
    let node = &context.node;
    let Ok(service) = node.vms.service() else { return };
    let (state, Some(reports)) = (node.state(), node.vms.vms()) else { return };
    let is_sent = |vm: VmId| state.vm(vm).primary().is_some_and(|primary| primary.sender == Some(node.me));
    let local_vms = || reports.iter().filter(|report| matches!(report.role, VmRole::Primary | VmRole::FailedOver));
    let is_stuck = |vm| {
        context.senders.peer_sender_status(vm).and_then(|sender| sender.fault).as_ref().is_some_and(needs_operator)
    };
    let current: Vec<_> = local_vms()
        .map(|report| ObservedVm {
            vm: report.vm.id,
            state: report.state,
            is_sent: is_sent(report.vm.id),
            is_stuck: is_stuck(report.vm.id),
        })
        .collect();
    if current == *previous && Some(Instant::now()) < *refresh_at {
        return;
    }
    let Ok(resources) = service.resources().await else { return };
    let running: BTreeSet<VmId> =
        local_vms().filter(|entry| entry.state == VmState::Running).map(|entry| entry.vm.id).collect();
    let used_memory = resources.vms.iter().filter(|vm| running.contains(&vm.vm)).map(|vm| vm.memory).sum();
    *node.vms.offer.lock() =
        (resources.memory > 0).then(|| NodeCapacity::new(resources.memory, used_memory, resources.threads));
    address_polls.retain(|vm, _| running.contains(vm));
    for report in local_vms().filter(|report| is_sent(report.vm.id)) {
        let (vm, old_profile) = (report.vm.id, state.vm(report.vm.id).plan().map(|plan| &plan.profile));
        let has_run = previous.iter().any(|observed| observed.vm == vm && observed.state == VmState::Running);
        let needs = resources.vms.iter().find(|needs| needs.vm == vm);
        let mut profile = build_profile(node, report, needs, old_profile, has_run).await;
        if report.state == VmState::Running {
            look_up_addresses(node, vm, &mut profile, address_polls.entry(vm).or_insert((Instant::now(), 0))).await;
        }
        if old_profile.map_or(profile != Profile::default(), |old_profile| *old_profile != profile) {
            drop(node.proposer.commit_change(SiteChange::Profile(vm, profile)).await);
        }
    }
    let notes = service.notes().await;
    for ObservedVm { vm, is_stuck, .. } in current.iter().filter(|observed| observed.is_sent) {
        let is_transient = notes.as_ref().ok().map(|notes| {
            notes.iter().any(|entry| entry.vm == *vm && [codes::VM_TRANSIENT, PACEMAKER].contains(&&*entry.code))
        });
        record_flags(node, &state, *vm, *is_stuck, is_transient).await;
    }
    *previous = current;
    *refresh_at = Some(Instant::now() + minutes(node, 1));
}

/// Commits changes to two flags that only the VM's sender knows: whether replication is stuck until an operator acts,
/// and whether the VM is transient (`None` if unknown). A failed commit is retried within a minute.
async fn record_flags(node: &Node, state: &State, vm: VmId, is_stuck: bool, is_transient: Option<bool>) {
    let stuck = (is_stuck != state.vm(vm).is_stuck()).then_some(SiteChange::Stuck(vm, is_stuck));
    let transient =
        is_transient.filter(|flag| *flag != state.vm(vm).is_transient()).map(|flag| SiteChange::Transient(vm, flag));
    for change in stuck.into_iter().chain(transient) {
        drop(node.proposer.commit_change(change).await);
    }
}

async fn build_profile(
    node: &Node,
    report: &VmReport,
    needs: Option<&VmResources>,
    old_profile: Option<&Profile>,
    has_run: bool,
) -> Profile {
    let now = node.outside.clock.wall();
    let off_since = match old_profile {
        _ if report.state == VmState::Running => None,
        Some(old_profile) => old_profile.off_since.or(Some(now)),
        None if has_run => Some(now),
        None => {
            let images = report.images.clone();
            let written_at: Option<UnixMillis> = blocking(move || Ok(last_written(&images))).await.ok().flatten();
            Some(written_at.map_or(now, |written_at| written_at.min(now)))
        }
    };
    let to_attachment = |(mac, network): &(String, String)| {
        let old_adapter =
            old_profile.iter().flat_map(|old_profile| &old_profile.adapters).find(|adapter| adapter.mac == *mac);
        Attachment {
            mac: mac.clone(),
            network: network.clone(),
            addresses: old_adapter.map(|adapter| adapter.addresses.clone()).unwrap_or_default(),
        }
    };
    let (memory, processors) = needs.map_or((0, 0), |needs| (needs.memory, needs.processors));
    Profile {
        memory,
        processors,
        adapters: needs.iter().flat_map(|needs| &needs.networks).map(to_attachment).collect(),
        off_since,
    }
    .bounded()
}

/// Updates the guest's IP addresses in `profile`, keeping the old addresses if none are found. Backs off exponentially,
/// because a guest usually gets its addresses soon after it starts.
async fn look_up_addresses(node: &Node, vm: VmId, profile: &mut Profile, (due, count): &mut (Instant, u32)) {
    let Some(service) = node.vms.service().ok().filter(|_| !profile.adapters.is_empty() && *due <= Instant::now())
    else {
        return;
    };
    (*due, *count) = (Instant::now() + minutes(node, 1 << (*count).min(6)), *count + 1);
    let guest =
        service.guest(vm, &GuestQuestion { addresses: true, ..GuestQuestion::default() }).await.unwrap_or_default();
    for adapter in &mut profile.adapters {
        let reported = guest.addresses.iter().filter(|(mac, _)| *mac == adapter.mac).map(|(_, address)| *address);
        let reported: Vec<_> = reported.take(4).collect();
        adapter.addresses = if reported.is_empty() { std::mem::take(&mut adapter.addresses) } else { reported };
    }
}
