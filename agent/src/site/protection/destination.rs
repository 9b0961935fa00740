//! Changes the site that a VM replicates to. The new site may have an old copy of the VM, an earlier replica, or
//! nothing.

use std::time::Duration;

use landfall_api::shapes::site::UnprotectedVm;
use landfall_api::shapes::vm::VmEnable;
use landfall_proto::extension::ExtensionStep;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{HistoryStep, OldCopy};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::decide::vms::claims::check_new_destination;
use crate::decide::vms::verb::history_command;
use crate::node::network::rpc;
use crate::site::ask_peer;
use crate::vms::actions::lost_instances::ensure_instance_intact;
use crate::vms::actions::old_copy::{ReplicaSiteCheck, retry_until_yielded};
use crate::vms::actions::{failover::split_brain, initial_placement};
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;
use crate::vms::extension::{claims, plan_checks};
use crate::vms::status::file_locations;

/// Timeout for the other site's reply, for which that site queries the host with the old copy.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the site that has the `old` copy to keep a replica in its place. With `dry_run`, only checks for blockers.
async fn request_reversal(
    context: &AgentContext,
    vm: VmId,
    old: &OldCopy,
    dry_run: bool,
) -> Result<ReplicaSiteCheck, Refusal> {
    let request = rpc::reverse(vm, old.back, old.parent, dry_run);
    ask_peer(&context.node, &old.site, &request, PEER_TIMEOUT).await.map(ReplicaSiteCheck::from_blockers)
}

pub(in crate::site) async fn probe_site(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    to: &Fqdn,
) -> Result<ReplicaSiteCheck, Refusal> {
    let Some(old) = state.vm(vm).old_copy_at(to) else {
        return Ok(ReplicaSiteCheck { has_old_copy: false, blockers: Vec::new() });
    };
    match request_reversal(context, vm, &old, true).await {
        Err(why) if why.code == codes::NOT_ALLOWED => {
            Ok(ReplicaSiteCheck { has_old_copy: false, blockers: vec![third_site_error(vm, to)] })
        }
        answer => answer,
    }
}

fn third_site_error(vm: VmId, to: &Fqdn) -> Refusal {
    Refusal::new(Class::Refused, codes::OTHER_PEER, format!("{to} already replicates this VM with a third site"))
        .remedy(format!(
            "if `landfall vm list` at {to} shows a replica, run `landfall vm disable {vm}` at {to}; otherwise run \
         `landfall authorization add` at {to} to put this site in the third site's trust group"
        ))
}

/// Asks the site `to` to place a replica of `vm`, if it has none yet. Sends no disk data.
pub(in crate::site) async fn place_replica(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    to: &Fqdn,
) -> Result<(), Refusal> {
    let record = state.vm(vm);
    let from_primary = record.primary().map(|entry| (&entry.vm, entry.frequency, entry.recovery_points, entry.sender));
    let from_replica =
        record.replica().map(|entry| (&entry.vm, entry.frequency, entry.recovery_points, Some(entry.host)));
    let (spec, frequency, points, host) =
        from_primary.or(from_replica).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
    let images = match host {
        Some(host) => file_locations::images_on(context, &member_name(state, host), vm).await,
        None => Vec::new(),
    };
    initial_placement::place_replica(context, &enable_request(to, frequency, points)?, spec, &images).await.map(drop)
}

/// Returns true if `to` has the replica of the primary `vm`, or will get it from its sender. A third site refuses a
/// placement until it has learned that it is the destination.
fn has_replica_at(state: &State, vm: VmId, to: &Fqdn) -> bool {
    let is_in_cascade = state
        .vm(vm)
        .live_cascade()
        .is_some_and(|cascade| cascade.has_replica_site(to) && state.cap() == Some(&cascade.home));
    state.vm(vm).primary().is_some_and(|primary| primary.to == *to || is_in_cascade)
}

