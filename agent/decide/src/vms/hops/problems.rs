//! Finds the problems of VMs that have a third site, and reports each cause once.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::third_site::VmHops;
use landfall_proto::display::format_duration;
use landfall_proto::extension::Cascade;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::Action;
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use landfall_store::state::CascadeRole;

use super::{Flow, HopFacts, ThreeSites};
use crate::codes;
use crate::failover::peer_vm::excerpt;
use crate::site::run_view::format_vm_count;
use crate::site::summarize_names;
use crate::vms::health_rules::{forwarding_interval, late_after};

impl ThreeSites<'_> {
    /// Returns the VM's problems, worst first.
    pub(super) fn problems(&self, hops: &VmHops) -> Vec<Problem> {
        let mut problems = Vec::from_iter(self.split_brain().or_else(|| self.superseded_failover()));
        if self.flow() != Flow::Off {
            problems.extend(self.outage_mark().or_else(|| self.refused_cascade()).or_else(|| self.second_hop(hops)));
            problems.extend(self.cascade.sites().into_iter().filter_map(|site| self.lost_contact(site)));
        }
        problems.iter_mut().for_each(|problem| problem.command = format!("landfall vm show {}", self.facts.vm));
        problems.sort_by_key(|problem| Reverse(problem.level));
        problems
    }

    /// Reports the sites that also run the VM, or whose failover bars it here.
    fn split_brain(&self) -> Option<Problem> {
        let (HopFacts { state, vm, views, .. }, home) = (self.facts, &self.cascade.home);
        // This site may have given its version up since it asked.
        let is_conflict = |site: &&Fqdn| {
            self.own.claim.is_some() && views.get(&(vm, (*site).clone())).is_some_and(|view| view.is_conflict)
        };
        let conflict = self.cascade.sites().into_iter().find(is_conflict);
        // An outage mark has its own finding.
        let mark = self.report(&self.cascade.far).and_then(|report| report.mark).filter(|_| self.flow() != Flow::Off);
        let site =
            state.vm(vm).other_bars().iter().find(|bar| Some(bar.id) != mark).map(|bar| &bar.from).or(conflict)?;
        let message = match conflict {
            Some(site) => format!("both this site and {site} have a version of the VM (split brain)"),
            None => format!("{site} has its own version of the VM (split brain), so the VM cannot start here"),
        };
        let are_both_claimed = self.claims(&self.cascade.near) && self.claims(&self.cascade.far);
        let keep = |site: &str| Action::SiteResolve.bare().keep(site).at(home);
        let choose = format!("keep the version that is in production: run {}", keep("SITE"));
        let remedy = match self.role {
            CascadeRole::Home if are_both_claimed => choose,
            CascadeRole::Home if self.has_superseded_claim(site) && !state.vm(vm).is_leaving_or_branched() => format!(
                "an operator has already chosen another version than that at {site}; to stop it and save it as a branch, \
                 run {}",
                keep(home.as_str())
            ),
            CascadeRole::Home => format!(
                "to keep the version at {site}, run {}, then {}; to keep this site's version, use `--keep {home}`",
                keep(site.as_str()),
                Action::SiteFailback.bare()
            ),
            _ => format!("{choose}; if {home} is lost, run that command at the site whose version is given up"),
        };
        Some(Problem::critical(codes::CLAIMED_ELSEWHERE, site, message, remedy))
    }

    /// At Near or Far: reports a failover that has missed the choice of another version. It blocks the next failover.
    fn superseded_failover(&self) -> Option<Problem> {
        let Cascade { home, near, far, .. } = self.cascade;
        // A site that has taken this site's replica over sends it the version in production, and blocks nothing.
        if self.facts.state.vm(self.facts.vm).replica().is_some_and(|replica| replica.primary != *home) {
            return None;
        }
        let site =
            [near, far].into_iter().find(|site| self.role != CascadeRole::Home && self.has_superseded_claim(site))?;
        let message =
            format!("{site} still has a failover of the VM, but another site reports a later choice of a version");
        let message =
            if self.is_here(site) { message } else { format!("{site} still has an outdated failover of the VM") };
        let remedy = format!(
            "unless the version at {site} is in production, run {}; if \
             {home} is lost, run that at {site}, and then fail over at the other replica site",
            Action::SiteResolve.bare().keep(home).at(home)
        );
        Some(Problem::critical(codes::FAILOVER_SUPERSEDED, site, message, remedy))
    }

    /// Reports Far's outage mark if Near, which would clear it, does not answer, or if Home does not know its failover.
    fn outage_mark(&self) -> Option<Problem> {
        let (HopFacts { state, vm, .. }, Cascade { home, near, far, .. }) = (self.facts, self.cascade);
        let mark = self.report(far)?.mark.filter(|_| self.role != CascadeRole::Near && !self.claims(far))?;
        let give_up = Action::SiteResolve.bare().keep(home).at(far);
        if self.is_superseded(mark) {
            let message = format!("{far} still has the outage mark of a failover at {near} that is over");
            let remedy = format!("if {near} is lost, run {give_up}, then `landfall site protect --to {far}` at {home}");
            return self.report(near).is_none().then(|| Problem::warning(codes::OUTAGE_MARKED, far, message, remedy));
        }
        let is_unknown = self.role == CascadeRole::Home && state.vm(vm).is_new_bar(near, mark);
        let message = match is_unknown {
            true => format!(
                "{far} has recovery points of a failover at {near} that this site has no record of, so they may be newer \
                 than the VM's disks here"
            ),
            false => format!("the VM was failed over to {near}, which does not answer; {far} has what it wrote there"),
        };
        let is_barred = state.vm(vm).other_bars().iter().any(|bar| bar.id == mark);
        let message = if is_barred { format!("{message}, and the VM cannot start here") } else { message };
        let stop = if self.claims(home) { format!("keep the VM shut off at {home} and ") } else { String::new() };
        let failover = Action::SiteFailover.of(home).at(far);
        let remedy =
            format!("check {near}; if it is lost, {stop}run {failover}; or, to give that data up, run {give_up}");
        (is_unknown || self.has_lost_failover()).then(|| Problem::critical(codes::OUTAGE_MARKED, far, message, remedy))
    }

    /// At Home: reports a site that refuses the cascade. That is expected during a failover.
    fn refused_cascade(&self) -> Option<Problem> {
        let (HopFacts { state, vm, .. }, Cascade { near, far, .. }) = (self.facts, self.cascade);
        let is_in_failover = state.vm(vm).is_leaving_or_branched() || self.claims(near) || self.claims(far);
        if self.role != CascadeRole::Home || is_in_failover {
            return None;
        }
        // While Near forwards, its report does not tell a refused cascade from an error of the forwarder.
        let mut sites = [far, near].into_iter().filter(|site| *site == far || self.flow() != Flow::Forwarded);
        let (site, why) = sites.find_map(|site| Some((site, self.report(site)?.fault.as_ref()?)))?;
        let message = format!("{site} refuses its place among the VM's three sites: {}", excerpt(why));
        let remedy = why.remedy.clone().unwrap_or_else(|| format!("run `landfall doctor` at {site}"));
        Some(Problem::warning(codes::THIRD_SITE_REFUSES, site, message, remedy))
    }

    /// Reports why Far or Near gets no new points. Far learns that from the health of its replica.
    fn second_hop(&self, hops: &VmHops) -> Option<Problem> {
        let (HopFacts { state, vm, .. }, Cascade { home, near, far, .. }) = (self.facts, self.cascade);
        let check = format!("run `landfall doctor` at {near} and at {far}, and check the bandwidth between them");
        match self.flow() {
            Flow::Away => {
                let message = format!("forwarding to {far} is suspended until the VM is back at {home}");
                let remedy = format!(
                    "when a restart of the VM is convenient, run {} where it runs",
                    Action::SiteFailback.bare()
                );
                Some(Problem::warning(codes::FORWARDING_SUSPENDED, far, message, remedy))
            }
            Flow::Direct if self.role == CascadeRole::Home && !state.vm(vm).is_leaving_or_branched() => {
                let message = format!("{near} is stale, because this site replicates directly to {far}");
                let remedy = format!(
                    "once {near} is up, run `landfall site protect --to {near} --move --extend-to {far}`; if it is \
                     permanently lost, run `landfall site protect --to {far} --extend-to off`"
                );
                Some(Problem::warning(codes::REPLICA_SITE_STALE, near, message, remedy))
            }
            Flow::Forwarded if self.role != CascadeRole::Far && !self.claims(far) => {
                if let Some(why) = self.forwarding_error() {
                    let message = format!("{near} cannot forward to {far}: {}", excerpt(why));
                    let remedy = why.remedy.clone().unwrap_or(check);
                    return Some(Problem::warning(codes::FORWARDING_LATE, far, message, remedy));
                }
                // The lag leaves out a late first hop, which has its own finding, and an initial replication.
                let lag =
                    hops.lag_seconds.filter(|lag| *lag > late_after(forwarding_interval(self.interval())).as_secs())?;
                let message = format!("{far} is {} behind {near}", format_duration(lag));
                Some(Problem::warning(codes::FORWARDING_LATE, far, message, check))
            }
            _ => None,
        }
    }

    /// Reports that `site` cannot be asked. The VM's own peer has findings of its own.
    fn lost_contact(&self, site: &Fqdn) -> Option<Problem> {
        let (HopFacts { state, vm, views, .. }, home) = (self.facts, &self.cascade.home);
        if self.is_here(site) || state.vm(vm).peer() == Some(site) {
            return None;
        }
        let undetected = "so a split brain with that site cannot be detected";
        let other = if *site == self.cascade.near { &self.cascade.far } else { &self.cascade.near };
        let give_up =
            format!("if it is permanently lost, run `landfall site protect --to {other} --extend-to off` at {home}");
        if !state.peers.contains(site) {
            let message = format!("{site} is not paired, {undetected}");
            let remedy = format!("pair the sites again, starting with `landfall peer invite`; {give_up}");
            return Some(Problem::warning(codes::THIRD_SITE_UNPAIRED, site, message, remedy));
        }
        let why = views.get(&(vm, site.clone()))?.report.as_ref().err()?;
        let message = format!("{site} cannot be asked, {undetected}: {}", excerpt(why));
        let remedy = format!("check that site and the link to it; {give_up}");
        Some(Problem::warning(codes::THIRD_SITE_SILENT, site, message, remedy))
    }
}

