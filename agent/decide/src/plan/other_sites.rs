//! Judges whether the VMs of an unplanned failover may still run at their primary site or at their other replica site.
//! Starting them would then cause split brain.

use std::collections::BTreeMap;

use landfall_api::shapes::Utc;
use landfall_api::shapes::failover::FailoverAction;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::start::Course;
use super::{Effect, Plan, PlannedVm, Request};
use crate::codes;
use crate::failover::peer_vm::{PeerVmState, describe_refusal, excerpt, refused_error};
use crate::operations::unreachable_peer::loss_if_died;
use crate::vms::claims::{self, FailoverFacts, SiteView};

/// What is known of the VMs' primary site.
#[derive(Clone, Debug)]
pub enum PrimarySite {
    /// It cannot be asked.
    Unpaired,
    /// It does not answer.
    Silent {
        /// When it became unreachable, if that is known.
        since: Option<UnixMillis>,
        /// Whether it has just sent data nevertheless.
        is_heard: bool,
    },
    /// It is up.
    Answered {
        /// Why it does not accept this host, if so.
        refusal: Option<Refusal>,
        /// Its answer about each VM, with the error of a disk that it cannot read.
        answers: BTreeMap<VmId, (PeerVmState, Option<Refusal>)>,
    },
}

/// What the other sites have answered.
#[derive(Clone, Debug)]
pub struct OtherSites {
    /// The VMs' primary site.
    pub site: Fqdn,
    /// What is known of it.
    pub primary: PrimarySite,
    /// The other replica site of each VM that has one, with its answer.
    pub replica_sites: BTreeMap<VmId, (Fqdn, SiteView)>,
    /// Whether that replica site reaches the primary site although this site does not.
    pub is_home_heard: bool,
}

/// Returns true if the other sites must be asked about the VM of `plan`.
pub fn is_asked_about(request: Request<'_>, state: &State, plan: &PlannedVm) -> bool {
    let would_start = match request.run() {
        Some(_) => plan.takes_part() && (plan.course == Course::Starts || state.vm(plan.vm).awaits_start().is_some()),
        None => plan.course == Course::Starts,
    };
    would_start && request.action() == FailoverAction::Unplanned && plan.source.is_some()
}

