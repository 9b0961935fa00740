//! Implements `site protect`, which sets the protection rule: replicate every VM, including VMs created later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::events::Happening;
use landfall_api::shapes::failure::ErrorBody;
use landfall_api::shapes::site::{SiteProtect, SiteProtected, SiteRule, UnprotectedVm};
use landfall_api::shapes::vm::RecoveryPoints;
use landfall_proto::id::{Fqdn, NodeName, VmId};
use landfall_proto::message::control::LocalVm;
use landfall_proto::model::{Action, Frequency, Primary, Protection, SiteChange, VmSpec};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;
use landfall_vm::launching::is_disk_of_guest;
use tokio::time::{Instant, sleep, timeout};

use super::{destination, estimate};
use crate::codes;
use crate::decide::site;
use crate::decide::site::replacement::{self, ElsewhereVm};
use crate::decide::vms::selection::refuse_several;
use crate::node::Node;
use crate::node::workers::Wake;
use crate::site::commands::resolve_all;
use crate::site::minutes;
use crate::site::names::pick_peer;
use crate::vms::actions::{initial_placement, port_check, relationships};
use crate::vms::census::{VmInventory, collect_full_inventory, collect_inventory, not_on_any_host_error};
use crate::vms::context::AgentContext;
use crate::vms::extension::claims;

/// Delay before a new VM is protected, by which time it is usually installed or deleted again.
const NEW_VM_DELAY_MINUTES: u64 = 10;
/// How long `site protect` waits for hosts to register as senders of the VMs before it returns anyway.
const CLAIM_WAIT: Duration = Duration::from_secs(3);
/// How long the command waits for a host that does not report its VMs.
const BUSY_HOST_WAIT: Duration = Duration::from_secs(60);
/// Maximum number of VMs for which replication is enabled concurrently.
pub(in crate::site) const ENABLE_CONCURRENCY: usize = 8;

pub(in crate::site) fn rule_status(rule: &Protection) -> SiteRule {
    SiteRule { to: rule.to.clone(), frequency_seconds: rule.frequency, recovery_points: rule.recovery_points }
}

/// Returns the VMs on reachable hosts that have no replica, sorted by name.
pub(in crate::site) async fn list_unprotected(node: &Node) -> Vec<UnprotectedVm> {
    filter_unprotected(&collect_inventory(node).await, &node.state())
}

/// Returns the VMs of `inventory` with their hosts, except the temporary ones of self-tests and test failovers.
pub(super) fn permanent_vms(inventory: &VmInventory) -> impl Iterator<Item = &(NodeName, LocalVm)> {
    let vms = inventory.vms.values().filter(|(_, local)| !is_selftest(local.vm.id));
    vms.filter(|(_, local)| local.fault.as_ref().is_none_or(|fault| fault.code != codes::TEST_VM))
}

fn filter_unprotected(inventory: &VmInventory, state: &State) -> Vec<UnprotectedVm> {
    let mut vms: Vec<UnprotectedVm> = permanent_vms(inventory)
        .filter(|(_, local)| state.vm(local.vm.id).peer().is_none())
        .map(|(_, local)| UnprotectedVm {
            uuid: local.vm.id,
            name: local.vm.name.to_string(),
            bytes: guest_bytes(&local.vm),
            is_exempt: state.vm(local.vm.id).is_exempt(),
            fault: local.fault.clone().filter(|fault| Code::of(fault) != Some(Code::NotMeasured)).map(Into::into),
        })
        .collect();
    vms.sort_by(|a, b| (&a.name, a.uuid).cmp(&(&b.name, b.uuid)));
    vms
}

/// Returns the number of recovery points in the current protection rule, or the default.
pub(in crate::site) fn effective_points(state: &State) -> u8 {
    state.peers.protection.as_ref().map_or(RecoveryPoints::STANDARD.get(), |rule| rule.recovery_points)
}

