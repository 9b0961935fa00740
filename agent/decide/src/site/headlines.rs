//! Decides the headlines of a site: its state with each peer in one sentence, the next step, and the other actions.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use landfall_api::shapes::display::{Badge, Headline, Presence, Tone};
use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::next::{Need, Phase};
use landfall_api::shapes::run::{RunResult, RunState};
use landfall_api::shapes::site::{Readiness, SiteAction, SitePeer, SiteStatus, SiteStep, Verdict};
use landfall_api::shapes::third_site::{HopState, VmHops};
use landfall_api::shapes::vm::{VmProtection, VmRole, VmSummary};
use landfall_proto::id::Fqdn;
use landfall_proto::model::{Action, Advice, Goal, Side};
use landfall_store::State;

use super::run::repeated_commands::can_cancel;
use super::run_view::{format_vm_count, kind};
use super::summarize_names;
use crate::codes;
use crate::vms::condition::site_name;

mod tallies;
#[cfg(test)]
mod tests;

pub use tallies::tallies;

/// Returns the headlines of `site`, worst first. `problems` are its root causes, worst first.
pub fn headlines(state: &State, site: &SiteStatus, vms: &[VmSummary], problems: &[Problem]) -> Vec<Headline> {
    let Some(here) = state.cap() else { return Vec::new() };
    let all = real_vms(vms);
    let mut headlines = Vec::new();
    for peer in &site.peers {
        let vms = all.iter().copied().filter(|vm| vm.status.connection_point.as_ref() == Some(&peer.cap)).collect();
        headlines.push(Pair { state, site, here, peer, all: &all, vms, problems }.headline());
    }
    headlines.sort_by_key(|headline| (headline.is_normal, headline.tone));
    if let Some(fault) = site_fault(&site_name(state, here), problems, &headlines) {
        headlines.insert(headlines.partition_point(|one| !one.is_normal && one.tone == Tone::Critical), fault);
    }
    if site.peers.is_empty() {
        let pairing =
            "run `landfall peer invite --authorize` at one site, then `landfall peer accept CODE` at the other";
        let text = site.next.as_ref().map_or(pairing, |next| next.sentence.as_str());
        headlines.push(says(Tone::Info, "This site is not paired with another", text));
    }
    headlines
}

/// Omits test copies and the VM of a self-test, which say nothing about the data at risk.
fn real_vms(vms: &[VmSummary]) -> Vec<&VmSummary> {
    vms.iter().filter(|vm| vm.protection != VmProtection::NotApplicable).collect()
}

fn says(tone: Tone, title: impl Into<String>, text: impl Into<String>) -> Headline {
    Headline { tone, title: title.into(), text: text.into(), ..Headline::default() }
}

fn paragraph<const N: usize>(sentences: [Option<String>; N]) -> String {
    sentences.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

fn names(vms: &[&VmSummary]) -> String {
    summarize_names(&vms.iter().map(|vm| vm.status.name.clone()).collect::<Vec<_>>())
}

/// Returns a fault of the site `name` that the headlines of its `peers` do not mention.
fn site_fault(name: &str, problems: &[Problem], peers: &[Headline]) -> Option<Headline> {
    let down = problems.iter().filter(|problem| problem.code == codes::NODE_DOWN);
    let down: Vec<String> = down.map(|problem| problem.about.clone()).collect();
    let title = match down.as_slice() {
        _ if problems.iter().any(|problem| problem.code == codes::NO_QUORUM) => format!("{name} has no quorum"),
        [host] => format!("Host {host} is down"),
        [_, ..] => format!("Hosts {} are down", summarize_names(&down)),
        // During an outage or a run, critical problems are mostly its consequences.
        [] if peers.iter().any(|one| !one.is_normal || one.tone == Tone::Critical) => return None,
        [] => {
            let worst = problems.iter().find(|problem| problem.level == Level::Critical)?;
            return Some(says(Tone::Critical, format!("Critical problem with {}", worst.about), &worst.message));
        }
    };
    Some(says(Tone::Critical, title, "See Open problems for what to do."))
}

fn tone_of(readiness: &Readiness) -> Tone {
    match readiness.verdict {
        Verdict::Ready => Tone::Good,
        Verdict::Unproven => Tone::Warning,
        Verdict::NotReady => Tone::Critical,
    }
}

/// This site and one peer.
struct Pair<'a> {
    state: &'a State,
    site: &'a SiteStatus,
    here: &'a Fqdn,
    peer: &'a SitePeer,
    /// All VMs of this site.
    all: &'a [&'a VmSummary],
    /// Those that replicate with the peer.
    vms: Vec<&'a VmSummary>,
    problems: &'a [Problem],
}

