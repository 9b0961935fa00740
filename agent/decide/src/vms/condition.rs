//! Decides what user interfaces say about a VM, and which actions they offer for it.

use landfall_api::shapes::display::{Badge, HopBadges, Presence, Tone, VmAlert, VmCondition};
use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::next::{Need, Phase};
use landfall_api::shapes::third_site::{HopRole, HopState, ReplicaSiteStatus, ReplicaVerdict, VmHops};
use landfall_api::shapes::vm::{Health, ReplicationState, VmProtection, VmState, VmSummary};
use landfall_proto::Code;
use landfall_proto::id::{ClusterName, Fqdn};
use landfall_proto::model::{Action, Failover, Side};
use landfall_store::State;
use landfall_store::state::VmRecord;

use crate::codes;

/// The health codes that follow from an outage or a failover of the whole site.
const SITE_WIDE: [&str; 4] = [codes::PRIMARY_SILENT, codes::BRANCHED, codes::RUNS_TWICE, codes::FAILED_OVER];

/// Returns the name of the site `cap`, if that is this site or a known one.
pub fn known_site_name<'a>(state: &'a State, cap: &Fqdn) -> Option<&'a ClusterName> {
    let own = state.cluster.found.as_ref().filter(|found| found.cap == *cap).map(|found| &found.cluster);
    own.or_else(|| state.vm_records().peer_name(cap))
}

/// Returns the display name of the site `cap`.
pub fn site_name(state: &State, cap: &Fqdn) -> String {
    known_site_name(state, cap).map_or_else(|| cap.to_string(), ToString::to_string)
}

/// Returns the condition of `vm`, whose other fields are complete. `silent` lists the unreachable peers.
pub fn condition(state: &State, vm: &VmSummary, silent: &[&Fqdn]) -> VmCondition {
    let facts = VmFacts { state, vm, record: state.vm(vm.status.uuid), silent };
    let (record, (here, there)) = (facts.record, facts.presences());
    let is_replicated = matches!(vm.status.phase, Some(Phase::Sending | Phase::Receiving));
    let is_elsewhere = matches!(here, Presence::Replica | Presence::OldCopy);
    let is_off = vm.vm_state == Some(VmState::Stopped);
    let off = if here == Presence::OldCopy { "Old copy here must stay off" } else { "Off" };
    let tags = [is_off.then_some(off), record.test().map(|_| "Test running")];
    let mut actions = facts.steps();
    actions.extend((vm.status.phase == Some(Phase::Unprotected)).then_some(Action::Enable));
    actions.extend(facts.is_paused_here().then_some(Action::Resume));
    let (badge, loss) = (facts.badge(), vm.status.loss_if_died.map(|loss| loss.seconds));
    let has_hop_problem = vm.hops.as_ref().is_some_and(|hops| !hops.problems.is_empty());
    VmCondition {
        needs_attention: matches!(badge.tone, Tone::Critical | Tone::Warning | Tone::Unknown) || has_hop_problem,
        badge,
        tags: tags.into_iter().flatten().map(str::to_owned).collect(),
        here,
        there,
        at: facts.other_claimant().or(record.peer()).filter(|_| is_elsewhere).cloned(),
        is_replicated,
        rpo_seconds: loss.or(vm.status.recoverable_rpo_seconds).filter(|_| is_replicated),
        is_failed_over: vm.status.phase == Some(Phase::FailedOver) || vm.protection == VmProtection::Elsewhere,
        is_split: facts.is_split(),
        versions: facts.versions(),
        actions,
        can_start: here == Presence::Off && !record.is_locked(),
        can_stop: here == Presence::Running,
        can_pause: is_replicated && !facts.is_paused_here(),
        alerts: facts.alerts(here),
        hops: vm.hops.as_ref().map(|hops| facts.hop_badges(hops)),
    }
}

