//! The choices of `site resolve` that involve a VM's third site. The command acts where it is entered: Near and Far never
//! obey each other, and Home obeys no choice made at the replica site that is not its destination.
//!
//! | Entered at | Effect |
//! |---|---|
//! | Home | Commits the choice, then asks each losing site to end its failover, and proceeds without a silent one |
//! | Near or Far, in favor of the other | Stops the VM and saves a branch. Home stays barred until it chooses too |
//! | A marked Far that is not failed over | Clears the outage mark, and holds the newest point |

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::run::{ResolvedVm, SiteResolve, SiteResolved};
use landfall_proto::extension::{ClaimReport, ExtensionRequest, ExtensionStep};
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{Action, FailoverId};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::CascadeRole;
use tokio::time::{Instant, sleep};

use super::{direct_users_to, fail_back_next, old_copy_error};
use crate::codes;
use crate::decide::vms::claims::SiteViews;
use crate::decide::vms::versions::version_status;
use crate::node::quorum::confirm;
use crate::node::vm_service::vm_locations;
use crate::vms::context::AgentContext;
use crate::vms::extension::answers::newest_point;
use crate::vms::extension::ask_site;
use crate::vms::extension::claims::{ask_afresh, update_bars};
use crate::vms::{requests::join_bounded, versions};

/// How long another site may take to commit a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// How often the command checks whether the losing versions have stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The choice for one VM.
struct Choice {
    resolved: ResolvedVm,
    step: ExtensionStep,
    /// At Home: the losing sites and their failovers.
    losers: Vec<(Fqdn, FailoverId)>,
}

/// The choices for all selected VMs that involve a third site.
#[derive(Default)]
pub(super) struct Plan {
    choices: Vec<Choice>,
    /// The VMs that are skipped because Home has only an old copy, with their names.
    old_copies: Vec<(VmId, String)>,
    home: Option<Fqdn>,
    warnings: BTreeSet<String>,
    next: BTreeSet<String>,
}

/// One VM, and what its other sites have just said about it.
#[derive(Clone, Copy)]
struct Subject<'a> {
    state: &'a State,
    views: &'a SiteViews,
    vm: VmId,
    keep: &'a Fqdn,
    is_named: bool,
}

impl<'a> Subject<'a> {
    fn report(&self, site: &Fqdn) -> Option<&'a ClaimReport> {
        self.views.get(&(self.vm, site.clone()))?.report.as_ref().ok()
    }

    fn name(&self) -> String {
        self.state.vm(self.vm).spec().map_or(self.vm.to_string(), |spec| spec.name.to_string())
    }

    fn choice(&self, step: ExtensionStep, lines: Vec<String>) -> Choice {
        Choice { resolved: ResolvedVm::new(self.vm, self.name(), lines), step, losers: Vec::new() }
    }

    /// Describes the version at `site`, if it has one.
    fn describe(&self, site: &Fqdn) -> Option<String> {
        match self.report(site) {
            Some(report) if report.claim.is_some() => Some(format!("{site} has its own version of the VM")),
            Some(report) => report.failover.map(|_| format!("{site} has already stopped its version")),
            None => Some(format!("{site} does not answer")),
        }
    }

    fn no_version_error(&self) -> Refusal {
        let (name, keep) = (self.name(), self.keep);
        let message = match self.report(keep) {
            Some(_) => format!("{keep} has no version of {name} to keep"),
            None => format!("{keep} does not answer, so it cannot confirm that it has a version of {name}"),
        };
        Refusal::new(Class::Refused, codes::NO_BRANCH, message)
            .field("keep")
            .remedy(format!("run `landfall status` at {keep}, or skip the VM with --except"))
    }
}

/// Plans the choice of `keep` for the selected VMs. The others, and those that only two sites dispute, are left out.
pub(super) async fn plan(
    context: &AgentContext,
    keep: &Fqdn,
    is_selected: &(dyn Fn(VmId) -> bool + Sync),
    is_named: bool,
) -> Result<Plan, Refusal> {
    let (node, before) = (&context.node, context.node.state());
    let is_site = |vm: VmId| before.vm(vm).extension().is_some_and(|row| row.cascade.sites().contains(&keep));
    let vms: Vec<VmId> =
        before.vm_records().extensions().map(|(vm, _)| vm).filter(|vm| is_selected(*vm) && is_site(*vm)).collect();
    let views = ask_afresh(node, &vms, |_, _| true).await;
    update_bars(node, &before, &views).await;
    let (state, mut plan) = (node.state(), Plan::default());
    for vm in vms {
        let subject = Subject { state: &state, views: &views, vm, keep, is_named };
        let choice = match state.vm(vm).cascade_role() {
            Some(CascadeRole::Home) => Box::pin(plan.choose_at_home(context, subject)).await?,
            _ => plan.choose_at_replica_site(context, subject).await?,
        };
        let Some(choice) = choice else { continue };
        state
            .check_extension_step(vm, &choice.step, node.outside.clock.wall())
            .map_err(|why| Refusal { message: format!("{}: {}", subject.name(), why.message), ..why })?;
        plan.choices.push(choice);
    }
    Ok(plan)
}

