//! Implements `site resolve`, which runs `failover resolve` for the VMs of a site.

mod three_sites;

use landfall_api::shapes::failover::{FailoverAction, FailoverRequest};
use landfall_api::shapes::run::{ResolvedVm, SiteResolve, SiteResolved};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{Action, Failover, Side};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::VmRecord;

use super::commands::resolve_all;
use super::names::{confirm_site, find_site, join_caps};
use crate::codes;
use crate::decide::site::summarize_names;
use crate::decide::vms::selection::{involves, owner, refuse_several};
use crate::decide::vms::versions::version_status;
use crate::vms::actions::failover;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;
use crate::vms::versions::{self, Comparison};

/// A VM in a split brain, and the side whose version the operator wants to keep.
struct Choice<'a> {
    vm: VmRecord<'a>,
    name: String,
    keep: Side,
    comparison: Comparison,
}

impl Choice<'_> {
    /// Returns true if the version to keep is the one that the failover left behind.
    fn undoes_failover(&self) -> bool {
        (self.keep == Side::Here) == self.vm.rival().is_some()
    }

    /// Returns true if that version is reported to be an old copy. Keeping it would set production back.
    fn keeps_old_copy(&self, state: &State) -> bool {
        let is_chosen = self.vm.rival().is_some_and(|rival| rival.keep == Some(Side::Here));
        let may_be_in_use = is_chosen || self.comparison.second.is_some() || state.vm(self.vm.id).awaits_choice();
        self.undoes_failover() && self.comparison.is_reported && !may_be_in_use
    }

    fn request(&self) -> FailoverRequest {
        FailoverRequest { keep: Some(self.keep), yes: true, ..FailoverAction::Resolve.into() }
    }

    fn into_resolved(self, keep: &Fqdn) -> ResolvedVm {
        let mut resolved = ResolvedVm::new(self.vm.id, self.name, self.comparison.lines);
        resolved.activity =
            self.comparison.activities.iter().map(|(site, activity)| version_status(site, activity, keep)).collect();
        resolved
    }

    fn name_error(&self, why: Refusal) -> Refusal {
        Refusal { message: format!("{}: {}", self.name, why.message), ..why }
    }
}

/// Keeps the versions of the selected VMs at one site. Changes nothing unless the checks of all VMs pass.
pub async fn resolve(context: &AgentContext, request: SiteResolve) -> Result<SiteResolved, Refusal> {
    let state = context.node.state();
    let keep = find_site(&state, &request.keep).ok_or_else(|| {
        let sites = join_caps(state.cap().into_iter().chain(state.peers.keys()));
        Refusal::invalid("keep", &request.keep, &format!("specify the site whose versions are in production: {sites}"))
    })?;
    let mut result = SiteResolved::new(keep.clone());
    let peer = request.peer.as_ref();
    let other_site = peer.or(Some(keep).filter(|keep| state.cap() != Some(*keep)));
    let only = resolve_all(&context.node, &request.vms, other_site).await?;
    let except = resolve_all(&context.node, &request.except, other_site).await?;
    let is_default =
        |vm: VmId| only.is_empty() && !is_selftest(vm) && peer.is_none_or(|peer| involves(&state, vm, peer));
    let is_selected = |vm: VmId| !except.contains(&vm) && (is_default(vm) || only.contains(&vm));
    let extended = Box::pin(three_sites::plan(context, keep, &is_selected, !only.is_empty())).await?;
    let state = context.node.state();
    let named: Vec<_> = request.vms.iter().zip(only.iter().copied()).filter(|(_, vm)| !extended.covers(*vm)).collect();
    let mut choices = select(context, &state, &named, &|vm| is_selected(vm) && !extended.covers(vm), keep).await?;
    if choices.is_empty() && extended.is_empty() {
        return Err(extended.nothing_to_keep_error().unwrap_or_else(|| {
            no_split_brain_error("this site knows of no split brain, so there is nothing to resolve")
        }));
    }
    if request.vms.is_empty() {
        let cascaded = state.vm_records().extensions().map(|(vm, _)| vm).filter(|vm| extended.covers(*vm));
        let owners = choices.iter().map(|choice| choice.vm.id).chain(cascaded).filter_map(|vm| owner(&state, vm));
        refuse_several(owners.filter(|site| peer.is_none() && state.cap() != Some(*site)))?;
        result.warnings.extend(skip_old_copies(&state, &mut choices, keep, !extended.is_empty())?);
    }
    if choices.iter().any(|choice| choice.undoes_failover() && !choice.comparison.is_reported) {
        result.warnings.push(format!(
            "{keep} has not said whether its versions are in use; check with `landfall vm list` there that they run"
        ));
    }
    let check = async |choice: &Choice<'_>| {
        let request = FailoverRequest { dry_run: true, ..choice.request() };
        let blocker = failover::blockers(context, choice.vm.id, &request).await.into_iter().next();
        blocker.map_or(Ok(()), |why| Err(choice.name_error(why)))
    };
    join_bounded(choices.iter().map(check).collect()).await.into_iter().collect::<Result<(), _>>()?;
    if !request.dry_run {
        confirm_site(&state, keep, request.name.as_deref(), request.yes)?;
        let apply = async |choice: &Choice<'_>| {
            // The choice is committed here, and a site that is cut off follows it when it returns.
            let is_reachable = choice.vm.peer().is_none_or(|peer| !context.monitor.is_cut_off(peer));
            let wait_seconds = request.wait_seconds.filter(|_| is_reachable || choice.keep == Side::There);
            let request = FailoverRequest { wait_seconds, ..choice.request() };
            let vm: VmSelector = choice.vm.id.to_string().parse()?;
            let answer = Box::pin(failover::run_action(context, &vm, request)).await;
            answer.map(drop).map_err(|why| choice.name_error(why))
        };
        join_bounded(choices.iter().map(apply).collect()).await.into_iter().collect::<Result<(), _>>()?;
    }
    if choices.iter().any(Choice::undoes_failover) {
        result.next.push(direct_users_to(keep));
    }
    if !choices.iter().all(Choice::undoes_failover) {
        result.next.push(fail_back_next());
    }
    result.vms = choices.into_iter().map(|choice| choice.into_resolved(keep)).collect();
    Box::pin(extended.finish(context, &request, &mut result)).await?;
    Ok(result)
}

