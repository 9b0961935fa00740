//! Judges what other sites say about a VM that has a third site (invariant R25), or of which this site has no record.
//!
//! A site *claims* a VM that runs there, or that it has failed over or adopted. Claims raise alerts and refuse plans, but
//! they are not committed, and stop nothing.

use std::collections::BTreeMap;

use landfall_api::shapes::doctor::Problem;
use landfall_proto::display::{format_duration, shell_word};
use landfall_proto::extension::{ClaimReport, ExtensionStep};
use landfall_proto::id::{Fqdn, Root, UnixMillis, VmId};
use landfall_proto::model::{Action, FailoverId, FailoverStep, PointName, Rival};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::CascadeRole;

use crate::codes;
use crate::site::summarize_names;

/// What another site has answered about one VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteView {
    /// The site's report, or why there is none: it is silent, refuses this site, or is not paired.
    pub report: Result<ClaimReport, Refusal>,
    /// Whether that site claims the VM, and this site had one and the same claim before and after asking (split brain).
    pub is_conflict: bool,
}

/// The answers of each VM's other two sites.
pub type SiteViews = BTreeMap<(VmId, Fqdn), SiteView>;

/// Returns true if `report` shows a split brain, given this site's own claim `before` and `after` it asked. In a handover
/// or a cancelled and repeated failover, the two differ.
pub fn is_conflict(before: Option<FailoverId>, report: &ClaimReport, after: Option<FailoverId>) -> bool {
    report.claim.is_some() && before.is_some() && before == after
}

/// A change to Home's bars.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BarChange {
    /// Records a failover, or the outage mark that it has left at Far.
    Set(FailoverStep),
    /// Lifts the bar of a site that is not the destination.
    Lift(ExtensionStep),
}

/// Returns what Home must commit for the `report` of `site`. `before` and `after` are its state around the question.
///
/// An answer is ignored if the site's bar has changed meanwhile, because it may describe a handover that has since ended.
pub fn bar_change(before: &State, after: &State, site: &Fqdn, report: &ClaimReport) -> Option<BarChange> {
    let (vm, bar) = (report.vm, after.vm(report.vm).bar_at(site));
    let is_home = after.vm(vm).cascade_role() == Some(CascadeRole::Home) && before.vm(vm).peer() == after.vm(vm).peer();
    if !is_home || !report.is_current || before.vm(vm).bar_at(site) != bar {
        return None;
    }
    let is_other = after.vm(vm).is_other_replica_site(site);
    let set = |id, parent, point| BarChange::Set(FailoverStep::Branch(Box::new(Rival::new(site, id, parent, point))));
    match (report.failover, report.mark.filter(|mark| is_other && is_unknown_outage(after, vm, *mark))) {
        // The destination's bar is replaced and lifted as with two sites.
        (Some(new), _) if !report.is_ending && (is_other || bar.is_none()) && after.vm(vm).is_new_bar(site, new.id) => {
            Some(set(new.id, new.parent, new.point))
        }
        (Some(_), _) => None,
        // A mark names no point. Only a choice needs one, and takes it from the winner's report.
        (None, Some(mark)) => (bar != Some(mark))
            .then(|| set(mark, after.vm(vm).lineage(), PointName { sequence: 0, root: Root([0; 32]) })),
        (None, None) => bar.filter(|_| is_other).map(|id| BarChange::Lift(ExtensionStep::Over(site.clone(), id))),
    }
}

/// Returns true if Home neither knows that the failover of the outage `mark` is over, nor bars `vm` for its destination.
fn is_unknown_outage(state: &State, vm: VmId, mark: FailoverId) -> bool {
    let is_unknown_at = |near| state.vm(vm).bar_at(near).is_none() && state.vm(vm).is_new_bar(near, mark);
    state.vm(vm).peer().is_some_and(is_unknown_at) && !state.vm(vm).superseded_failovers().contains(&mark)
}

