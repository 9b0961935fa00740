//! Determines the VMs of a failback, their destination, and the site at which the failback may be started.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{Action, Progress, RunStep, SiteRun};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::second_versions::OldCopies;
use super::{arrival, planned_move};
use crate::codes;
use crate::decide::plan::site::Selection;
use crate::decide::site::{summarize_names, vms_failed_over_home};
use crate::site::names::pick_peer;
use crate::site::protection::rule;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// The options that determine a failback's destination and which VMs are eligible.
#[derive(Clone, Debug, Default)]
pub(in crate::site) struct FailbackScope {
    /// A new home site for the VMs (`--to`).
    pub(in crate::site) to: Option<Fqdn>,
    /// The site given with `--peer`. Together with `to`, limits the failback to VMs from this former home site.
    pub(in crate::site) from: Option<Fqdn>,
    /// Additional VMs of this site to move with the failback (`--with`).
    pub(in crate::site) with: Vec<VmId>,
    /// Whether the other site requested the failback. That site can only request VMs that it had before.
    pub(in crate::site) is_remote: bool,
    /// Whether the operator confirmed with this site's name, and so keeps its versions over those of a suspect site.
    pub(in crate::site) keeps_own: bool,
    /// The self-test VM that fails back alone, if the operator named one.
    pub(in crate::site) selftest: Option<VmId>,
}

impl FailbackScope {
    /// Returns the other site of the failback.
    pub(in crate::site) fn peer(&self, state: &State) -> Result<Fqdn, Refusal> {
        if self.to.is_some() {
            return pick_peer(state, self.to.as_ref(), "to", |_| true);
        }
        if let Some(peer) = self.selftest.and_then(|vm| state.vm(vm).peer()) {
            return Ok(peer.clone());
        }
        let home_vms = || {
            state
                .vms
                .homes
                .keys()
                .filter(|vm| !is_selftest(**vm))
                .map(|vm| state.vm(*vm))
                .filter(|vm| vm.lineage().is_some() || vm.is_in_failover())
        };
        let has_displaced_vms = |cap: &Fqdn| {
            let is_away =
                home_vms().any(|vm| vm.peer() == Some(cap) && (vm.replica().is_some() || vm.is_leaving_or_branched()));
            is_away || state.vm_records().guests().any(|(_, home)| home == cap)
        };
        let unpaired_home = state.vm_records().guests().map(|(_, home)| home).next().filter(|_| self.from.is_none());
        match unpaired_home.filter(|_| !state.peers.keys().any(has_displaced_vms)) {
            Some(home) => Err(not_paired_error(home)),
            None => pick_peer(state, self.from.as_ref(), "peer", has_displaced_vms),
        }
    }

    /// Returns the VMs at this site that the failback would move to `peer`.
    pub(in crate::site) fn departing_vms(&self, state: &State, peer: &Fqdn) -> Vec<VmId> {
        if let Some(vm) = self.selftest {
            return Vec::from_iter((state.vm(vm).home() == Some(peer)).then_some(vm));
        }
        let is_included =
            |home: &Fqdn| home == peer || (self.to.is_some() && self.from.as_ref().is_none_or(|from| from == home));
        let guests = state.vm_records().guests().filter(|(vm, home)| is_included(home) && !self.with.contains(vm));
        guests.map(|(vm, _)| vm).chain(self.with.iter().copied()).collect()
    }

    /// Fails if the failback was requested at the wrong site. `unknown_vms` lists the VMs that the peer has no record
    /// of.
    pub(in crate::site) fn check_initiator(
        &self,
        state: &State,
        run: &SiteRun,
        unknown_vms: &[VmId],
    ) -> Result<(), Refusal> {
        let (here, peer) = (state.cap().unwrap_or(&run.peer), &run.peer);
        let rows = || run.taking_part().map(|row| row.vm);
        if self.is_remote
            && rows().any(|vm| {
                state.vm(vm).is_home_founded_again()
                    || (unknown_vms.contains(&vm) && !state.vm(vm).has_idle_replica(peer))
            })
        {
            let message = format!(
                "the failback cannot be started from {peer}, which no longer has a record of some of the \
                 failed-over VMs"
            );
            return Err(Refusal::new(Class::Refused, codes::ONLY_FROM_AWAY, message)
                .remedy(format!("run {}", Action::SiteFailback.bare().at(here))));
        }
        if rows().all(|vm| state.vm(vm).rival().is_some_and(|rival| rival.from == *peer)) {
            let message = format!("the VMs are running at {peer} again, and {here} has only outdated copies of them");
            return Err(Refusal::new(Class::Refused, codes::BRANCHED, message)
                .remedy(format!("run {}", Action::SiteFailback.bare().at(peer))));
        }
        Ok(())
    }
}