impl Plan {
    pub(super) fn is_empty(&self) -> bool {
        self.choices.is_empty()
    }

    /// Returns true if this plan has decided about `vm`.
    pub(super) fn covers(&self, vm: VmId) -> bool {
        self.choices.iter().any(|choice| choice.resolved.uuid == vm)
            || self.old_copies.iter().any(|(old, _)| *old == vm)
    }

    /// Returns the error about the old copies that were skipped, if any.
    pub(super) fn nothing_to_keep_error(&self) -> Option<Refusal> {
        let names: Vec<String> = self.old_copies.iter().map(|(_, name)| name.clone()).collect();
        Some(old_copy_error(self.home.as_ref()?, &names, self.old_copies.first()?.0))
    }

    async fn choose_at_home(
        &mut self,
        context: &AgentContext,
        subject: Subject<'_>,
    ) -> Result<Option<Choice>, Refusal> {
        let Subject { state, vm, keep, is_named, .. } = subject;
        let record = state.vm(vm);
        let Some((primary, row)) = record.primary().zip(state.vm(vm).extension()) else { return Ok(None) };
        let is_own = state.cap() == Some(keep);
        let is_third_claimed = state.vm(vm).is_other_replica_site(keep)
            && subject.report(keep).is_some_and(|report| report.claim.is_some());
        let undoes_failover = is_own && (record.rival().is_some() || (record.is_released() && is_named));
        if row.bars.is_empty() && !is_third_claimed && !undoes_failover {
            return Ok(None);
        }
        let comparison = Box::pin(versions::compare(context, vm, &primary.to)).await;
        let winner = subject.report(keep).filter(|report| report.claim.is_some()).and_then(|report| report.failover);
        if !is_own && winner.is_none() {
            return Err(subject.no_version_error());
        }
        let sites: BTreeSet<&Fqdn> = [&primary.to, &row.cascade.near, &row.cascade.far].into();
        let bars = sites.iter().filter_map(|site| Some(((*site).clone(), state.vm(vm).bar_at(site)?)));
        let losers: Vec<(Fqdn, FailoverId)> = bars.filter(|(site, _)| site != keep).collect();
        if is_own && !is_named {
            let survey = vm_locations::recent_survey(&context.node, POLL_INTERVAL).await;
            let is_in_use =
                !survey.locate(vm).runs_on.is_empty() || comparison.second.is_some() || state.vm(vm).awaits_choice();
            // A site that has been unpaired can never bring its version back.
            if !is_in_use && losers.iter().any(|(site, _)| state.peers.contains(site)) {
                self.home = Some(keep.clone());
                self.old_copies.push((vm, subject.name()));
                return Ok(None);
            }
        }
        for (site, _) in losers.iter().filter(|(site, _)| subject.report(site).is_none() && state.peers.contains(site))
        {
            self.warnings.insert(format!(
                "{site} does not answer, so its version may keep running. Keep users away from it. If it returns with \
                 that version, repeat this command"
            ));
        }
        let others = sites.iter().filter(|site| ***site != primary.to || comparison.lines.is_empty());
        let lines = comparison.lines.iter().cloned().chain(others.filter_map(|site| subject.describe(site))).collect();
        let mut choice = subject.choice(ExtensionStep::Overrule(winner.map(|report| (keep.clone(), report))), lines);
        choice.resolved.activity =
            comparison.activities.iter().map(|(site, activity)| version_status(site, activity, keep)).collect();
        self.next.insert(if is_own { direct_users_to(keep) } else { fail_back_next() });
        Ok(Some(Choice { losers, ..choice }))
    }

    async fn choose_at_replica_site(
        &mut self,
        context: &AgentContext,
        subject: Subject<'_>,
    ) -> Result<Option<Choice>, Refusal> {
        let Subject { state, vm, keep, is_named, .. } = subject;
        let Some((row, replica)) = state.vm(vm).extension().zip(state.vm(vm).replica()) else { return Ok(None) };
        let home = &row.cascade.home;
        let other = if state.cap() == Some(&row.cascade.near) { &row.cascade.far } else { &row.cascade.near };
        let is_claimed = subject.report(other).map(|report| report.claim.is_some());
        let Some(failover) = state.vm(vm).failover() else {
            // While Near still runs that failover, it would mark this site again.
            if row.mark.is_none() || keep != home || (is_claimed == Some(true) && !is_named) {
                return Ok(None);
            }
            let newest = newest_point(context, state, replica).await?.map(|point| point.sequence);
            let line = format!(
                "this site stops protecting the data of the failover at {other}, and holds its last point for a week"
            );
            return Ok(Some(subject.choice(ExtensionStep::ClearMark(newest), vec![line])));
        };
        if keep != other {
            if is_claimed == Some(true) {
                self.warnings.insert(format!(
                    "this command does not stop the version at {other}. Run it at {home} to stop that too, or at {other} \
                     if {home} is lost"
                ));
            }
            return Ok(None);
        }
        match is_claimed {
            Some(false) if is_named => return Err(subject.no_version_error()),
            Some(false) => return Ok(None),
            None => {
                _ = self.warnings.insert(format!("{other} does not answer; check there that its versions are running"))
            }
            Some(true) => {}
        }
        self.next.insert(format!("direct your users to {other}; once {home} is up, repeat this command there"));
        let lines = vec!["the VM stops at this site, and what it wrote here is saved as a branch".to_owned()];
        Ok(Some(
            subject
                .choice(ExtensionStep::Yield(failover.id), subject.describe(other).into_iter().chain(lines).collect()),
        ))
    }