impl<'a> Pair<'a> {
    fn headline(&self) -> Headline {
        // The first rule that applies wins.
        let rules: [fn(&Self) -> Option<Headline>; 9] = [
            Self::outage,
            Self::running,
            Self::choice,
            Self::left_off,
            Self::failed_failback,
            Self::back_home,
            Self::failed_over,
            Self::unreachable,
            Self::attention,
        ];
        let mut headline = rules.iter().find_map(|rule| rule(self)).unwrap_or_else(|| self.normal());
        if !headline.is_normal && self.peer.failed_over > 0 && self.running().is_none() {
            headline.verdicts.extend(self.site.host_loss.clone());
        }
        let mut runs = self.state.vm_records().real_runs_with(&self.peer.cap);
        let cancel = runs.find(|(_, run)| can_cancel(self.state, run)).map(|(number, _)| Action::SiteCancel.of(number));
        // An outage leaves room for nothing but the decision to fail over.
        let (cancel, in_menu) = if headline.is_outage { (None, cancel) } else { (cancel, None) };
        let actions = self.actions().chain(in_menu).filter(|action| headline.next.as_ref() != Some(action)).collect();
        let sent = self.those(|vm| vm.condition.there == Presence::Replica).len();
        let received = self.those(|vm| vm.condition.here == Presence::Replica).len();
        let (peer, presence) =
            (Some(self.peer.cap.clone()), tallies::describe_presence(&self.vms, |vm| vm.condition.there));
        Headline { peer, cancel, actions, link: self.link(), sent, received, presence, ..headline }
    }