fn not_paired_error(home: &Fqdn) -> Refusal {
    Refusal::new(
        Class::NotFound,
        codes::UNKNOWN_PEER,
        format!("the VMs' home site {home} is not paired with this site"),
    )
    .remedy(format!(
        "pair the sites again with `landfall peer invite --authorize`, choose a new home site with --to, or run {} to \
         keep the VMs here",
        Action::SiteAdopt.bare()
    ))
}

/// Returns a warning that suggests `--with` for the VMs that would remain here without a replica.
pub(in crate::site) async fn left_behind_warning(context: &AgentContext, run: &SiteRun) -> Option<String> {
    let unprotected = rule::list_unprotected(&context.node).await.into_iter();
    let names: Vec<String> =
        unprotected.filter(|vm| !vm.is_exempt && run.row(vm.uuid).is_none()).map(|vm| vm.name).collect();
    let here = context.node.state().cap()?.clone();
    (!names.is_empty() && !context.node.state().vm_records().is_only_tenant(&run.peer)).then(|| {
        format!(
            "These VMs will remain at {here} without a replica: {}. To include one in the failback, run {} at that \
             site.",
            summarize_names(&names),
            Action::SiteFailback.bare().with(if let [name] = &names[..] { name.as_str() } else { "VM" })
        )
    })
}

/// Plans re-protecting the VMs that failed over to their home when the other site failed. `None` if there are none.
pub(in crate::site) async fn plan_reprotection(
    context: &AgentContext,
    run: &SiteRun,
    selection: &Selection,
) -> Option<(RunPlan, OldCopies)> {
    let state = context.node.state();
    let row = |vm: VmId| {
        let (mut row, failover) = (selection.row(&state, state.vm(vm).spec()?), state.vm(vm).failover()?);
        let node = state.cluster.members.get(&failover.host).map(|member| member.node.clone());
        if row.progress.step == RunStep::Waiting {
            let step = if state.vm(vm).may_move_in() { RunStep::Waiting } else { RunStep::Finishing };
            row.progress = Progress { step, failover: Some(failover.id), node, ..Progress::default() };
        }
        Some(row)
    };
    let vms = vms_failed_over_home(&state, &run.peer).filter(|vm| selection.considers(*vm)).filter_map(row).collect();
    let mut run = SiteRun { vms, ..run.clone() };
    run.taking_part().next()?;
    run.vms.sort_by_key(|row| row.boot.order);
    let old_copies = OldCopies::compare(context, &run).await;
    let checks = run.taking_part().map(|row| planned_move::check_vm(context, &state, row, &run.peer));
    let mut blockers: Vec<Refusal> =
        join_bounded(checks.collect()).await.into_iter().flat_map(|(check, _)| check.blockers).collect();
    let moving_in: Vec<_> = run.vms.iter().filter(|row| run.is_moving_in(row)).map(|row| state.vm(row.vm)).collect();
    let checks = moving_in.iter().map(|vm| arrival::old_copy_notes(context, &state, &run.peer, vm, None));
    let mut notes = Vec::new();
    for result in join_bounded(checks.collect()).await {
        result.map_or_else(|why| blockers.push(why), |vm_notes| notes.extend(vm_notes));
    }
    let warning = "The VMs will restart at this site to switch from the replica files to their original disk images. \
         Replication then resumes."
        .to_owned();
    Some((RunPlan { warnings: Vec::from_iter(run.moves_in().then_some(warning)), run, notes, blockers }, old_copies))
}