/// Returns the next step after a choice that undoes a failover.
fn direct_users_to(keep: &Fqdn) -> String {
    format!("direct your users to {keep}, and run `landfall vm start VM` there for a VM that is off")
}

/// Returns the next step after a choice that keeps a failover.
fn fail_back_next() -> String {
    format!("run {} to protect the VMs again and return them home", Action::SiteFailback.bare())
}

/// Removes the `choices` that would keep an old copy, and returns a warning about them. Fails if that leaves nothing to
/// do, and the command has no `other_work`.
fn skip_old_copies(
    state: &State,
    choices: &mut Vec<Choice<'_>>,
    keep: &Fqdn,
    other_work: bool,
) -> Result<Option<String>, Refusal> {
    let old_copies: Vec<Choice<'_>> = choices.extract_if(.., |choice| choice.keeps_old_copy(state)).collect();
    let Some(first) = old_copies.first() else { return Ok(None) };
    let names: Vec<String> = old_copies.iter().map(|choice| choice.name.clone()).collect();
    let refusal = old_copy_error(keep, &names, first.vm.id);
    if choices.is_empty() && !other_work { Err(refusal) } else { Ok(Some(refusal.message)) }
}

fn old_copy_error(keep: &Fqdn, names: &[String], first: VmId) -> Refusal {
    let message = format!(
        "as far as {keep} knows, it has only an old copy of {}, which is kept only if you name it",
        summarize_names(names)
    );
    Refusal::new(Class::Refused, codes::NO_BRANCH, message).field("keep").remedy(format!(
        "run {} to move the VMs there with their current data; to return to an old copy instead, see {}",
        Action::SiteFailback.bare(),
        Action::SiteResolve.bare().keep(keep).only(first).dry_run()
    ))
}

/// Returns the selected VMs that have a version at `keep` and another one. Fails if a `named` VM has not.
async fn select<'a>(
    context: &AgentContext,
    state: &'a State,
    named: &[(&String, VmId)],
    is_selected: &(dyn Fn(VmId) -> bool + Sync),
    keep: &Fqdn,
) -> Result<Vec<Choice<'a>>, Refusal> {
    let side = if state.cap() == Some(keep) { Side::Here } else { Side::There };
    let is_split = |vm: &VmRecord<'_>| {
        (vm.rival().is_some() || vm.failover().is_some_and(Failover::is_active_branch))
            && (side == Side::Here || vm.peer() == Some(keep))
    };
    if let Some((text, _)) = named.iter().find(|(_, vm)| !is_split(&state.vm(*vm))) {
        return Err(no_split_brain_error(&format!("{text} has no version at {keep} that is in a split brain")));
    }
    let choose = async |vm: VmRecord<'a>| {
        let comparison = Box::pin(versions::compare(context, vm.id, vm.peer()?)).await;
        Some(Choice { name: vm.spec()?.name.to_string(), vm, keep: side, comparison })
    };
    let vms = state.failovers().filter(|vm| is_split(vm) && is_selected(vm.id));
    let mut choices: Vec<Choice<'a>> = join_bounded(vms.map(choose).collect()).await.into_iter().flatten().collect();
    choices.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(choices)
}

fn no_split_brain_error(message: &str) -> Refusal {
    Refusal::new(Class::NotFound, codes::NO_BRANCH, message)
        .remedy("run `landfall status` at each site for the next step")
}