/// Returns `report` without its outage mark if the answer of the VM's destination in `views` says that this failover is
/// over. Far learns that only with its next point, and a bar would meanwhile keep the VM from starting.
pub fn without_ended_mark(state: &State, views: &SiteViews, report: &ClaimReport) -> ClaimReport {
    let near = state.vm(report.vm).peer().and_then(|near| views.get(&(report.vm, near.clone()))?.report.as_ref().ok());
    let has_ended = |mark: &FailoverId| near.is_some_and(|near| near.is_current && near.superseded.contains(mark));
    ClaimReport { mark: report.mark.filter(|mark| !has_ended(mark)), ..report.clone() }
}

/// A paired site's claim on a VM that is defined here without a record, as after `cluster reset`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnrecordedClaim {
    /// The claiming site.
    pub site: Fqdn,
    /// Whether the VM is still in a failover there, which can be cancelled.
    pub is_failover: bool,
}

impl UnrecordedClaim {
    /// Returns the error for starting or replicating the VMs called `names`.
    pub fn error(&self, names: &[String]) -> Refusal {
        let (site, vm) = (&self.site, if let [name] = names { name.as_str() } else { "VM" });
        let message = format!(
            "{site} has its own version of {}, of which this site has no record, so the disks here may be out of date",
            summarize_names(names)
        );
        let (keep, give_up) = match self.is_failover {
            true => (format!("run {} there", Action::SiteFailback.bare()), Action::Cancel.of(vm).to_string()),
            false => ("remove the VM's definition here".to_owned(), format!("`landfall vm stop {}`", shell_word(vm))),
        };
        Refusal::new(Class::Refused, codes::CLAIMED_ELSEWHERE, message).field("vm").remedy(format!(
            "to keep the version at {site}, shut the VM down here and {keep}; to keep the one here, run {give_up} at \
             {site}, and then {} here",
            Action::Enable.of(vm).to(site)
        ))
    }

    /// Returns the `doctor` finding about the VMs called `names`.
    pub fn finding(&self, names: &[String]) -> Problem {
        let Refusal { code, message, remedy, .. } = self.error(names);
        Problem::critical(&code, &self.site, message, remedy.unwrap_or_default())
    }
}

/// What a VM's third site adds to a plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlanCheck {
    /// What the operator should know.
    pub warnings: Vec<String>,
    /// Why the VM cannot take part.
    pub blocker: Option<Refusal>,
}

fn unknown_warning(site: &Fqdn) -> String {
    format!("{site} does not answer, or refuses this site; make sure that the VM is not failed over there")
}

/// An unplanned failover at Near or Far.
#[derive(Clone, Copy, Debug)]
pub struct FailoverFacts<'a> {
    /// The VM's primary site.
    pub home: &'a Fqdn,
    /// The other replica site, and its answer.
    pub other: (&'a Fqdn, &'a SiteView),
    /// The failovers whose data this site knows to be out of date.
    pub superseded: &'a [FailoverId],
    /// When the point from which the VM would start was captured.
    pub captured_at: Option<UnixMillis>,
    /// Whether the other replica site reaches Home although this site does not.
    pub is_home_heard: bool,
    /// Whether the operator accepts that the VM may run twice.
    pub force: bool,
}

/// Returns the remedy for a failover that is over, but of which `site` still has a trace.
fn keep_home_first(home: &Fqdn, site: &Fqdn) -> String {
    format!("run {}, then repeat this command", Action::SiteResolve.bare().keep(home).at(site))
}