/// Sets an error on those `vms` whose other sites stand in the way of making `to` their destination.
pub(super) async fn check_other_sites(
    context: &AgentContext,
    vms: &mut [UnprotectedVm],
    to: &Fqdn,
    warnings: &mut Vec<String>,
) {
    let (node, ids) = (&context.node, vms.iter().map(|vm| vm.uuid).collect::<Vec<_>>());
    let before = node.state();
    let (mut checks, views) = tokio::join!(
        plan_checks::check_transfers(node, &ids, to),
        claims::ask_afresh(node, &ids, |_, site| site == to)
    );
    // An operator may just have cleared the outage mark that bars the VM.
    claims::update_bars(node, &before, &views).await;
    let state = node.state();
    checks.extend(views.iter().map(|((vm, _), view)| (*vm, check_new_destination(&state, *vm, to, view))));
    for (id, check) in checks {
        let new_warnings: Vec<String> =
            check.warnings.into_iter().filter(|warning| !warnings.contains(warning)).collect();
        warnings.extend(new_warnings);
        if let Some((vm, why)) = vms.iter_mut().find(|vm| vm.uuid == id).zip(check.blocker) {
            vm.fault = Some(why.into());
        }
    }
}

/// Makes `to` the destination of the primary `vm` in place of a site that is still in service.
pub(super) async fn move_to(context: &AgentContext, vm: VmId, to: &Fqdn) -> Result<(), Refusal> {
    let (node, step) = (&context.node, ExtensionStep::Move(to.clone()));
    node.state().check_extension_step(vm, &step, node.outside.clock.wall())?;
    prepare_destination(context, vm, to, false).await?;
    node.proposer.commit_change(step.change(vm)).await
}

/// Builds a request to enable replication with default options.
pub(in crate::site) fn enable_request(
    to: &Fqdn,
    frequency: landfall_proto::model::Frequency,
    points: u8,
) -> Result<VmEnable, Refusal> {
    Ok(VmEnable {
        to: to.clone(),
        frequency_seconds: frequency,
        recovery_points: Some(u64::from(points).try_into()?),
        start_at: None,
        limit: None,
        exclude: Vec::new(),
        take_over: false,
        untracked: false,
        decrypted: false,
        wait_seconds: None,
    })
}

/// Makes `to` the replication destination of `vm`. With `is_home`, also makes `to` the VM's home site, and stops an old
/// copy that is running at that site.
pub(in crate::site) async fn reroute(
    context: &AgentContext,
    vm: VmId,
    to: &Fqdn,
    is_home: bool,
) -> Result<(), Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let step = if is_home { HistoryStep::Rehome(to.clone()) } else { HistoryStep::Redirect(to.clone()) };
    state.check_history(vm, &step)?;
    ensure_instance_intact(context, &state, vm).await?;
    prepare_destination(context, vm, to, is_home).await?;
    node.proposer.commit(history_command(vm, step)).await.map(drop)
}

/// Has the site `to` turn its old copy of `vm` into a replica, or place one.
async fn prepare_destination(context: &AgentContext, vm: VmId, to: &Fqdn, is_home: bool) -> Result<(), Refusal> {
    let state = context.node.state();
    let mut has_replica = has_replica_at(&state, vm, to);
    if let Some((old, peer)) = state.vm(vm).old_copy_at(to).zip(state.peers.get(to)) {
        if is_home && old.back.branch {
            let yield_result =
                split_brain::ask_peer_to_yield(context, peer, vm, (old.back.id, old.parent, old.back.point)).await;
            yield_result.or_else(|why| if why.class == Class::NotFound { Ok(()) } else { Err(why) })?;
        }
        let send_request = || request_reversal(context, vm, &old, false);
        // Retry while the other site is still releasing its old copy. A failback repeats the whole step instead.
        let ReplicaSiteCheck { has_old_copy, blockers } =
            if is_home { send_request().await? } else { retry_until_yielded(send_request).await? };
        blockers.into_iter().next().map_or(Ok(()), Err)?;
        has_replica |= has_old_copy;
    }
    if has_replica { Ok(()) } else { place_replica(context, &state, vm, to).await }
}
