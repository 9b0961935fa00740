//! For the model of runs: the commands of an operator as `site::commands` checks them, and what each site advises.

use landfall_api::shapes::next::Need;
use landfall_api::shapes::site::{SiteAction, SitePeer};
use landfall_proto::Code;
use landfall_proto::model::Action;
use landfall_proto::model::{RunOptions, SiteChange};
use landfall_store::state::{Phase, VmRecord};

use super::world_tests::{VMS, World};
use super::*;
use crate::site::next_step::{Standing, next_step_for_peer};
use crate::site::vms_failed_over_home;
use crate::vms::next_step::{Observed, next_step};
use crate::vms::reversal_status::ReversalStatus;
use crate::vms::two_sites_tests::Sites;

fn refused(code: &str) -> Refusal {
    Refusal::new(Class::Refused, code, code.to_owned())
}

/// Whether a failback takes `vm` from this site.
fn is_guest(vm: &VmRecord<'_>) -> bool {
    !vm.is_home() && (vm.is_failed_over() || (vm.primary().is_some() && vm.lineage().is_some()))
}

impl World {
    fn about(&self, vm: VmId) -> Sites {
        let mut sites = self.sites.clone();
        sites.vm = vm;
        sites
    }

    fn half(&mut self, at: usize, goal: Goal, vms: &[VmId]) -> SiteRun {
        let row = |vm: &VmId| {
            let (name, boot) = (self.state(at).vm(*vm).spec().unwrap().name.clone(), self.state(at).vm(*vm).boot());
            RunVm { vm: *vm, name, boot, progress: Progress::default() }
        };
        SiteRun {
            vms: vms.iter().map(row).collect(),
            token: self.fresh(),
            goal,
            peer: self.state(1 - at).cap().unwrap().clone(),
            arrives: true,
            by: String::new(),
            options: RunOptions::default(),
            begun_at: UnixMillis(0),
            ended_at: None,
            cancelled: false,
            fault: None,
            findings: None,
        }
    }

    /// `site failover` for the other site, which does not answer.
    pub fn fail_over(&mut self, at: usize) -> Result<(), Refusal> {
        self.story.push(format!("FAILOVER at {at}"));
        let vms: Vec<VmId> = VMS.into_iter().filter(|vm| self.state(at).vm(*vm).is_startable()).collect();
        vms.first().ok_or_else(|| refused("no_replica"))?;
        let run = self.half(at, Goal::Failover, &vms);
        self.change(at, SiteChange::Begin(Box::new(run)))
    }

    /// `site failover` for this very site, or `site failback`. Returns the half that is yet to be committed.
    pub fn begin_arriving(&mut self, at: usize, goal: Goal) -> Result<(usize, SiteRun), Refusal> {
        self.story.push(format!("{goal:?} at {at}"));
        self.state(at).vm_records().refuse_run(self.state(1 - at).cap().unwrap(), goal)?;
        self.is_linked().then_some(()).ok_or_else(|| refused("peer_unreachable"))?;
        let has_guests = VMS.iter().any(|vm| is_guest(&self.state(at).vm(*vm)));
        let at = if goal == Goal::Failback && !has_guests { 1 - at } else { at };
        let leaves = |vm: VmRecord<'_>| if goal == Goal::Move { vm.primary().is_some() } else { is_guest(&vm) };
        let vms: Vec<VmId> = VMS.into_iter().filter(|vm| leaves(self.state(at).vm(*vm))).collect();
        vms.first().ok_or_else(|| refused("nothing_to_move"))?;
        self.state(at).vm_records().refuse_run(self.state(1 - at).cap().unwrap(), goal)?;
        for vm in &vms {
            let stays = |one: &Refusal| one.code != "primary_runs" && Code::of(one) != Some(Code::NotYielded);
            let blocker = match self.state(at).vm(*vm).failover() {
                Some(failover) if failover.state.is_over() => landfall_store::state::not_final(failover),
                Some(_) => self.about(*vm).blockers(at).into_iter().find(stays),
                None => self.about(*vm).given(at, Action::Planned).err(),
            };
            blocker.map_or(Ok(()), Err)?;
        }
        let there = self.half(1 - at, goal, &vms);
        let own = SiteRun { token: there.token, arrives: false, ..self.half(at, goal, &vms) };
        self.change(1 - at, SiteChange::Begin(Box::new(there))).map(|()| (at, own))
    }

