//! Describes both hops of a VM that has a third site, and chooses the site at which to fail it over.
//!
//! - `problems`: what is wrong, per VM and per site.
//! - `site_advice`: adapts the advice about a paired site.

mod problems;
mod site_advice;
#[cfg(test)]
mod tests;

use std::time::Duration;

use landfall_api::shapes::third_site::{HopRole, HopState, ReplicaSiteStatus, ReplicaVerdict, VmHops};
use landfall_proto::Refusal;
use landfall_proto::display::format_duration;
use landfall_proto::extension::{Cascade, CascadeState, ClaimReport};
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{Action, FailoverId};
use landfall_store::State;
use landfall_store::state::CascadeRole;

pub use self::problems::{awaits_extension, findings, optional_hosts};
pub use self::site_advice::step_for_peer;
use super::claims::SiteViews;
use super::health_rules::{forwarding_interval, known_age_ms, late_after};
use crate::codes;
use crate::failover::peer_vm::excerpt;

/// The maximum age of the other sites' answers: one round of questions, and its timeouts.
pub const VIEW_AGE_MAX: Duration = Duration::from_secs(40);

/// What this site knows about one VM.
#[derive(Clone, Copy, Debug)]
pub struct HopFacts<'a> {
    /// The committed state.
    pub state: &'a State,
    /// The VM.
    pub vm: VmId,
    /// The answers of the other sites. A site without an entry has not been asked.
    pub views: &'a SiteViews,
    /// When the newest point of this site's replica was captured.
    pub captured_at: Option<UnixMillis>,
    /// The error of this site's forwarder.
    pub forwarder_error: Option<&'a Refusal>,
    /// The current time.
    pub now: UnixMillis,
}

/// Where the VM's data goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flow {
    Forwarded,
    /// Home sends to Near, which has no new point yet.
    Starting,
    /// Home sends to Far.
    Direct,
    /// A replica site has the VM, and nothing is forwarded.
    Away,
    Off,
}

/// Returns the status of a VM that has a third site, or that had one and still has problems with it.
pub fn assess(facts: HopFacts<'_>) -> Option<VmHops> {
    let HopFacts { state, vm, captured_at, forwarder_error, .. } = facts;
    let (row, role) = state.vm(vm).extension().zip(state.vm(vm).cascade_role())?;
    let own = ClaimReport {
        claim: state.vm(vm).committed_claim(),
        has_replica: state.vm(vm).replica().is_some() && !state.vm(vm).ended_at().is_some(),
        captured_at,
        mark: row.mark.map(|mark| mark.failover),
        is_chosen: state.vm(vm).is_chosen(),
        superseded: state.vm(vm).superseded_failovers(),
        fault: forwarder_error.cloned(),
        ..ClaimReport::empty(vm)
    };
    let sites = ThreeSites { facts, cascade: &row.cascade, role, own };
    let mut hops = sites.describe();
    hops.problems = sites.problems(&hops);
    (hops.state != HopState::Off || !hops.problems.is_empty()).then_some(hops)
}

/// Returns the replica site that has the VM of `hops` in production, unless that is this site or the VM's peer.
pub(super) fn other_claimant<'a>(state: &State, hops: &'a VmHops) -> Option<&'a Fqdn> {
    let claimants = [&hops.near, &hops.far].into_iter().filter(|replica| replica.verdict == ReplicaVerdict::FailedOver);
    let known = [state.cap(), state.vm(hops.uuid).peer()];
    claimants.map(|replica| &replica.site).find(|site| !known.contains(&Some(*site)))
}

/// One VM's sites, and what each says about it.
struct ThreeSites<'a> {
    facts: HopFacts<'a>,
    cascade: &'a Cascade,
    role: CascadeRole,
    own: ClaimReport,
}