/// Returns a protection rule for the site `to`, with the current rule's settings or the defaults.
pub(in crate::site) fn effective_rule(state: &State, to: &Fqdn) -> Protection {
    let frequency = state.peers.protection.as_ref().map_or(Frequency::FiveMinutes, |rule| rule.frequency);
    Protection { to: to.clone(), frequency, recovery_points: effective_points(state) }
}

/// Returns the site to which `request` replicates the VMs.
pub(super) fn replica_site(state: &State, request: &SiteProtect) -> Result<Fqdn, Refusal> {
    let named = request.to.as_ref().or(state.peers.protection.as_ref().map(|rule| &rule.to));
    let sends = |cap: &Fqdn| state.vms.primaries.values().any(|primary| primary.to == *cap);
    pick_peer(state, named, "to", |cap| sends(cap) && !state.vm_records().is_only_tenant(cap))
}

/// Commits the protection rule, and enables replication for the existing VMs. With `moves`, also redirects those that
/// replicate to another site.
pub(super) async fn protect(
    context: &AgentContext,
    request: SiteProtect,
    moves: bool,
) -> Result<SiteProtected, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let to = replica_site(&state, &request)?;
    let mut rule = effective_rule(&state, &to);
    rule.frequency = request.frequency_seconds.unwrap_or(rule.frequency);
    rule.recovery_points = request.recovery_points.map_or(rule.recovery_points, |points| points.get());
    let inventory = collect_full_inventory(node).await;
    let unlisted_warning = unlisted_hosts_warning(&inventory);
    let except = resolve_all(node, &request.except, None).await?;
    let mut vms = filter_unprotected(&inventory, &state);
    vms.iter_mut().for_each(|vm| vm.is_exempt |= except.contains(&vm.uuid));
    let claimed = claims::unrecorded_claims(context, &Vec::from_iter(vms.iter().map(|vm| vm.uuid))).await;
    for (claim, vm) in vms.iter_mut().filter_map(|vm| Some((claimed.get(&vm.uuid)?, vm))) {
        vm.fault = Some(claim.error(std::slice::from_ref(&vm.name)).into());
    }
    let mut stranded = if request.to.is_some() { stranded_vms(context, &state, &to) } else { Vec::new() };
    stranded.retain(|vm| !except.contains(&vm.uuid));
    refuse_several(stranded.iter().filter_map(|vm| state.vm(vm.uuid).home())).map_err(|why| {
        why.field("except").remedy(format!("exclude the failed-over VMs that {to} must not receive with --except"))
    })?;
    // Without `--to`, the operator has not asked for another site, and may use several on purpose.
    let stays = |primary: &&Primary| {
        let is_handled = except.contains(&primary.vm.id) || stranded.iter().any(|entry| entry.uuid == primary.vm.id);
        request.to.is_some() && primary.to != to && !is_handled && !is_selftest(primary.vm.id)
    };
    let elsewhere: Vec<&Primary> = state.vms.primaries.values().filter(stays).collect();
    let describe = |primary: &&Primary| ElsewhereVm::new(&state, primary, guest_bytes(&primary.vm), &to);
    let described: Vec<ElsewhereVm> = elsewhere.iter().map(describe).collect();
    let mut warnings = replacement::warnings(&described, &to, estimate::average_limit(&state), moves);
    stranded.extend(elsewhere.iter().filter(|_| moves).map(|primary| list_entry(&primary.vm)));
    let replicated =
        state.vms.primaries.keys().filter(|vm| stranded.iter().all(|entry| entry.uuid != **vm)).count() as u32;
    destination::check_other_sites(context, &mut stranded, &to, &mut warnings).await;
    vms.splice(..0, stranded);
    reject_over_limit(&state, &to, &mut vms);
    if !request.dry_run {
        for vm in except {
            node.proposer.commit_change(SiteChange::Exempt(vm)).await?;
        }
        node.proposer.commit_change(SiteChange::Protect(Some(rule.clone()))).await?;
        enable_with_retries(context, &rule, inventory, &mut vms).await;
    }
    let (enabled, unprotected): (Vec<_>, _) = vms.into_iter().partition(is_eligible);
    let failback_warning = state
        .site()
        .permit(&to)
        .err()
        .map(|why| format!("the VMs would be unable to fail back after a failover: {why}"));
    let is_failed_over = enabled.iter().any(|vm| state.vm(vm.uuid).is_failed_over());
    let final_warning = is_failed_over.then(|| {
        format!(
            "the failovers become final and can no longer be cancelled. The VMs keep their recovery points here until \
             {to} has one. Their home site does not change; run {} later to move them back",
            Action::SiteFailback.bare()
        )
    });
    warnings.extend(failback_warning.into_iter().chain(final_warning).chain(unlisted_warning));
    Ok(SiteProtected {
        protection: rule_status(&rule),
        enabled,
        replicated,
        unprotected,
        warnings,
        third_site: None,
        extended: Vec::new(),
        not_extended: Vec::new(),
        not_moved: Vec::new(),
    })
}

