//! Adds `--extend-to` and `--move` to `site protect`. All sites are checked before anything is changed.

use landfall_api::shapes::site::SiteProtected;
use landfall_api::shapes::site::UnprotectedVm;
use landfall_api::shapes::third_site::ReplicaSites;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::SiteChange;
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::rule::{self, ENABLE_CONCURRENCY};
use super::third_site;
use crate::codes;
use crate::site::commands::resolve_all;
use crate::vms::context::AgentContext;

/// Runs `site protect`, and then sets the third site of the VMs that replicate to the rule's site.
pub async fn protect(context: &AgentContext, request: ReplicaSites) -> Result<SiteProtected, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    let ReplicaSites { protect, extend_to, moves, .. } = request;
    if extend_to.is_none() && !moves {
        let mut result = rule::protect(context, protect, false).await?;
        result.third_site = state.peers.rule_extension().filter(|far| **far != result.protection.to).cloned();
        return Ok(result);
    }
    if moves && protect.to.is_none() {
        return Err(Refusal::invalid("to", "", "with --move, specify the new replica site with --to"));
    }
    let near = rule::replica_site(&state, &protect)?;
    let far = extend_to.map(|text| third_site::parse(&state, &text)).transpose()?;
    let except = resolve_all(node, &protect.except, None).await?;
    let warnings = match &far {
        Some(Some(far)) => third_site::check_sites(context, &near, far).await?,
        Some(None) => Vec::new(),
        None => refuse_unstated_third_site(&state, &near, &except).map(|()| Vec::new())?,
    };
    let dry_run = protect.dry_run;
    let mut result = rule::protect(context, protect, moves).await?;
    result.warnings.extend(warnings);
    result.not_moved = result.unprotected.extract_if(.., |vm| state.vm(vm.uuid).primary().is_some()).collect();
    result.third_site =
        far.clone().unwrap_or_else(|| state.peers.rule_extension().filter(|far| **far != near).cloned());
    let Some(far) = far else { return Ok(result) };
    if !dry_run {
        node.proposer.commit_change(SiteChange::ExtendAll(far.clone())).await?;
    }
    let state = node.state();
    let replicated =
        state.vms.primaries.values().filter(|primary| primary.to == near).map(|primary| rule::list_entry(&primary.vm));
    let mut vms: Vec<UnprotectedVm> =
        replicated.chain(result.enabled.clone().into_iter().filter(|_| dry_run)).collect();
    let is_due = |vm: VmId| !except.contains(&vm) && !is_selftest(vm) && !state.vm(vm).is_failed_over();
    vms.retain(|vm| is_due(vm.uuid) && third_site::would_change(&state, vm.uuid, &near, far.as_ref()));
    vms.sort_by(|a, b| a.name.cmp(&b.name));
    for batch in vms.chunks_mut(ENABLE_CONCURRENCY) {
        let changes = batch.iter().map(|vm| Box::pin(change(context, vm.uuid, (&near, far.as_ref()), dry_run)));
        let results = futures_util::future::join_all(changes).await;
        batch.iter_mut().zip(results).for_each(|(vm, result)| vm.fault = result.err().map(Into::into));
    }
    result.not_extended = vms.extract_if(.., |vm| vm.fault.is_some()).collect();
    result.extended = vms.into_iter().map(|vm| vm.name).collect();
    Ok(result)
}

async fn change(
    context: &AgentContext,
    vm: VmId,
    (near, far): (&Fqdn, Option<&Fqdn>),
    dry_run: bool,
) -> Result<(), Refusal> {
    match far {
        _ if !dry_run => third_site::set(context, vm, far).await,
        Some(far) => third_site::refuse_earlier_site(context, vm, near, far).await,
        None => Ok(()),
    }
}

/// Fails if moving a VM to `to` would leave open what becomes of its third site.
fn refuse_unstated_third_site(state: &State, to: &Fqdn, except: &[VmId]) -> Result<(), Refusal> {
    let moving = state.vms.primaries.values().filter(|primary| primary.to != *to && !except.contains(&primary.vm.id));
    let mut cascades = moving.filter_map(|primary| Some((&primary.vm.name, state.vm(primary.vm.id).live_cascade()?)));
    let Some((name, cascade)) = cascades.find(|(_, cascade)| cascade.far != *to) else { return Ok(()) };
    let message = format!("{name} has the third site {}, and the command does not say what becomes of it", cascade.far);
    Err(Refusal::new(Class::Usage, codes::ALREADY_EXTENDED, message)
        .field("extend_to")
        .remedy(format!("add `--extend-to {}` to keep it, or `--extend-to off`", cascade.far)))
}
