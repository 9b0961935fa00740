//! The suggested next steps that a VM's third site changes. `tests/third_site/rules.rs` checks these remedies.

use landfall_api::shapes::next::{Need, NextStep};
use landfall_api::shapes::third_site::{HopRole, HopState, VmHops};
use landfall_api::shapes::values::Step;
use landfall_proto::model::Action;
use landfall_proto::model::{FailoverState, Side};
use landfall_store::State;
use landfall_store::state::{Phase, VmRecord};

use super::{Observed, StepAdvisor, due_step, waiting_step, with_alternatives};
use crate::codes;
use crate::vms::hops::other_claimant;

/// Returns the next step of `vm`, or `None` if it is the same as with two sites.
pub(in crate::vms) fn third_site_step(state: &State, vm: &VmRecord<'_>, seen: &Observed) -> Option<NextStep> {
    let (hops, peer) = seen.hops.as_ref().zip(vm.peer())?;
    let advisor = StepAdvisor { state, vm, seen, peer };
    match vm.phase() {
        Phase::FailedOver { state: failover, .. } if failover.is_over() => None,
        Phase::FailedOver { .. } if seen.step.is_some_and(Step::is_starting) => None,
        Phase::FailedOver { state: failover, .. } => {
            let step = advisor.three_way_choice(hops).or_else(|| outdated_data_step(hops));
            let step = step.or_else(|| advisor.choice_before_failback()).or_else(|| advisor.forwarded_outage(hops))?;
            Some(with_alternatives(step, (failover == FailoverState::Running).then_some(Action::Cancel)))
        }
        Phase::Receiving if hops.role != HopRole::Home => {
            outdated_data_step(hops).or_else(|| advisor.other_replica_step(hops))
        }
        phase => {
            let step = advisor.three_way_choice(hops).or_else(|| outdated_data_step(hops));
            step.or_else(|| advisor.lost_destination_step(hops).filter(|_| phase == Phase::Sending))
        }
    }
}

/// Returns the remedy for an outage mark or an outdated failover. The usual step would fail, or use the wrong data.
fn outdated_data_step(hops: &VmHops) -> Option<NextStep> {
    let codes = [codes::FAILOVER_SUPERSEDED, codes::OUTAGE_MARKED];
    let problem = hops.problems.iter().find(|problem| codes.contains(&problem.code.as_str()))?;
    Some(due_step(Side::There, None, problem.remedy.clone()))
}

impl StepAdvisor<'_> {
    /// Returns the step for a split brain that involves a site other than the VM's peer.
    fn three_way_choice(&self, hops: &VmHops) -> Option<NextStep> {
        let is_third = !self.state.vm(self.vm.id).other_bars().is_empty() || other_claimant(self.state, hops).is_some();
        let problem = hops.problems.iter().find(|problem| is_third && problem.code == codes::CLAIMED_ELSEWHERE)?;
        let site = if hops.role == HopRole::Home { Side::Here } else { Side::There };
        Some(due_step(site, None, problem.remedy.clone()))
    }

    /// Returns the step for a failover whose version Home must choose before it accepts a failback.
    fn choice_before_failback(&self) -> Option<NextStep> {
        let (home, here) = (self.peer, self.state.cap().filter(|_| self.seen.needs_choice)?);
        let commands =
            format!("run {}, then {}", Action::SiteResolve.bare().keep(here).at(home), Action::SiteFailback.bare());
        Some(match self.seen.peer_silent {
            true => waiting_step(format!(
                "once {home} is back, {commands}; if that site is permanently lost, run {} here",
                Action::SiteAdopt.bare()
            )),
            false => due_step(Side::There, None, format!("if the version here is in production, {commands}")),
        })
    }

    /// At Near: returns the step while Home is down and Far receives the failed-over VM's changes.
    fn forwarded_outage(&self, hops: &VmHops) -> Option<NextStep> {
        let (home, far) = (self.peer, &hops.far.site);
        (self.seen.peer_silent && self.is_forwarded() && hops.role == HopRole::Near).then(|| {
            waiting_step(format!(
                "once {home} is back, run {}; until then, the VM is forwarded to {far}; if {home} is permanently lost, run \
                 {}, then {}", Action::SiteFailback.bare().peer(home), Action::SiteAdopt.bare(), Action::SiteProtect.bare().to(far)
            ))
        })
    }

    /// Returns true if the VM's changes reach a third site, which a reversal would stop.
    pub(super) fn is_forwarded(&self) -> bool {
        self.seen.hops.as_ref().is_some_and(|hops| hops.state == HopState::Active && !hops.far.claims)
    }

    /// Returns the step for a VM that is failed over to Near and forwarded from there, while Home is up.
    pub(super) fn forwarded_failback_step(&self, site: Side) -> NextStep {
        let sentence = format!(
            "when a restart of the VM is convenient, run {}; until then, the VM is forwarded to its third site",
            Action::SiteFailback.bare()
        );
        NextStep { need: Need::Optional, ..due_step(site, None, sentence) }
    }

    /// At Home: returns the step for a destination that is unreachable or unpaired.
    fn lost_destination_step(&self, hops: &VmHops) -> Option<NextStep> {
        let peer = self.peer;
        let is_lost = self.seen.peer_silent || !self.state.peers.contains(peer);
        let (other, flag) = if *peer == hops.near.site { (&hops.far, "") } else { (&hops.near, " --extend-to off") };
        if !is_lost || !other.answers || hops.role != HopRole::Home || hops.state == HopState::Off {
            return None;
        }
        let site = &other.site;
        Some(match self.seen.may_be_down && other.age_seconds.is_some() {
            true => {
                let command = self.command(Action::Unplanned);
                due_step(Side::There, None, format!("if the VM and {peer} are down, bring it up at {site}: {command}"))
            }
            false => due_step(
                Side::Here,
                None,
                format!(
                    "if {peer} is lost, run `landfall site protect --to {site} --move{flag}` to replicate to {site}"
                ),
            ),
        })
    }

    /// At Near or Far: returns the step if the other one runs the VM, or is the better site for a failover.
    fn other_replica_step(&self, hops: &VmHops) -> Option<NextStep> {
        if let Some(site) = other_claimant(self.state, hops) {
            return Some(waiting_step(format!("the VM is at {site}, so do not fail it over here")));
        }
        let better = hops.fail_over_at.as_ref().filter(|site| self.state.cap() != Some(*site))?;
        let home = self.peer;
        let sentence = if self.seen.peer_silent {
            format!("if {home} is down, run {}, which has the newest data", Action::SiteFailover.of(home).at(better))
        } else if self.seen.may_be_down && self.seen.refusal.is_none() && self.seen.namesake.is_none() {
            let command = self.command(Action::Unplanned);
            format!("if the VM is down, bring it up at {better}, which has the newest data: {command}")
        } else {
            return None;
        };
        let step = due_step(Side::There, None, sentence);
        Some(with_alternatives(step, self.vm.is_startable().then_some(Action::Unplanned)))
    }
}