/// Returns a warning if VMs may be missing from `inventory`, which would otherwise pass for the whole site.
fn unlisted_hosts_warning(inventory: &VmInventory) -> Option<String> {
    let hosts: Vec<&str> = inventory.unlisted_hosts.iter().map(|host| host.as_str()).collect();
    (!hosts.is_empty()).then(|| {
        format!(
            "the VMs on {} could not be listed, so some of them may have no replica; check `landfall node list`, \
             then repeat this command",
            hosts.join(", ")
        )
    })
}

fn is_eligible(vm: &UnprotectedVm) -> bool {
    !vm.is_exempt && vm.fault.is_none()
}

fn is_lost(context: &AgentContext, site: &Fqdn) -> bool {
    !context.node.state().peers.contains(site) || context.monitor.is_cut_off(site)
}

/// Returns the VMs to redirect to `to`: those that failed over from another site, or replicate to a lost site.
fn stranded_vms(context: &AgentContext, state: &State, to: &Fqdn) -> Vec<UnprotectedVm> {
    let failed_over = state.failovers().filter(|vm| vm.failover().is_some());
    let local = failed_over.chain(state.vms.primaries.keys().map(|vm| state.vm(*vm)));
    let is_stranded = |vm: &VmRecord<'_>| {
        let peer = state.vm(vm.id).destination().or(vm.peer());
        peer.is_some_and(|peer| peer != to && (vm.is_failed_over() || is_lost(context, peer)))
    };
    local.filter(|vm| is_stranded(vm) && !is_selftest(vm.id)).filter_map(|vm| vm.spec()).map(list_entry).collect()
}

/// Describes `vm` for the lists in the command's response.
pub(super) fn list_entry(vm: &VmSpec) -> UnprotectedVm {
    UnprotectedVm { uuid: vm.id, name: vm.name.to_string(), bytes: guest_bytes(vm), is_exempt: false, fault: None }
}

fn guest_bytes(vm: &VmSpec) -> u64 {
    let guest_disks = vm.disks.iter().filter(|disk| is_disk_of_guest(disk.target.as_str()));
    guest_disks.fold(0, |sum, disk| sum.saturating_add(disk.bytes))
}

/// Sets an error on the `vms` that would exceed the number of VMs that one site failover can start.
fn reject_over_limit(state: &State, to: &Fqdn, vms: &mut [UnprotectedVm]) {
    let limit = landfall_proto::model::SiteRun::VMS_MAX;
    let replicated_count = state.vms.primaries.values().filter(|primary| primary.to == *to).count();
    let refusal = Refusal::new(
        Class::Refused,
        codes::RUN_TOO_LARGE,
        format!("a site failover to {to} is limited to {limit} VMs"),
    );
    let refusal = refusal.remedy(site::RUN_LIMIT_REMEDY);
    for vm in vms.iter_mut().filter(|vm| is_eligible(vm)).skip(limit.saturating_sub(replicated_count)) {
        vm.fault = Some(refusal.clone().into());
    }
}

