//! The suggested next steps for a failed-over VM that is failing back in rounds or moving to a new replica site, and
//! for a VM about which the sites disagree.

use landfall_api::shapes::Utc;
use landfall_api::shapes::next::NextStep;
use landfall_proto::model::Action;
use landfall_proto::model::Side;

use super::{ReversalStatus, StepAdvisor, due_step, waiting_step};
use crate::failover::own_points::next_destination;
use crate::vms::versions::{choice_advice, first_choice};

const FAILBACK_UNDER_WAY: &str = "the VM's failback is under way; run `landfall site status` to see its progress";

impl StepAdvisor<'_> {
    /// Returns the step at the site that runs the VM, or `None` if no failback in rounds has started.
    pub(super) fn outbound_failback_step(&self) -> Option<NextStep> {
        if self.state.vm(self.vm.id).outbound().is_some() {
            return Some(waiting_step(FAILBACK_UNDER_WAY.to_owned()));
        }
        if self.state.vm(self.vm.id).third_destination().is_some() {
            return None;
        }
        let is_begun =
            self.state.vm(self.vm.id).refuse_overwritten().is_err() && self.state.vm(self.vm.id).may_leave_in_rounds();
        is_begun.then(|| self.repeat_failback(Side::Here))
    }

    /// Returns the step at the site that runs the VM while its recovery points are sent to the next replica site.
    pub(super) fn next_destination_step(&self) -> Option<NextStep> {
        let to = next_destination(self.state, self.vm.id).filter(|_| self.seen.verified_percent.is_none())?;
        // A problem that prevents the home site from creating a replica takes precedence.
        if to == self.peer && self.seen.reversal != ReversalStatus::Open {
            return None;
        }
        if self.state.vm(self.vm.id).sending()?.paused.is_some() {
            let resume = format!("`landfall vm resume {}`", self.vm.argument());
            return Some(due_step(
                Side::Here,
                None,
                format!("replication is paused, so {to} receives no recovery points of the VM; run {resume}"),
            ));
        }
        if !self.state.peers.contains(to) {
            let sentence =
                format!("{to} is no longer paired; run `landfall site protect --to SITE` to replicate to another site");
            return Some(due_step(Side::Here, None, sentence));
        }
        let progress_text = match (&self.seen.fault, self.seen.sent_percent) {
            (Some(fault), _) => format!(": {}", fault.message),
            (None, percent) => percent.map(|percent| format!(": {percent} %")).unwrap_or_default(),
        };
        Some(waiting_step(format!("the VM keeps its recovery points here until {to} has received one{progress_text}")))
    }

    /// Returns the step for a split brain in which either version may be in production, so there is no default.
    pub(super) fn choose_version(&self) -> NextStep {
        let choices = match first_choice(self.state, self.vm.id) {
            Side::Here => [Action::KeepHere, Action::KeepThere],
            Side::There => [Action::KeepThere, Action::KeepHere],
        };
        let sentence = choice_advice(self.state, self.vm.id).unwrap_or_default();
        if self.seen.suspicion.is_some() {
            let step = due_step(Side::There, None, format!("at {}, {sentence}", self.peer));
            return super::with_alternatives(step, [Action::KeepThere]);
        }
        super::with_alternatives(due_step(Side::Here, None, sentence), choices)
    }

    /// Returns the step for a failover that the home site does not accept, because it knows of another version.
    pub(super) fn disputed_step(&self) -> NextStep {
        let sentence = format!(
            "run {} at {} to find the other version; then, at the site whose version is not in production, run {}",
            self.command(Action::Other),
            self.peer,
            self.command(Action::KeepThere)
        );
        super::with_alternatives(due_step(Side::Here, None, sentence), [Action::KeepThere])
    }

    /// Returns the step for a replica whose primary site refuses this one. That site is up, so it suggests no failover.
    pub(super) fn refused_step(&self) -> NextStep {
        let vm = self.vm.argument();
        let sentence = format!("run `landfall vm show {vm}` at {} to see where the VM replicates now", self.peer);
        due_step(Side::There, None, sentence)
    }

    fn repeat_failback(&self, site: Side) -> NextStep {
        let at = self.state.cap().filter(|_| site == Side::Here).unwrap_or(self.peer);
        due_step(
            site,
            None,
            format!("the VM's failback is not finished; run {} to resume it", Action::SiteFailback.bare().at(at)),
        )
    }

    /// Returns the step at the VM's home site during a failback in rounds.
    pub(super) fn inbound_failback_step(&self) -> Option<NextStep> {
        let id = self.vm.id;
        let peer = self.peer;
        let step = self.state.vm(id).inbound_step();
        let is_half_written = self.state.vm(id).refuse_torn().is_err();
        let inbound = self.state.vm(id).inbound()?;
        Some(match inbound.content.round() {
            _ if self.state.vm(id).is_back() => {
                waiting_step("the VM is returning to normal operation at this site".to_owned())
            }
            _ if self.seen.peer_silent && is_half_written => due_step(
                Side::There,
                None,
                format!(
                    "bring {peer} back online, because the VM's disks here are half written and only that site \
                     has the rest"
                ),
            ),
            round if self.seen.peer_silent => {
                let from = round
                    .map_or("from its old copy".to_owned(), |round| format!("as it was at {}", Utc(round.taken_at)));
                due_step(
                    Side::Here,
                    None,
                    format!(
                        "bring {peer} back online; if that site is lost, run {} to start the VM here {from}",
                        Action::SiteFailover.of(peer)
                    ),
                )
            }
            _ if step.is_some() => waiting_step(FAILBACK_UNDER_WAY.to_owned()),
            _ if self.vm.is_leaving_or_branched() => self.repeat_failback(Side::There),
            _ => self.suggest_failover(Side::There),
        })
    }
}