fn subject(request: Request<'_>) -> &'static str {
    if request.run().is_some() { "these VMs" } else { "the VM" }
}

impl OtherSites {
    /// Adds the verdict on these answers to `plan`.
    pub(super) fn judge(&self, request: Request<'_>, state: &State, plan: &mut Plan) {
        let (site, subject, options) = (&self.site, subject(request), request.options());
        let mut failed_at = None;
        match self.primary {
            PrimarySite::Unpaired => plan.warnings.push(format!(
                "{site} is not paired, so Landfall cannot ask it what is running there. Unless shut off at that site, \
                 {subject} will run at both sites (split brain)."
            )),
            PrimarySite::Silent { since, is_heard } => {
                let silence =
                    since.map_or("does not answer".to_owned(), |at| format!("has been unreachable since {}", Utc(at)));
                plan.warnings.push(format!(
                    "{site} {silence}. Make sure that the site is down. If only the link has failed, {subject} will \
                     run at both sites (split brain)."
                ));
                let heard = format!(
                    "{site} does not answer requests, but it just sent data to this site, so {subject} may still be \
                     running"
                );
                plan.blockers.extend(is_heard.then(|| self.alive_error(request, state, codes::PRIMARY_HEARD, heard)));
                failed_at = since.filter(|_| !is_heard);
            }
            PrimarySite::Answered { .. } => {}
        }
        for vm in plan.vms.iter_mut().filter(|vm| is_asked_about(request, state, vm)) {
            vm.params.if_died =
                vm.point.as_ref().zip(failed_at).and_then(|(point, at)| loss_if_died(point.taken_at, at));
            match self.judge_primary(request, state, vm.vm) {
                Ok(note) => vm.notes.extend(note),
                // First in the list, so that an operator who forces past another blocker sees it.
                Err(why) => vm.blockers.insert(0, (Effect::LeavesOut, why)),
            }
            let Some((other, view)) = self.replica_sites.get(&vm.vm) else { continue };
            let check = claims::check_failover(FailoverFacts {
                home: state.vm(vm.vm).extension().map_or(site, |row| &row.cascade.home),
                other: (other, view),
                superseded: &state.vm(vm.vm).superseded_failovers(),
                captured_at: vm.taken_at.filter(|_| options.before.is_none()),
                is_home_heard: self.is_home_heard,
                force: options.force,
            });
            vm.notes.extend(check.warnings);
            vm.blockers.extend(check.blocker.map(|why| (Effect::LeavesOut, why)));
        }
    }

    /// Returns the note or the blocker that follows from the primary site's answer about `vm`, if that site answers.
    fn judge_primary(&self, request: Request<'_>, state: &State, vm: VmId) -> Result<Option<String>, Refusal> {
        let (site, force) = (&self.site, request.options().force);
        let PrimarySite::Answered { answers, .. } = &self.primary else { return Ok(None) };
        let unknown = |why: &str| {
            let message = format!("the VM may still be running at {site}: {why}");
            Err(Refusal::new(Class::Refused, codes::PRIMARY_UNKNOWN, message).field("vm").remedy(format!(
                "run `landfall node list` at {site}, and repeat this command once all hosts that are up report their \
                 VMs; if you know that the VM is off there, add --force"
            )))
        };
        // If the primary's disks are damaged, do not suggest a planned failover.
        Ok(Some(match answers.get(&vm).cloned().unwrap_or((PeerVmState::Unreachable, None)) {
            (PeerVmState::Running, _) if force => {
                format!("the VM is still running at {site} and will run at both sites (split brain)")
            }
            // A site's plan lists the damaged VMs separately. For one VM, the obstacle to name is that it runs.
            (PeerVmState::Running, Some(damage)) if request.run().is_some() => return Err(damage),
            (PeerVmState::Running, Some(damage)) => {
                let message = format!("the VM is still running at {site}; {}", damage.message);
                return Err(Refusal { code: codes::PRIMARY_RUNS.to_owned(), message, ..damage });
            }
            (PeerVmState::Running, None) => {
                let message = format!("the VM is still running at {site}, which is reachable");
                return Err(self.alive_error(request, state, codes::PRIMARY_RUNS, message));
            }
            (PeerVmState::Off, Some(damage)) => damage.message,
            (PeerVmState::Off, None) => claims::marked_note(state, vm, site).unwrap_or_else(|| {
                format!(
                    "the VM is shut off, but {site} is reachable, so a planned failover from that site would lose \
                     nothing"
                )
            }),
            (PeerVmState::Refused(why), _) if force => describe_refusal(site, &why),
            (PeerVmState::Refused(why), _) => return Err(refused_error(site, &why)),
            (PeerVmState::Undetermined(why), _) if !force => return unknown(&excerpt(&why)),
            (PeerVmState::Unreachable, _) if !force => return unknown("the site is up, but does not answer about it"),
            (PeerVmState::Unknown | PeerVmState::Undetermined(_) | PeerVmState::Unreachable, _) => format!(
                "{site} is reachable, but cannot tell whether the VM is running; make sure that the VM is off at \
                 that site"
            ),
        }))
    }

    /// Returns a blocker whose remedy is to move the VMs from their primary site instead.
    fn alive_error(&self, request: Request<'_>, state: &State, code: &str, message: String) -> Refusal {
        let planned = match request {
            Request::Vm(vm, _) | Request::Restore(vm, _) => state.vm(vm).advise(Action::Planned),
            Request::Site(..) => Action::SiteFailover.of(&self.site),
        };
        let (planned, subject) = (planned.at(&self.site), subject(request));
        Refusal::new(Class::Refused, code, message).field("vm").remedy(format!(
            "run {planned} to move {subject} without data loss; with --force, {subject} may run at both sites (split \
             brain)"
        ))
    }
}