    /// Applies the plan, unless `request` is a dry run, and adds it to `result`. The request must have been confirmed.
    pub(super) async fn finish(
        mut self,
        context: &AgentContext,
        request: &SiteResolve,
        result: &mut SiteResolved,
    ) -> Result<(), Refusal> {
        if !request.dry_run {
            let deadline = Instant::now() + request.wait_seconds.map_or(Duration::ZERO, |wait| wait.duration());
            let applying = self.choices.iter().map(|choice| choice.apply(context, &result.keep, deadline));
            for warnings in join_bounded(applying.collect()).await {
                self.warnings.extend(warnings?);
            }
        }
        result.warnings.extend(self.nothing_to_keep_error().map(|why| why.message).into_iter().chain(self.warnings));
        let next: Vec<String> = self.next.into_iter().filter(|next| !result.next.contains(next)).collect();
        result.next.extend(next);
        result.vms.extend(self.choices.into_iter().map(|choice| choice.resolved));
        result.vms.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(())
    }
}

impl Choice {
    /// Commits the choice, and waits until `deadline` for the losing versions to stop. Returns warnings about those that
    /// have not.
    async fn apply(&self, context: &AgentContext, keep: &Fqdn, deadline: Instant) -> Result<Vec<String>, Refusal> {
        let (node, vm, name) = (&context.node, self.resolved.uuid, &self.resolved.name);
        let name_error = |why: Refusal| Refusal { message: format!("{name}: {}", why.message), ..why };
        if let ExtensionStep::Overrule(Some((winner, report))) = &self.step {
            // An earlier choice may still be on its way to the winner, and must not end its failover.
            confirm::catch_up(node).await?;
            let fence = ExtensionRequest::Fence { vm, failover: report.id, position: node.state().applied };
            ask_site(node, winner, fence, REQUEST_TIMEOUT).await.map_err(name_error)?;
        }
        let command = landfall_proto::model::Command::Site(Box::new(self.step.clone().change(vm)));
        let (_, order) = node.proposer.commit(command).await.map_err(name_error)?;
        let message = format!("{name}: an operator chose to keep the version at {keep}");
        node.events.record(Happening::info("failover", message).vm(vm).node(&node.name));
        let (mut warnings, mut ending) = (Vec::new(), Vec::new());
        for (site, id) in self.losers.iter().filter(|(site, _)| node.state().peers.contains(site)) {
            match ask_site(node, site, ExtensionRequest::End { vm, failover: *id, position: order }, REQUEST_TIMEOUT)
                .await
            {
                Ok(_) => ending.push(site.clone()),
                Err(why) => warnings.push(format!(
                    "{site} has not stopped its version of {name}: {}. Run {} there, then repeat this command here",
                    why.message,
                    Action::SiteResolve.bare().keep(keep)
                )),
            }
        }
        while Instant::now() < deadline && !self.has_settled(context, &ending).await {
            sleep(POLL_INTERVAL).await;
        }
        Ok(warnings)
    }

    /// Returns true if the VM has stopped at the sites `ending`, and here unless this site has won.
    async fn has_settled(&self, context: &AgentContext, ending: &[Fqdn]) -> bool {
        let (node, vm, before) = (&context.node, self.resolved.uuid, context.node.state());
        let views = ask_afresh(node, &[vm], |_, site| ending.contains(site)).await;
        update_bars(node, &before, &views).await;
        let (state, have_ended) =
            (node.state(), views.values().flat_map(|view| &view.report).all(|report| report.failover.is_none()));
        let record = state.vm(vm);
        match self.step {
            ExtensionStep::Overrule(ref winner) => {
                let is_barred = state.vm(vm).other_bars().iter().any(|bar| ending.contains(&bar.from));
                let is_pending = |rival: &landfall_proto::model::Rival| match winner {
                    Some(_) => !record.has_given_way(),
                    None => ending.contains(&rival.from),
                };
                have_ended && !is_barred && !record.rival().is_some_and(is_pending)
            }
            _ => !record.is_failed_over(),
        }
    }
}
