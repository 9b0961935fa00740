//! Implements `--extend-to`, which gives a VM a third site or takes it away.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::third_site::VmExtended;
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::extension::{ExtensionAnswer, ExtensionRequest, ExtensionStep};
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::destination;
use crate::codes;
use crate::decide::vms::hops::awaits_extension;
use crate::site::names::{find_site, join_caps};
use crate::vms::census::resolve;
use crate::vms::context::AgentContext;
use crate::vms::extension::ask_site;
use crate::vms::extension::claims::ask_afresh;

/// How long another site may take to confirm its pairings.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the paired site that the value of `--extend-to` names, or `None` for `off`.
pub(super) fn parse(state: &State, text: &str) -> Result<Option<Fqdn>, Refusal> {
    if text.trim().eq_ignore_ascii_case("off") {
        return Ok(None);
    }
    let site = find_site(state, text.trim()).filter(|site| state.peers.contains(*site)).ok_or_else(|| {
        let remedy = format!(
            "specify `off` or a paired site ({}); to pair with another, run `landfall peer invite --authorize` there",
            join_caps(state.peers.keys())
        );
        Refusal::invalid("extend_to", text, &remedy)
    })?;
    Ok(Some(site.clone()))
}

/// Fails unless `near` can forward this site's VMs to `far`, and they could fail back from there. Returns warnings.
pub(super) async fn check_sites(context: &AgentContext, near: &Fqdn, far: &Fqdn) -> Result<Vec<String>, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    if near == far {
        let remedy = format!("name a site other than {near}, which is the replica site");
        return Err(Refusal::invalid("extend_to", far.as_str(), &remedy));
    }
    state.site().check_cascade_levels(near, far)?;
    state.site().permit(far).map_err(|why| Refusal {
        message: format!("the VMs could not fail back from {far}: {}", why.message),
        ..why
    })?;
    let ask = |site, other: &Fqdn| ask_site(node, site, ExtensionRequest::CheckPairing(other.clone()), CHECK_TIMEOUT);
    let (at_near, at_far) = tokio::join!(ask(near, far), ask(far, near));
    let keeps_days = at_near.and(at_far)? == ExtensionAnswer::Paired { keeps_days: true };
    Ok(Vec::from_iter((!keeps_days).then(|| {
        format!(
            "{far} keeps no daily recovery points, so a compromised {near} could displace all of its points; run \
             `landfall settings set keep_days=7` at {far}"
        )
    })))
}

/// Returns true if making `far` the third site of `vm`, whose replica site is `near`, would change anything.
pub(super) fn would_change(state: &State, vm: VmId, near: &Fqdn, far: Option<&Fqdn>) -> bool {
    state.vm(vm).live_cascade().map(|cascade| (&cascade.near, &cascade.far)) != far.map(|far| (near, far))
}

/// Fails while an earlier third site of `vm` may still have its replica. The sites would no longer ask it for its claims.
pub(super) async fn refuse_earlier_site(
    context: &AgentContext,
    vm: VmId,
    near: &Fqdn,
    far: &Fqdn,
) -> Result<(), Refusal> {
    let state = context.node.state();
    let earlier = state.vm(vm).extension().map(|row| &row.cascade.far);
    let Some(earlier) = earlier.filter(|site| ![near, far].contains(site) && state.peers.contains(*site)) else {
        return Ok(());
    };
    let views = ask_afresh(&context.node, &[vm], |_, site| site == earlier).await;
    let mut reports = views.values().flat_map(|view| &view.report);
    if reports.any(|report| !report.has_replica && report.captured_at.is_none() && report.claim.is_none()) {
        return Ok(());
    }
    let message = format!("the VM's earlier third site, {earlier}, may still have a replica of it");
    Err(Refusal::new(Class::Refused, codes::ALREADY_EXTENDED, message).field("extend_to").remedy(format!(
        "run `landfall vm set {vm} --extend-to off` here, and `landfall vm disable {vm}` at {earlier} if it retains \
         recovery points; if that site is lost, run `landfall peer remove {earlier}`"
    )))
}

/// Makes `far` the third site of the primary `vm`, or removes it. Places the replica first, so that a rejection leaves no
/// state behind.
pub(super) async fn set(context: &AgentContext, vm: VmId, far: Option<&Fqdn>) -> Result<(), Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let step = far.map_or(ExtensionStep::Off, |far| ExtensionStep::Extend(far.clone()));
    state.check_extension_step(vm, &step, node.outside.clock.wall())?;
    if let Some((far, near)) = far.zip(state.vm(vm).peer()) {
        refuse_earlier_site(context, vm, near, far).await?;
        if state.vm(vm).live_cascade().is_none_or(|cascade| !cascade.has_replica_site(far)) {
            destination::place_replica(context, &state, vm, far).await?;
        }
    }
    node.proposer.commit_change(step.change(vm)).await?;
    let name = state.vm(vm).spec().map_or(vm.to_string(), |spec| spec.name.to_string());
    let message =
        far.map_or(format!("{name} no longer has a third site"), |far| format!("{name} is now extended to {far}"));
    node.events.record(Happening::info("third_site", message).vm(vm).node(&node.name));
    Ok(())
}

/// Implements `vm set --extend-to`.
pub async fn set_for_vm(context: &AgentContext, selector: &VmSelector, extend_to: &str) -> Result<VmExtended, Refusal> {
    let (vm, state) = (resolve(&context.node, selector).await?, context.node.state());
    let primary = state.vm(vm).primary().ok_or_else(|| {
        let remedy = match state.vm(vm).peer() {
            Some(home) => format!("run the command at the VM's primary site, {home}"),
            None => "run `landfall vm enable VM --to SITE` first".to_owned(),
        };
        Refusal::new(Class::NotFound, codes::NOT_REPLICATED, format!("this site does not replicate {selector}"))
            .field("vm")
            .remedy(remedy)
    })?;
    let mut result = VmExtended::new(vm, primary.vm.name.to_string(), primary.to.clone());
    result.third_site = parse(&state, extend_to)?;
    if let Some(far) = &result.third_site {
        result.warnings = check_sites(context, &primary.to, far).await?;
    }
    set(context, vm, result.third_site.as_ref()).await.map(|()| result)
}

/// Extends the VMs that the protection rule covers and that have never had a third site, such as new ones.
pub(super) async fn extend_new_vms(context: &AgentContext) {
    let state = context.node.state();
    let Some((far, rule)) = state.peers.rule_extension().zip(state.peers.protection.as_ref()) else { return };
    let is_due = |vm: VmId| state.vm(vm).peer() == Some(&rule.to) && awaits_extension(&state, vm);
    for vm in state.vms.primaries.keys().copied().filter(|vm| is_due(*vm) && !context.monitor.is_cut_off(far)) {
        if let Err(refusal) = Box::pin(set(context, vm, Some(far))).await {
            tracing::info!(%vm, %far, %refusal, "could not extend a VM to the third site yet");
        }
    }
}