/// Enables replication for `vms`. A busy host may report a VM late or with a transient error, so such VMs are retried
/// as long as each pass enables at least one VM, or for `BUSY_HOST_WAIT` if a VM is not reported yet.
async fn enable_with_retries(
    context: &AgentContext,
    rule: &Protection,
    mut inventory: VmInventory,
    vms: &mut [UnprotectedVm],
) {
    let (node, mut progress_at) = (&context.node, Instant::now());
    let mut pending: Vec<&mut UnprotectedVm> = vms.iter_mut().filter(|vm| !vm.is_exempt).collect();
    loop {
        enable_all(context, rule, &inventory, &mut pending).await;
        let has_enabled = pending.iter().any(|vm| is_eligible(vm));
        let has_fault_at_host = |vm: VmId| inventory.vms.get(&vm).is_some_and(|(_, local)| local.fault.is_some());
        pending.retain(|vm| !is_eligible(vm) && (is_unreported(vm) || has_fault_at_host(vm.uuid)));
        if has_enabled {
            progress_at = Instant::now();
        } else if pending.iter().any(|vm| is_unreported(vm)) && progress_at.elapsed() < BUSY_HOST_WAIT {
            sleep(Duration::from_secs(1)).await;
        } else {
            return;
        }
        if pending.is_empty() {
            return;
        }
        inventory = collect_inventory(node).await;
        // Another command may have enabled replication for the VM in the meantime.
        pending.extract_if(.., |vm| node.state().vm(vm.uuid).primary().is_some()).for_each(|vm| vm.fault = None);
        let mut current = filter_unprotected(&inventory, &node.state());
        current.retain(|vm| pending.iter().any(|entry| entry.uuid == vm.uuid));
        reject_over_limit(&node.state(), &rule.to, &mut current);
        for vm in &mut pending {
            let unlisted = || Some(not_listed_error(vm.uuid).into());
            vm.fault =
                current.iter().find(|entry| entry.uuid == vm.uuid).map_or_else(unlisted, |entry| entry.fault.clone());
        }
    }
}

fn not_listed_error(vm: VmId) -> Refusal {
    not_on_any_host_error(vm).remedy("check the VM's host with `landfall node list`, then repeat the command")
}

/// Returns true if the host of `vm` has not yet listed or measured the VM.
fn is_unreported(vm: &UnprotectedVm) -> bool {
    let is_missing = |fault: &ErrorBody| fault.class == Class::NotFound && fault.field.as_deref() == Some("vm");
    vm.fault.as_ref().is_some_and(|fault| fault.code == Code::NotMeasured.word() || is_missing(fault))
}

/// Enables replication for the eligible `vms`, and stores any error in the VM's `fault`. All VMs share one `inventory`.
async fn enable_all(
    context: &AgentContext,
    rule: &Protection,
    inventory: &VmInventory,
    vms: &mut [&mut UnprotectedVm],
) {
    let node = &context.node;
    let is_local = |vm: VmId| inventory.vms.get(&vm).is_some_and(|(host, _)| *host == node.name);
    let ports = match vms.iter().find(|vm| is_eligible(vm) && is_local(vm.uuid)) {
        Some(vm) => port_check::check_data_ports(&context.node, vm.uuid, &rule.to).await,
        None => Ok(()),
    };
    let is_moved =
        |vm: VmId| node.state().vm(vm).primary().is_some_and(|old| old.to != rule.to && !is_lost(context, &old.to));
    let enable_vm = async |vm: VmId| {
        ports.clone().or_else(|closed| if is_local(vm) { Err(closed) } else { Ok(()) })?;
        let fault = inventory.vms.get(&vm).and_then(|(_, local)| local.fault.clone());
        fault.filter(|fault| Code::of(fault) == Some(Code::NotMeasured)).map_or(Ok(()), Err)?;
        match node.state().vm(vm).has_vm_itself() {
            true if is_moved(vm) => destination::move_to(context, vm, &rule.to).await,
            true => destination::reroute(context, vm, &rule.to, false).await,
            false => enable(context, rule, vm, inventory.vms.get(&vm)).await,
        }
    };
    let mut eligible: Vec<_> = vms.iter_mut().filter(|vm| is_eligible(vm)).collect();
    for batch in eligible.chunks_mut(ENABLE_CONCURRENCY) {
        let results = join_all(batch.iter().map(|vm| Box::pin(enable_vm(vm.uuid)))).await;
        batch.iter_mut().zip(results).for_each(|(vm, result)| vm.fault = result.err().map(Into::into));
    }
    // Wait for hosts to register as senders. Until then, a VM's status would show it as not found on any host.
    let are_claimed = |state: &Arc<State>| {
        eligible.iter().all(|vm| state.vm(vm.uuid).primary().is_none_or(|primary| primary.sender.is_some()))
    };
    drop(timeout(CLAIM_WAIT, node.consensus.watch_state().wait_for(are_claimed)).await);
}