fn replica_badge(replica: &ReplicaSiteStatus) -> Badge {
    match replica.verdict {
        ReplicaVerdict::Current => Tone::Good.badge("Replicating"),
        ReplicaVerdict::Pending => Tone::Busy.badge("Starting"),
        ReplicaVerdict::FailedOver => Tone::Info.badge("Failed over"),
        ReplicaVerdict::Late => Tone::Warning.badge("Behind"),
        ReplicaVerdict::Stale => Tone::Warning.badge("Not replicating"),
        ReplicaVerdict::NoReplica => Tone::Warning.badge("No replica"),
        ReplicaVerdict::Superseded => Tone::Warning.badge("Outdated failover"),
        _ => Tone::Warning.badge("No answer"),
    }
}

fn is_pause(detail: &Problem) -> bool {
    detail.code == codes::PAUSED || detail.code == Code::PausedAtReplica.word()
}

struct VmFacts<'a> {
    state: &'a State,
    vm: &'a VmSummary,
    record: VmRecord<'a>,
    silent: &'a [&'a Fqdn],
}

impl VmFacts<'_> {
    /// Returns the VM's health details, followed by the problems of its third site that they lack.
    fn details(&self) -> impl Iterator<Item = &Problem> {
        let own = &self.vm.status.health_details;
        let of_hops = self.vm.hops.iter().flat_map(|hops| &hops.problems);
        own.iter().chain(of_hops.filter(move |problem| own.iter().all(|detail| detail.code != problem.code)))
    }

    fn has(&self, code: &str) -> bool {
        self.details().any(|detail| detail.code == code)
    }

    fn peer_name(&self) -> String {
        self.record.peer().map(|peer| site_name(self.state, peer)).unwrap_or_default()
    }

    fn is_split(&self) -> bool {
        let is_disputed = self.record.is_failed_over() && self.has(codes::BRANCHED);
        is_disputed || self.record.awaits_choice() || self.has(codes::RUNS_TWICE) || self.has(codes::CLAIMED_ELSEWHERE)
    }

    /// Returns true if `vm resume` at this site ends a pause. A failover hides the pause of its replica.
    fn is_paused_here(&self) -> bool {
        self.record.paused_since().is_some() && (self.record.sending().is_some() || !self.record.is_failed_over())
    }

    fn other_claimant(&self) -> Option<&Fqdn> {
        super::hops::other_claimant(self.state, self.vm.hops.as_ref()?)
    }

    /// Returns the failover steps that the VM's next step allows at this site.
    fn steps(&self) -> Vec<Action> {
        let Some(next) = &self.vm.status.next else { return Vec::new() };
        let action = next.action.filter(|action| next.site == Side::Here && *action != Action::Enable);
        action.into_iter().chain(next.alternatives.iter().copied()).collect()
    }

    /// Returns what this site and the peer have of the VM. Only this site's hosts are observed.
    fn presences(&self) -> (Presence, Presence) {
        let own = match self.vm.vm_state {
            Some(VmState::Running) => Presence::Running,
            Some(VmState::Stopped) => Presence::Off,
            _ => Presence::Unobserved,
        };
        match self.vm.status.phase {
            Some(Phase::Receiving | Phase::Returning) => (Presence::Replica, Presence::Unobserved),
            Some(Phase::Sending | Phase::Leaving) if !self.has(codes::RUNS_TWICE) => (own, Presence::Replica),
            _ if self.record.peer().is_none() => (own, Presence::Nothing),
            _ if self.is_split() => (own, Presence::Version),
            _ if self.vm.protection == VmProtection::Elsewhere => (Presence::OldCopy, Presence::Unobserved),
            _ if self.record.is_failed_over() => (own, Presence::OldCopy),
            _ => (own, Presence::Nothing),
        }
    }

    fn versions(&self) -> Vec<Fqdn> {
        // An outdated failover is not in production, but it is a version until an operator gives it up.
        let known = [self.state.cap(), self.record.peer()];
        let is_third = |one: &ReplicaSiteStatus| one.claims && !known.contains(&Some(&one.site));
        let is_among_three = |hops: &&VmHops| match (is_third(&hops.near) || is_third(&hops.far), hops.role) {
            (true, role) => role == HopRole::Home || self.is_split(),
            // The version at an unreachable site still bars the VM at its home site.
            (false, HopRole::Home) => {
                let is_lost = |one: &ReplicaSiteStatus| !one.answers && Some(&one.site) != self.record.peer();
                self.is_split() && (is_lost(&hops.near) || is_lost(&hops.far))
            }
            // The third site protects the points of a failover at the replica site until it is told otherwise.
            (false, role) => role == HopRole::Far && hops.marked && !hops.far.claims,
        };
        if let Some(hops) = self.vm.hops.as_ref().filter(is_among_three) {
            return vec![hops.home.clone(), hops.near.site.clone(), hops.far.site.clone()];
        }
        let has_two = self.vm.status.phase == Some(Phase::Branched)
            || self.record.failover().is_some_and(Failover::is_active_branch)
            || self.is_split();
        self.state.cap().into_iter().chain(self.record.peer()).filter(|_| has_two).cloned().collect()
    }

    fn badge(&self) -> Badge {
        let (vm, other) = (self.vm, self.peer_name());
        let is_silent = self.record.peer().is_some_and(|peer| self.silent.contains(&peer));
        let is_running = vm.vm_state == Some(VmState::Running);
        let here = if is_running { "Running here after failover" } else { "Failed over to this site" };
        match (self.other_claimant(), vm.protection, vm.status.phase) {
            _ if self.is_split() => Tone::Critical.badge("Split brain"),
            (Some(site), ..) => Tone::Warning.badge(format!("Failed over to {}", site_name(self.state, site))),
            (_, VmProtection::Elsewhere, _) if is_silent => Tone::Info.badge(format!("Last known at {other}")),
            (_, VmProtection::Elsewhere, _) => Tone::Info.badge(format!("Failed over to {other}")),
            (_, VmProtection::Local, _) => Tone::Info.badge(format!("{here}, protected locally")),
            (.., Some(Phase::FailedOver)) => Tone::Warning.badge(here),
            (.., Some(Phase::Unprotected)) if self.record.is_exempt() => Tone::Idle.badge("Not protected (exempt)"),
            (.., Some(Phase::Unprotected)) => Tone::Warning.badge("No replica"),
            (.., Some(Phase::Leaving)) => Tone::Busy.badge("Moving away"),
            (.., Some(Phase::Reversing)) => Tone::Busy.badge("Reversing replication"),
            (.., Some(Phase::Cancelling)) => Tone::Busy.badge("Cancelling failover"),
            (.., Some(Phase::Returning)) => Tone::Busy.badge("Becoming a replica"),
            (.., Some(Phase::RightUnknown)) => Tone::Critical.badge("Waiting to be allowed to run"),
            _ if is_silent => Tone::Critical.badge(format!("{other} unreachable")),
            _ if vm.unusual_change.is_some() => Tone::Warning.badge("Unusual change"),
            _ => self.replication_badge(),
        }
    }

    fn replication_badge(&self) -> Badge {
        let status = &self.vm.status;
        let paused_there = format!("Replication paused at {}", self.peer_name());
        let (tone, words) = match (status.state, self.vm.protection) {
            _ if !self.is_paused_here() && self.details().any(is_pause) => (Tone::Warning, paused_there.as_str()),
            (ReplicationState::ReadyForInitialReplication, _) => (Tone::Busy, "Waiting to replicate"),
            (ReplicationState::InitialReplication, _) => (Tone::Busy, "Initial replication"),
            (ReplicationState::Seeding, _) => (Tone::Busy, "Seeding"),
            (ReplicationState::Moving, _) => (Tone::Busy, "Moving replica"),
            (ReplicationState::Resynchronizing, _) => (Tone::Busy, "Resyncing"),
            (ReplicationState::WaitingToResynchronize, _) => (Tone::Warning, "Waiting to resync"),
            (ReplicationState::Suspended, _) => (Tone::Warning, "Replication paused"),
            (ReplicationState::Stopped, _) => (Tone::Warning, "Replication stopped"),
            (ReplicationState::Error, _) => (Tone::Critical, "Replication failed"),
            _ if self.record.ended_at().is_some() => (Tone::Warning, "Replication ended"),
            (_, VmProtection::Protected) if status.health == Health::Normal => (Tone::Good, "Protected"),
            (_, VmProtection::Protected) => (Tone::Warning, "Protected, with a problem"),
            (_, VmProtection::Stale) => (Tone::Warning, "Replica is behind"),
            (_, VmProtection::Pending) => (Tone::Busy, "Replication starting"),
            (_, VmProtection::Unprotected) => (Tone::Warning, "No replica"),
            _ => (Tone::Unknown, "Unknown"),
        };
        let percent = status.copy.as_ref().map(|copy| copy.done_bytes.saturating_mul(100) / copy.total_bytes.max(1));
        let label = percent.map_or_else(|| words.to_owned(), |percent| format!("{words} {} %", percent.min(99)));
        if status.health == Health::Critical { Tone::Critical.badge(label) } else { tone.badge(label) }
    }

    fn alerts(&self, here: Presence) -> Vec<VmAlert> {
        let is_old_copy = here == Presence::OldCopy;
        let old_copy = is_old_copy.then(|| VmAlert {
            tone: Tone::Warning,
            message: "the old copy at this site must stay off".to_owned(),
            remedy: format!(
                "the VM was failed over to {}. Starting it here too would create a second version.",
                self.peer_name()
            ),
            ..VmAlert::default()
        });
        // An unusual change has a field of its own, and the old copy its own alert.
        let is_shown = |detail: &&Problem| {
            detail.code != codes::UNUSUAL_CHANGE && !(is_old_copy && detail.code == codes::BRANCHED)
        };
        let mut alerts = Vec::from_iter(old_copy);
        alerts.extend(self.details().filter(is_shown).map(|detail| self.alert(detail)));
        let next = self.vm.status.next.as_ref().filter(|next| alerts.is_empty() && next.need != Need::Optional);
        alerts.extend(next.map(|next| VmAlert {
            tone: Tone::Info,
            message: next.sentence.clone(),
            ..VmAlert::default()
        }));
        alerts
    }

    fn alert(&self, detail: &Problem) -> VmAlert {
        let remedy = detail.known_remedy().map_or_else(|| format!("run `{}`", detail.command), str::to_owned);
        let next = self.vm.status.next.as_ref().filter(|next| next.site == Side::Here && next.action.is_some());
        let resume = Action::Resume.of(self.record.id);
        let actions = match self.record.peer() {
            _ if is_pause(detail) && self.is_paused_here() => vec![resume],
            Some(peer) if is_pause(detail) => vec![resume.at(peer)],
            _ if next.is_some_and(|next| next.sentence == remedy) => {
                self.steps().into_iter().map(|step| self.record.advise(step)).collect()
            }
            _ => Vec::new(),
        };
        VmAlert {
            tone: if detail.level == Level::Critical { Tone::Critical } else { Tone::Warning },
            message: detail.message.clone(),
            remedy,
            actions,
            is_site_wide: SITE_WIDE.contains(&detail.code.as_str()),
        }
    }

    fn hop_badges(&self, hops: &VmHops) -> HopBadges {
        let (near, far) = (replica_badge(&hops.near), replica_badge(&hops.far));
        let forwarding = match hops.state {
            _ if hops.forwarding_error.is_some() => Tone::Warning.badge("Forwarding failed"),
            HopState::Off => Tone::Idle.badge("Forwarding off"),
            HopState::Suspended => Tone::Warning.badge("Forwarding suspended"),
            _ if far.tone != Tone::Good => far.clone(),
            _ if !hops.near.answers => near.clone(),
            HopState::Active => Tone::Good.badge("Forwarding"),
            _ => Tone::Busy.badge("Starting"),
        };
        // This site sees for itself only whether a link of its own is down.
        let hop = |ends: [&Fqdn; 2], reported: Badge| match ends.map(|end| self.silent.contains(&end)) {
            [false, false] => reported,
            _ if ends.map(Some).contains(&self.state.cap()) => Tone::Critical.badge("No contact"),
            [true, _] => Tone::Unknown.badge("Unknown"),
            _ => reported,
        };
        let first = hop([&hops.home, &hops.near.site], near.clone());
        HopBadges { first, near, second: hop([&hops.near.site, &hops.far.site], forwarding), far }
    }
}