impl ThreeSites<'_> {
    fn is_here(&self, site: &Fqdn) -> bool {
        self.facts.state.cap() == Some(site)
    }

    fn report(&self, site: &Fqdn) -> Option<&ClaimReport> {
        if self.is_here(site) {
            return Some(&self.own);
        }
        self.facts.views.get(&(self.facts.vm, site.clone()))?.report.as_ref().ok()
    }

    fn claims(&self, site: &Fqdn) -> bool {
        self.report(site).is_some_and(|report| report.claim.is_some())
    }

    /// Returns true if the data of the failover `id` is out of date. A choice at Home outweighs what Far says, and Home
    /// believes only its destination.
    fn is_superseded(&self, id: FailoverId) -> bool {
        let Cascade { home, near, far, .. } = self.cascade;
        let says_so = |site: &Fqdn| self.report(site).is_some_and(|report| report.superseded.contains(&id));
        let is_chosen = self.report(near).is_some_and(|report| report.claim == Some(id) && report.is_chosen);
        let believes_far = self.role != CascadeRole::Home || self.facts.state.vm(self.facts.vm).peer() == Some(far);
        says_so(home) || (says_so(far) && believes_far && !is_chosen)
    }

    fn has_superseded_claim(&self, site: &Fqdn) -> bool {
        self.report(site).and_then(|report| report.claim).is_some_and(|id| self.is_superseded(id))
    }

    /// Returns true if Near does not answer, and Far's points come from a failover there that may still be in production.
    fn has_lost_failover(&self) -> bool {
        let Cascade { near, far, .. } = self.cascade;
        let mark = self.report(far).and_then(|report| report.mark).filter(|id| !self.is_superseded(*id));
        mark.is_some() && self.report(near).is_none() && !self.claims(far)
    }

    /// Returns true if replication is reversed, so that Home has a replica.
    fn is_reversed(&self) -> bool {
        self.report(&self.cascade.home).is_some_and(|report| report.has_replica)
    }

    fn captured_at(&self, site: &Fqdn) -> Option<UnixMillis> {
        self.report(site)?.captured_at
    }

    /// Returns the VM's replication interval.
    fn interval(&self) -> Duration {
        let record = self.facts.state.vm(self.facts.vm);
        let frequency = record.primary().map(|primary| primary.frequency);
        let frequency = frequency.or(record.replica().map(|replica| replica.frequency));
        Duration::from_secs(frequency.map_or(0, u32::from).into())
    }

    fn flow(&self) -> Flow {
        let Cascade { near, far, state, .. } = self.cascade;
        let destination = self.facts.state.vm(self.facts.vm).primary().map(|primary| &primary.to);
        let is_home = self.role == CascadeRole::Home;
        match state {
            CascadeState::Off => Flow::Off,
            _ if is_home != destination.is_some() || self.is_reversed() => Flow::Away,
            _ if is_home && destination == Some(far) => Flow::Direct,
            CascadeState::Active => Flow::Forwarded,
            CascadeState::Inactive if !is_home && self.has_superseded_claim(near) => Flow::Direct,
            CascadeState::Inactive if self.claims(near) => Flow::Away,
            // The cascade does not name Home's destination, but only that site gets new points.
            CascadeState::Inactive if !is_home && self.captured_at(far) > self.captured_at(near) => Flow::Direct,
            CascadeState::Inactive => Flow::Starting,
        }
    }

    /// Returns why Near cannot forward. Far refuses points while it is failed over, which is no error of the hop.
    fn forwarding_error(&self) -> Option<&Refusal> {
        let Cascade { near, far, .. } = self.cascade;
        let error = self.report(near)?.fault.as_ref().filter(|error| !codes::is_transient(&error.code));
        // A point that is not ready, as after a change of the disks, matters only once Far is behind.
        let error = error.filter(|error| error.code != codes::NOT_SENT);
        error.filter(|_| self.flow() == Flow::Forwarded && !self.claims(far))
    }

    /// Returns the age at which the newest point of `site` is late.
    fn age_limit(&self, site: &Fqdn) -> Duration {
        let mut limit = late_after(self.interval());
        if *site == self.cascade.far && self.flow() != Flow::Direct {
            limit += late_after(forwarding_interval(self.interval()));
        }
        if self.is_here(site) { limit } else { limit + VIEW_AGE_MAX }
    }

    fn replica_status(&self, site: &Fqdn) -> ReplicaSiteStatus {
        let mut status = ReplicaSiteStatus::new(site.clone());
        let Some(report) = self.report(site) else {
            let is_paired = self.facts.state.peers.contains(site);
            status.sentence = if is_paired { "does not answer" } else { "is not paired with this site" }.to_owned();
            return status;
        };
        let age = report.captured_at.map(|at| known_age_ms(at, self.facts.now).map(|age| age / 1000));
        let is_unfed = self.flow() == Flow::Away || (self.flow() == Flow::Direct && *site == self.cascade.near);
        let (verdict, words) = match age {
            _ if self.has_superseded_claim(site) => (ReplicaVerdict::Superseded, "has an outdated failover of the VM"),
            _ if report.claim.is_some() => (ReplicaVerdict::FailedOver, "has the VM after a failover"),
            _ if !report.has_replica => (ReplicaVerdict::NoReplica, "has no active replica"),
            None => (ReplicaVerdict::Pending, "has no recovery point yet, or its replica host does not answer"),
            Some(_) if is_unfed => (ReplicaVerdict::Stale, "is stale, because nothing is sent to it"),
            Some(Some(age)) if age > self.age_limit(site).as_secs() => (ReplicaVerdict::Late, "is late"),
            Some(_) => (ReplicaVerdict::Current, "is current"),
        };
        let captured = age.map(|age| match age {
            Some(age) => format!("; its newest point was captured {} ago", format_duration(age)),
            None => "; the age of its newest point is unknown, because a clock is wrong".to_owned(),
        });
        status.sentence = format!("{words}{}", captured.unwrap_or_default());
        (status.answers, status.claims) = (true, report.claim.is_some());
        (status.age_seconds, status.verdict) = (age.flatten(), verdict);
        status
    }

    /// Returns the site with the newest point. Near wins a tie, because a failback from there needs no choice.
    fn newest_site(&self, is_marked: bool) -> Option<&Fqdn> {
        let Cascade { near, far, .. } = self.cascade;
        // Far may have received a point since Near last answered.
        let is_copy = self.flow() == Flow::Forwarded && !is_marked;
        let slack_ms = if is_copy { VIEW_AGE_MAX.as_secs() * 1000 } else { 0 };
        match (self.captured_at(near), self.captured_at(far)) {
            (Some(at_near), Some(at_far)) if at_far.0.saturating_sub(at_near.0) > slack_ms => Some(far),
            (Some(_), _) => Some(near),
            (None, at_far) => at_far.map(|_| far),
        }
    }

    /// Returns the site at which to fail over, and a sentence that says so.
    fn failover_advice(&self, is_marked: bool) -> (Option<Fqdn>, String) {
        let Cascade { home, near, far, .. } = self.cascade;
        let failover = Action::SiteFailover.of(home);
        let mut pairs = [(near, far), (far, near)].into_iter();
        if let Some((old, site)) = pairs.find(|(old, site)| self.has_superseded_claim(old) && !self.claims(site)) {
            let choice = Action::SiteResolve.bare().keep(home);
            return (
                Some(site.clone()),
                format!("if {home} is lost, run {choice} at {old}, then {failover} at {site}"),
            );
        }
        match (self.claims(near), self.claims(far), self.newest_site(is_marked)) {
            (true, true, _) => (None, format!("do not fail over: {near} and {far} both have a version (split brain)")),
            (true, false, _) if self.is_reversed() => (
                None,
                format!("if {near} is lost, run {}; {far} has older data", Action::SiteFailover.of(near).at(home)),
            ),
            (true, false, _) => {
                (None, format!("the VM is at {near}; only if that site is lost, run {failover} at {far}"))
            }
            (false, true, _) => (None, format!("the VM is at {far}; do not fail over at {near}")),
            (false, false, _) if self.is_reversed() => {
                (None, format!("{home} has the VM's replica, so fail over there; {far} has older data"))
            }
            (false, false, None) => (None, "no replica site that answers has a recovery point".to_owned()),
            (false, false, Some(site)) if self.has_lost_failover() => (
                Some(site.clone()),
                format!("the VM was failed over to {near}; if that site is lost, run {failover} at {site}"),
            ),
            (false, false, Some(site)) => {
                let other = if site == near { far } else { near };
                let is_usual = self.flow() == Flow::Off || site == if self.flow() == Flow::Direct { far } else { near };
                let doubt = match is_usual || self.report(other).is_some() {
                    true => String::new(),
                    false => format!("; but if {other} is up, it probably has newer data"),
                };
                (Some(site.clone()), format!("if {home} is lost, run {failover} at {site}{doubt}"))
            }
        }
    }

    fn summary(&self) -> String {
        let Cascade { home, near, far, .. } = self.cascade;
        match (self.flow(), self.role) {
            (Flow::Forwarded, CascadeRole::Home) => format!("To {near}, which forwards to {far}"),
            (Flow::Forwarded, CascadeRole::Near) => format!("Forwarding to {far}"),
            (Flow::Forwarded, CascadeRole::Far) => format!("From {home} through {near}"),
            (Flow::Starting, _) => format!("Forwarding to {far} starts once {near} has a new recovery point"),
            (Flow::Direct, _) => format!("From {home} directly to {far}"),
            (Flow::Away, _) => format!("Forwarding to {far} is suspended until the VM is back at {home}"),
            (Flow::Off, _) => format!("Forwarding to {far} is off"),
        }
    }

    fn describe(&self) -> VmHops {
        let (HopFacts { state, vm, now, .. }, Cascade { home, near, far, .. }) = (self.facts, self.cascade);
        let role = match self.role {
            CascadeRole::Home => HopRole::Home,
            CascadeRole::Near => HopRole::Near,
            CascadeRole::Far => HopRole::Far,
        };
        let mut hops = VmHops::new(vm, role, home.clone(), self.replica_status(near), self.replica_status(far));
        hops.name = state.vm(vm).spec().map_or_else(|| vm.to_string(), |spec| spec.name.to_string());
        hops.state = match self.flow() {
            Flow::Forwarded => HopState::Active,
            Flow::Starting => HopState::Starting,
            Flow::Direct | Flow::Away => HopState::Suspended,
            Flow::Off => HopState::Off,
        };
        hops.summary = self.summary();
        let times = self.captured_at(near).zip(self.captured_at(far)).filter(|_| self.flow() == Flow::Forwarded);
        hops.lag_seconds = times.map(|(at_near, at_far)| at_near.0.saturating_sub(at_far.0) / 1000);
        hops.forwarding_error = self.forwarding_error().map(excerpt);
        hops.marked = self.report(far).is_some_and(|report| report.mark.is_some());
        if self.role == CascadeRole::Far {
            hops.holds = state.vm(vm).replaced_holds(now).into_iter().map(|(point, _)| point).collect();
        }
        (hops.fail_over_at, hops.advice) = self.failover_advice(hops.marked);
        hops
    }
}