/// Returns true if the protection rule should extend `vm`, provided that the VM replicates to the rule's site.
pub fn awaits_extension(state: &State, vm: VmId) -> bool {
    let record = state.vm(vm);
    let is_settled = record.is_home() && !record.is_in_failover() && !is_selftest(vm);
    is_settled && state.vm(vm).is_under_rule() && state.vm(vm).extension().is_none()
}

/// Returns the VMs that the protection rule should have extended, each with its problem.
fn unextended_vms(state: &State) -> Vec<(String, Problem)> {
    let Some((far, rule)) = state.peers.rule_extension().zip(state.peers.protection.as_ref()) else {
        return Vec::new();
    };
    let vms =
        state.vms.primaries.values().filter(|primary| primary.to == rule.to && awaits_extension(state, primary.vm.id));
    let problem = |vm: VmId| {
        let remedy = format!("run `landfall vm set {vm} --extend-to {far}`, which extends the VM or gives the reason");
        let message = format!("the protection rule has not added the third site {far}");
        Problem::warning(codes::VM_NOT_EXTENDED, far, message, remedy)
    };
    vms.filter(|_| rule.to != *far).map(|primary| (primary.vm.name.to_string(), problem(primary.vm.id))).collect()
}

/// Returns one `doctor` finding for each cause and site, with the VMs that it affects.
pub fn findings<'a>(state: &State, all_hops: impl IntoIterator<Item = &'a VmHops>) -> Vec<Problem> {
    let mut problems = unextended_vms(state);
    for hops in all_hops {
        // The health of a replicated VM includes its split brain. An adopted one has no health.
        let is_news =
            |problem: &&Problem| problem.code != codes::CLAIMED_ELSEWHERE || state.vm(hops.uuid).peer().is_none();
        problems.extend(hops.problems.iter().filter(is_news).map(|problem| (hops.name.clone(), problem.clone())));
    }
    let mut causes = BTreeMap::<(String, String), (Problem, Vec<String>)>::new();
    for (name, problem) in problems {
        let key = (problem.code.clone(), problem.about.clone());
        causes.entry(key).or_insert((problem, Vec::new())).1.push(name);
    }
    let with_names = |(first, names): (Problem, Vec<String>)| Problem {
        message: format!("{} ({}: {})", first.message, format_vm_count(names.len()), summarize_names(&names)),
        ..first
    };
    causes.into_values().map(with_names).collect()
}

/// Returns the sites that only a second hop needs, and their hosts. The first hop works without a link to them.
pub fn optional_hosts(state: &State) -> Vec<&str> {
    let is_in_cascade =
        |site: &Fqdn| state.vm_records().extensions().any(|(_, row)| row.cascade.sites().contains(&site));
    let is_needed = |site: &Fqdn| {
        state.vms.primaries.values().any(|primary| primary.to == *site)
            || state.vms.replicas.values().any(|replica| replica.primary == *site)
    };
    let lists =
        state.peers.values().map(|peer| &peer.list).filter(|list| is_in_cascade(&list.cap) && !is_needed(&list.cap));
    lists.flat_map(|list| list.members.iter().map(|member| member.fqdn.as_str()).chain([list.cap.as_str()])).collect()
}