pub(in crate::site) async fn enable_one(context: &AgentContext, rule: &Protection, vm: VmId) -> Result<(), Refusal> {
    port_check::check_data_ports(&context.node, vm, &rule.to).await?;
    Box::pin(enable(context, rule, vm, None)).await
}

/// Enables replication for `vm`, preserving its earlier point count and disk exclusions. `known_vm` avoids a new
/// lookup.
async fn enable(
    context: &AgentContext,
    rule: &Protection,
    vm: VmId,
    known_vm: Option<&(NodeName, LocalVm)>,
) -> Result<(), Refusal> {
    let former = context.node.state().vm(vm).former_options().cloned();
    let points = initial_placement::existing_retention(context, vm, &rule.to, RecoveryPoints::default())
        .await?
        .get()
        .max(rule.recovery_points);
    let mut request = destination::enable_request(&rule.to, rule.frequency, points)?;
    let (host, local) = match known_vm.filter(|(_, local)| local.fault.is_none()) {
        Some(known_vm) => known_vm.clone(),
        None => relationships::inspected_vm(&context.node, &vm.into(), vm, &request).await?,
    };
    request.exclude = former.map(|former| former.excluded).unwrap_or_default();
    request.exclude.retain(|target| local.vm.disks.iter().any(|disk| disk.target == *target));
    relationships::start_replication(context, &host, &local, &request).await.map(drop)
}

/// Starts the worker on the leader that protects new VMs. A failed VM is retried after the same delay as a new VM.
pub(in crate::site) fn start(context: &AgentContext) {
    let wake = Wake::after(minutes(&context.node, 1)).while_owner().only_if(|state| state.peers.protection.is_some());
    context
        .node
        .start_worker("new-vms", wake, context, |context, first_seen| Box::pin(protect_new_vms(context, first_seen)));
}

async fn protect_new_vms(context: &AgentContext, first_seen: &mut BTreeMap<VmId, Instant>) {
    let node = &context.node;
    let mut vms = list_unprotected(node).await;
    let state = node.state();
    state.peers.protection.iter().for_each(|rule| reject_over_limit(&state, &rule.to, &mut vms));
    first_seen.retain(|vm, _| vms.iter().any(|listed_vm| listed_vm.uuid == *vm));
    for vm in vms.iter().filter(|vm| vm.fault.is_none()) {
        let (state, since) = (node.state(), first_seen.entry(vm.uuid).or_insert_with(Instant::now));
        let rule = state.peers.protection.as_ref().filter(|_| state.vm(vm.uuid).is_under_rule());
        let Some(rule) = rule.filter(|_| since.elapsed() >= minutes(node, NEW_VM_DELAY_MINUTES)) else { continue };
        *since = Instant::now();
        if let Err(refusal) = enable_one(context, rule, vm.uuid).await {
            node.events.record(
                Happening::warning(
                    "vm_unprotected",
                    format!("could not enable replication for {} (will retry): {refusal}", vm.name),
                )
                .vm(vm.uuid),
            );
        }
    }
    super::third_site::extend_new_vms(context).await;
}