/// Checks an unplanned failover against the answer of the VM's other replica site.
pub fn check_failover(facts: FailoverFacts<'_>) -> PlanCheck {
    let FailoverFacts { home, other: (other, view), superseded, captured_at, is_home_heard, force } = facts;
    let Ok(report) = &view.report else { return PlanCheck { warnings: vec![unknown_warning(other)], blocker: None } };
    let twice = "with --force, the VM runs at both sites (split brain)";
    let blocker = if !report.is_chosen && report.claim.is_some_and(|id| superseded.contains(&id)) {
        let message = format!("{other} still has an earlier failover of the VM, whose data is out of date");
        let remedy = format!("{}; {twice}", keep_home_first(home, other));
        Some(Refusal::new(Class::Refused, codes::CLAIMED_ELSEWHERE, message).remedy(remedy))
    } else if report.claim.is_some() {
        let message = format!("the VM is already failed over to {other}");
        Some(Refusal::new(Class::Refused, codes::CLAIMED_ELSEWHERE, message).remedy(format!("use it there; {twice}")))
    } else if is_home_heard {
        let message =
            format!("{home} does not answer this site, but it answers {other}, so the VM may still be running");
        Some(Refusal::new(Class::Refused, codes::PRIMARY_HEARD, message).remedy(format!("check {home}; {twice}")))
    } else {
        None
    };
    let newer_ms = report.captured_at.zip(captured_at).and_then(|(there, here)| there.0.checked_sub(here.0));
    let newer_warning = newer_ms.filter(|millis| *millis > 0 && report.claim.is_none()).map(|millis| {
        format!(
            "{other} has a recovery point that is {} newer; to lose less data, run {} there instead",
            format_duration(millis.div_ceil(1000)),
            Action::SiteFailover.of(home)
        )
    });
    let forced_warning = blocker.as_ref().filter(|_| force).map(|why| format!("{} (split brain)", why.message));
    PlanCheck {
        warnings: forced_warning.into_iter().chain(newer_warning).collect(),
        blocker: blocker.filter(|_| !force),
    }
}

/// Returns the note for a failover at a marked Far while `vm` is off at its `home`, whose disks may be the older ones.
pub fn marked_note(state: &State, vm: VmId, home: &Fqdn) -> Option<String> {
    let near = &state.vm(vm).extension().filter(|row| row.mark.is_some())?.cascade.near;
    Some(format!(
        "the VM is off at {home}, and the points here come from its failover at {near}; `landfall status` shows which \
         site has the newest data"
    ))
}

/// Checks a move, failback or takeover between two sites of a VM against the answer of the `third`. `home` is where a
/// version is chosen.
pub fn check_transfer(home: &Fqdn, third: &Fqdn, view: &SiteView) -> PlanCheck {
    match &view.report {
        Err(_) => PlanCheck { warnings: vec![unknown_warning(third)], blocker: None },
        Ok(report) if report.claim.is_none() => PlanCheck::default(),
        Ok(_) => {
            let message = format!("{third} also runs the VM or has failed it over (split brain)");
            let remedy = format!(
                "keep the version that is in production with {}; if {home} is lost, run that command at the site whose \
                 version is given up",
                Action::SiteResolve.bare().keep("SITE").at(home)
            );
            let blocker = Refusal::new(Class::Refused, codes::CLAIMED_ELSEWHERE, message).field("vm").remedy(remedy);
            PlanCheck { warnings: Vec::new(), blocker: Some(blocker) }
        }
    }
}

/// Checks that `to`, one of the sites of `vm`, would accept data as its destination.
pub fn check_new_destination(state: &State, vm: VmId, to: &Fqdn, view: &SiteView) -> PlanCheck {
    let Some(home) = state.vm(vm).extension().map(|row| &row.cascade.home).filter(|home| *home != to) else {
        return PlanCheck::default();
    };
    let blocker = match &view.report {
        Err(why) => {
            Some(why.clone().remedy(format!("repeat the command once `landfall status` shows {to} as reachable")))
        }
        Ok(report) if report.claim.is_some() => check_transfer(home, to, view).blocker,
        Ok(report) if report.mark.is_some_and(|id| state.vm(vm).superseded_failovers().contains(&id)) => {
            let message = format!("{to} still has the outage mark of a failover that is over");
            let remedy = keep_home_first(home, to);
            Some(Refusal::new(Class::Refused, codes::OUTAGE_MARKED, message).remedy(remedy))
        }
        Ok(report) if report.mark.is_some() && state.vm(vm).primary().is_some() => {
            let message = format!("{to} has recovery points of a failover, which may be newer than the VM's disks");
            Some(Refusal::new(Class::Refused, codes::OUTAGE_MARKED, message).remedy(format!(
                "to use that data, run {}; to give it up, run {} there, then repeat this command",
                Action::SiteFailover.of(home).at(to),
                Action::SiteResolve.bare().keep(home)
            )))
        }
        Ok(_) => None,
    };
    PlanCheck { warnings: Vec::new(), blocker }
}

#[cfg(test)]
#[path = "claims_tests.rs"]
pub(crate) mod tests;