    fn those(&self, is_wanted: impl Fn(&VmSummary) -> bool) -> Vec<&'a VmSummary> {
        self.vms.iter().copied().filter(|vm| is_wanted(vm)).collect()
    }

    fn is_silent(&self) -> bool {
        self.peer.silent_since.is_some()
    }

    fn step(&self, action: SiteAction) -> Option<&'a SiteStep> {
        self.peer.next.as_ref().filter(|next| next.action == action)
    }

    fn due(&self) -> Option<&'a SiteStep> {
        self.peer.next.as_ref().filter(|next| next.need == Need::Due)
    }

    /// Returns true if a failover has brought `vm` to its home site, which is one of the two.
    fn is_back(&self, vm: &VmSummary) -> bool {
        let record = self.state.vm(vm.status.uuid);
        match record.is_home() {
            true => record.is_failed_over(),
            false => vm.status.phase == Some(Phase::Left) && record.home() == Some(&self.peer.cap),
        }
    }

    /// Returns the drill of the peer's VMs if `receives`, and otherwise that of this site's VMs.
    fn drill(&self, receives: bool) -> Advice {
        let (drill, cap) = (Action::SiteDrill.bare(), &self.peer.cap);
        if receives { drill.peer(cap) } else { drill.peer(self.here).at(cap) }
    }

    fn protect(&self) -> Option<Advice> {
        let is_useful = self.site.unprotected.iter().any(|vm| !vm.is_exempt && vm.fault.is_none());
        is_useful.then(|| Action::SiteProtect.bare().to(&self.peer.cap))
    }

    fn failback(&self) -> Option<Advice> {
        let is_away = |vm: &&VmSummary| {
            let record = self.state.vm(vm.status.uuid);
            let has_left = record.is_home() && vm.status.phase != Some(Phase::Sending);
            !self.is_back(vm) && (has_left || record.home().is_some())
        };
        let step = self.step(SiteAction::Failback).filter(|step| step.need != Need::Waiting)?;
        let elsewhere = step.advice.clone().filter(|advice| advice.site.is_some());
        let advice = elsewhere.unwrap_or_else(|| Action::SiteFailback.bare().peer(&self.peer.cap));
        self.vms.iter().any(is_away).then_some(advice)
    }

    fn actions(&self) -> impl Iterator<Item = Advice> {
        let (here, cap, receives) = (self.here, &self.peer.cap, self.peer.received > 0);
        let sends = self.vms.iter().any(|vm| vm.status.phase == Some(Phase::Sending));
        let mut choices = self.all.iter().map(|vm| &vm.condition.versions).filter(|sites| sites.contains(cap));
        let has_choice = choices.any(|sites| sites.len() > 2 || !self.is_silent());
        // A site that refuses this one is up, and neither hands its VMs over nor accepts any.
        let is_refused =
            self.problems.iter().any(|one| one.code == codes::PEER_REFUSES && one.peer.as_ref() == Some(cap))
                || self.vms.iter().any(|vm| vm.status.has_problem(codes::PRIMARY_REFUSES));
        let actions = [
            receives.then(|| self.drill(true)),
            sends.then(|| self.drill(false)),
            self.protect(),
            sends.then(|| Action::SiteFailover.of(here).peer(cap)),
            receives.then(|| Action::SiteFailover.of(cap).peer(here).at(cap)),
            receives.then(|| Action::SiteFailover.of(cap)),
            sends.then(|| Action::SiteFailover.of(here).at(cap)),
            self.failback(),
            has_choice.then(|| Action::SiteResolve.bare()),
        ];
        actions.into_iter().flatten().filter(move |advice| !(is_refused && advice.action == Action::SiteFailover))
    }

    fn link(&self) -> Badge {
        let replicated = self.those(|vm| vm.condition.is_replicated);
        let is_flowing = |vm: &&VmSummary| matches!(vm.protection, VmProtection::Protected | VmProtection::Pending);
        match replicated.iter().any(is_flowing) {
            _ if self.is_silent() => Tone::Critical.badge("No contact"),
            _ if replicated.is_empty() => Tone::Idle.badge("Connected"),
            true => Tone::Good.badge("Replicating"),
            false => Tone::Warning.badge("Behind"),
        }
    }

    fn silence(&self, tone: Tone, text: String) -> Option<Headline> {
        let title = format!("{} has been unreachable", self.peer.cluster);
        Some(Headline { since: Some(self.peer.silent_since?), ..says(tone, title, text) })
    }

    fn outage(&self) -> Option<Headline> {
        self.step(SiteAction::Failover)?;
        let text = format!(
            "If {} is down, start its VMs here. If only the link is down, they are still running there: check before \
             you fail over.",
            self.peer.cluster
        );
        let next = Some(Action::SiteFailover.of(&self.peer.cap));
        Some(Headline { next, is_outage: true, ..self.silence(Tone::Critical, text)? })
    }

    fn running(&self) -> Option<Headline> {
        let run = self.peer.run.as_ref().filter(|run| run.state == RunState::Running)?;
        let what = match run.goal {
            Goal::Drill => format!("{} of {}", kind(run.goal), self.peer.cluster),
            goal if goal.is_restore() => kind(goal).to_owned(),
            goal => format!("{} to {}", kind(goal), site_name(self.state, &run.to)),
        };
        let mut active = self.state.vm_records().active_real_runs();
        let is_cancelled = active.any(|(number, stored)| run.id == Some(number) && stored.cancelled);
        let title = format!("{what} {}", if is_cancelled { "is being cancelled" } else { "in progress" });
        Some(Headline { shows_run: true, ..says(Tone::Busy, title, "It continues if you close this page.") })
    }

    fn choice(&self) -> Option<Headline> {
        let (cap, next) = (&self.peer.cap, Some(Action::SiteResolve.bare()));
        let is_among_three = |vm: &&VmSummary| vm.condition.versions.len() > 2 && vm.condition.versions.contains(cap);
        let disputed: Vec<&VmSummary> = self.all.iter().copied().filter(is_among_three).collect();
        let advice = self.peer.next.as_ref().filter(|_| !disputed.is_empty()).map(|step| step.sentence.as_str());
        let text = advice.unwrap_or("The versions cannot be merged. Compare them, and choose the one to keep.");
        let split = self.those(|vm| vm.condition.is_split).len();
        if split > 0 {
            let sites = if disputed.is_empty() { "both" } else { "several" };
            let title = format!("Split brain: {sites} sites have a version of {}", format_vm_count(split));
            return Some(Headline { next, ..says(Tone::Critical, title, text) });
        }
        // A failback is refused until the version at the other replica site has been chosen or stopped.
        let is_claimed = |vm: &&&VmSummary| {
            let claims = |hops: &VmHops| [&hops.near, &hops.far].iter().any(|one| one.claims && one.site == *cap);
            let is_third = vm.status.role == VmRole::Primary && vm.status.connection_point.as_ref() != Some(cap);
            is_third && vm.hops.as_ref().is_some_and(claims)
        };
        let claimed = disputed.iter().filter(is_claimed).count();
        let title = format!("{} of this site failed over to {}", format_vm_count(claimed), self.peer.cluster);
        (claimed > 0).then(|| Headline { next, ..says(Tone::Warning, title, text) })
    }

    fn left_off(&self) -> Option<Headline> {
        let is_about_peer =
            |problem: &&Problem| problem.code == codes::LEFT_OFF && problem.peer.as_ref() == Some(&self.peer.cap);
        let problem = self.problems.iter().find(is_about_peer)?;
        let (next, ids) = (Some(problem.action.clone()?), BTreeSet::from_iter(&problem.vms));
        let off: Vec<&VmSummary> = self.all.iter().copied().filter(|vm| ids.contains(&vm.status.uuid)).collect();
        let title = format!("{} left off at both sites", format_vm_count(off.len()));
        let text = format!("Landfall has left {} off, and starts nothing by itself.", names(&off));
        Some(Headline { next, ..says(Tone::Critical, title, text) })
    }

    fn failed_failback(&self) -> Option<Headline> {
        let run = self.peer.run.as_ref().filter(|run| run.goal == Goal::Failback && run.state == RunState::Failed)?;
        // Otherwise the VMs have come home since.
        self.step(SiteAction::Failback)?;
        let title = format!("The failback to {} has failed", site_name(self.state, &run.to));
        let text = "The run is over, and Landfall does not repeat it. Fix the cause, then fail back again.";
        Some(Headline { next: self.failback(), shows_run: true, ..says(Tone::Critical, title, text) })
    }

    fn back_home(&self) -> Option<Headline> {
        let back = self.those(|vm| self.is_back(vm));
        let first = &back.first()?.status;
        let (record, step) = (self.state.vm(first.uuid), first.next.as_ref());
        let home = site_name(self.state, if record.is_home() { self.here } else { &self.peer.cap });
        let title = format!("{} back at {home}, without a replica", format_vm_count(back.len()));
        let next = step.filter(|step| step.action == Some(Action::Reverse)).map(|step| match step.site {
            Side::Here => record.advise(Action::Reverse),
            Side::There => record.advise(Action::Reverse).wait().at(&self.peer.cap),
        });
        let text = match step.filter(|_| next.is_none()) {
            Some(step) => format!("For {}: {}", first.name, step.sentence),
            None => format!("To protect {} again, reverse the replication at {home}.", names(&back)),
        };
        Some(Headline { next, ..says(Tone::Warning, title, text) })
    }

    fn failed_over(&self) -> Option<Headline> {
        let (name, here) = (&self.peer.cluster, self.peer.failed_over as usize);
        let there = self.those(|vm| vm.condition.here == Presence::OldCopy).len();
        let need = self.step(SiteAction::Failback).map(|step| step.need);
        if need.is_none() && (here + there == 0 || self.is_silent() || self.due().is_some()) {
            return None;
        }
        let (count, next) = (format_vm_count(here), self.failback());
        if need == Some(Need::Optional) && here + there == 0 {
            let is_protected = self.vms.iter().all(|vm| vm.protection == VmProtection::Protected);
            let (tone, protected) = if is_protected { (Tone::Info, "protected, but ") } else { (Tone::Warning, "") };
            let title = format!("The VMs are {protected}not at their home site");
            return Some(Headline {
                next,
                ..says(tone, title, "Fail back when one restart of each VM is convenient.")
            });
        }
        let title = match need {
            Some(Need::Due) if here > 0 => format!("{name} is reachable, and {count} can fail back to it"),
            _ if here > 0 => format!("{count} of {name} failed over to this site"),
            Some(Need::Waiting) => format!("{name} is unreachable"),
            _ if there > 0 => format!("{} of this site failed over to {name}", format_vm_count(there)),
            _ => "The VMs are not replicating between the sites".to_owned(),
        };
        let is_on =
            |vm: &VmSummary| vm.condition.here == Presence::Running && self.state.vm(vm.status.uuid).is_failed_over();
        let (on, is_waiting) = (self.those(is_on).len(), need == Some(Need::Waiting));
        let unprotected = "Until you fail back, the VMs have no replica at a second site. A failback keeps what they \
                           have written since the failover.";
        let rest = format_vm_count(self.peer.received as usize);
        let text = paragraph([
            (here > 0).then(|| format!("{on} of {here} {} running here.", if on == 1 { "is" } else { "are" })),
            (here > 0 && is_waiting).then(|| "Check that the VMs work.".to_owned()),
            (there > 0).then(|| format!("The old copies here must stay off while the VMs are at {name}.")),
            (need == Some(Need::Due)).then(|| unprotected.to_owned()),
            is_waiting.then(|| format!("When {name} is back, this page offers the failback.")),
            (here > 0 && is_waiting && self.peer.received > 0)
                .then(|| format!("Not failed over yet: {rest}. Select them in the list of VMs to start them here.")),
        ]);
        let shows_run = self.peer.run.as_ref().is_some_and(|run| {
            run.goal != Goal::Drill && (run.state == RunState::Failed || (run.goal == Goal::Failover && here > 0))
        });
        Some(Headline { next, shows_run, ..says(Tone::Warning, title, text) })
    }

    fn unreachable(&self) -> Option<Headline> {
        let (tone, effect) = match self.other_replica_site() {
            Some(_) => (Tone::Warning, "It is one of two replica sites."),
            None => (Tone::Critical, "No changes are replicated between the sites."),
        };
        let usual = format!("{effect} Check {} and the link to it.", self.peer.cluster);
        let text = self.peer.next.as_ref().map_or(usual, |step| step.sentence.clone());
        // One command must suit all replicas, so the hops of each must advise the same other site.
        let replicas = self.those(|vm| vm.status.phase == Some(Phase::Receiving));
        let mut sites = replicas.iter().map(|vm| live_hops(vm)?.fail_over_at.as_ref());
        let best = sites.next().flatten().filter(|site| *site != self.here && sites.all(|other| other == Some(*site)));
        let next = self.due().and(best).map(|site| Action::SiteFailover.of(&self.peer.cap).at(site));
        Some(Headline { next, ..self.silence(tone, text)? })
    }

    fn attention(&self) -> Option<Headline> {
        let title = format!("Replication with {} needs your attention", self.peer.cluster);
        Some(says(Tone::Warning, title, &self.due()?.sentence))
    }

    /// Describes the worst replica at a replica site that is not the peer of any VM here.
    fn other_replica_site(&self) -> Option<Headline> {
        let replicas = self.all.iter().filter(|_| self.vms.is_empty()).filter_map(|vm| {
            let (hops, badges) = live_hops(vm).zip(vm.condition.hops.as_ref())?;
            let sites = [(&hops.near, &badges.near), (&hops.far, &badges.far)];
            let (replica, badge) = sites.into_iter().find(|(replica, _)| replica.site == self.peer.cap)?;
            let tone = if hops.forwarding_error.is_some() { badge.tone.min(Tone::Warning) } else { badge.tone };
            Some((tone, hops, replica, badge))
        });
        let (tone, hops, replica, badge) =
            replicas.min_by_key(|(tone, _, replica, _)| (*tone, Reverse(replica.age_seconds)))?;
        let (name, error) = (&self.peer.cluster, hops.forwarding_error.as_ref());
        let text = paragraph([
            Some(format!("{}. {name} {}.", hops.summary, replica.sentence)),
            error.map(|error| format!("Forwarding fails: {error}")),
        ]);
        Some(says(tone, format!("Replicas at {name}: {}", badge.label.to_lowercase()), text))
    }

    fn normal(&self) -> Headline {
        let (peer, cap) = (self.peer, &self.peer.cap);
        let verdicts: Vec<Readiness> =
            self.site.readiness.iter().filter(|one| one.from == *cap || one.to == *cap).cloned().collect();
        let is_target = self.site.next.as_ref().is_some_and(|next| next.action == SiteAction::Protect)
            || self.site.protection.as_ref().is_some_and(|rule| rule.to == *cap)
            || peer.sent > 0;
        let protect = self.protect().filter(|_| is_target);
        let Some(worst) = verdicts.iter().min_by_key(|one| tone_of(one)) else {
            let idle = || Headline {
                next: protect,
                ..says(Tone::Idle, format!("No VMs replicate to or from {}", peer.cluster), "")
            };
            return Headline { is_normal: true, ..self.other_replica_site().unwrap_or_else(idle) };
        };
        let is_unproven = worst.reasons.iter().any(|reason| reason.code == codes::VM_UNPROVEN);
        let drill = (is_unproven || self.step(SiteAction::Drill).is_some()).then(|| self.drill(worst.from == *cap));
        let is_silent = |vm: &VmSummary| {
            let mut rows = peer.drill.iter().flat_map(|drill| &drill.vms);
            let has_no_proof = rows.any(|row| row.uuid == vm.status.uuid && row.result == RunResult::Unproven);
            has_no_proof && vm.status.proven_at.is_none() && vm.status.port.is_none()
        };
        let silent = self.those(|vm| protect.is_none() && is_silent(vm));
        let off = self.those(|vm| vm.condition.here == Presence::Off);
        // A verdict does not ask for the proof of a VM that is off.
        let (unproven, is_ready) = (self.those(|vm| vm.status.proven_at.is_none()), worst.verdict == Verdict::Ready);
        let proof = match unproven.is_empty() {
            true => ", and have booted in a drill".to_owned(),
            false => format!(", but no drill has booted {}", names(&unproven)),
        };
        let ports = "Before the next one, set each VM's Ready port or install the QEMU guest agent.";
        let text = paragraph([
            is_ready.then(|| format!("The replicas at {} are current{proof}.", site_name(self.state, &worst.to))),
            silent.first().map(|_| format!("The last drill could not tell whether {} booted. {ports}", names(&silent))),
            off.first().map(|_| format!("Not running at this site: {}. Start a VM from its page.", names(&off))),
            (is_ready && off.is_empty() && unproven.is_empty()).then(|| "No action is needed.".to_owned()),
        ]);
        let (headline, needs_port) =
            (says(tone_of(worst), &worst.sentence, text), silent.first().map(|vm| vm.status.uuid));
        let next = protect.or(drill.filter(|_| needs_port.is_none()));
        Headline { next, needs_port, verdicts, is_normal: true, ..headline }
    }
}

fn live_hops(vm: &VmSummary) -> Option<&VmHops> {
    vm.hops.as_ref().filter(|hops| hops.state != HopState::Off)
}