    /// `site failback` for VMs that were failed over to their home.
    fn protect_again(&mut self, at: usize, vms: &[VmId]) -> Result<(), Refusal> {
        self.story.push(format!("protect again at {at}"));
        self.is_linked().then_some(()).ok_or_else(|| refused("peer_unreachable"))?;
        let mut run = self.half(at, Goal::Failback, vms);
        for row in &mut run.vms {
            let failover = self.state(at).vm(row.vm).failover().map(|failover| failover.id);
            let step = if self.state(at).vm(row.vm).may_move_in() { RunStep::Waiting } else { RunStep::Finishing };
            row.progress = Progress { step, failover, ..Progress::default() };
        }
        self.change(at, SiteChange::Begin(Box::new(run)))
    }

    pub fn begin(&mut self, at: usize, goal: Goal) -> Result<(), Refusal> {
        let back: Vec<VmId> = vms_failed_over_home(self.state(at), self.state(1 - at).cap().unwrap()).collect();
        if goal == Goal::Failback && !back.is_empty() {
            return self.protect_again(at, &back);
        }
        let (at, own) = self.begin_arriving(at, goal)?;
        self.change(at, SiteChange::Begin(Box::new(own)))
    }

    /// `site cancel` of the active run.
    pub fn cancel(&mut self, at: usize) -> Result<(), Refusal> {
        self.story.push(format!("CANCEL at {at}"));
        let state = self.state(at).clone();
        let (number, run) = state.runs.active().next().ok_or_else(|| refused("nothing_to_cancel"))?;
        state.vm_records().refuse_released(run)?;
        let asks = run.goal.has_two_halves() && run.arrives && self.is_linked();
        if let Some((there, _)) = self.state(1 - at).runs.half(state.cap().unwrap(), run.token).filter(|_| asks) {
            self.change(1 - at, SiteChange::Cancel(there, None))?;
        }
        self.change(at, SiteChange::Cancel(number, None))
    }

    /// Returns the command that `site status` advises.
    pub fn due_for_site(&self, at: usize) -> Option<SiteAction> {
        let (state, there) = (self.state(at), self.state(1 - at).cluster.found.clone().unwrap());
        let failed_over = state.vms.failovers.len() as u32;
        let peer = SitePeer {
            cluster: there.cluster,
            cap: there.cap,
            silent_since: (!self.is_linked()).then(|| UnixMillis(self.now).into()),
            sent: state.vms.primaries.len() as u32,
            received: state.vms.replicas.len() as u32 - failed_over,
            failed_over,
            unprotected: Vec::new(),
            memory: Vec::new(),
            without_memory: Vec::new(),
            quota: None,
            left_off: Vec::new(),
            run: None,
            drill: None,
            drill_overdue_since: None,
            next: None,
        };
        next_step_for_peer(state, &peer, Standing::Trusted)
            .filter(|step| step.need == Need::Due)
            .map(|step| step.action)
    }

    /// Runs the command that `failover status` advises for a VM, if there is one.
    pub fn follow_vm(&mut self, at: usize, vm: VmId) -> Option<Result<(), Refusal>> {
        let (sites, state) = (self.about(vm), self.state(at));
        let way_back = if ReversalStatus::is_relevant(&state.vm(vm)) {
            ReversalStatus::from_blockers(sites.blockers(at))
        } else {
            ReversalStatus::default()
        };
        let next = next_step(state, &state.vm(vm), &Observed { reversal: way_back, ..Observed::default() })?;
        let action =
            next.action.filter(|_| next.need == Need::Due && next.site == landfall_proto::model::Side::Here)?;
        self.story.push(format!("{action:?} of {} at {at}", vm.0.as_u128()));
        Some(sites.given(at, action).map(|sites| self.sites = sites))
    }

    pub fn is_protected(&self, vm: VmId) -> bool {
        let phases = [0, 1].map(|at| self.state(at).vm(vm).phase());
        phases.contains(&Phase::Sending) && phases.contains(&Phase::Receiving)
    }
}
