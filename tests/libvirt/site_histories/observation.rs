//! Reports libvirt's state to the ledger. A history only polls, so a new domain ID counts as a stop and a start.

use std::time::Duration;

use landfall_kit::ledger::{Arrival, Permit, Place, Start, Stopper, shown};
use landfall_kit::process::eventually;

use super::History;
use super::vm::Loss;
use super::world::Running;
use crate::machine::uuid;
use crate::stage::LONG;

/// How far a point's timestamp may lag behind its point-in-time view on a busy machine.
const DATING: Duration = Duration::from_secs(10);
/// How long a healthy site may take to learn where a VM has moved, and to lock its old copy.
const LEARNING: Duration = Duration::from_secs(30);

impl History<'_> {
    /// Checks the running VMs and all files against the ledger.
    pub(super) fn check(&mut self) {
        assert!(self.world.panics().is_empty(), "an agent has panicked");
        // Retry if a VM changed state during the inspection.
        let running = eventually(LONG, "the VMs to be readable", || {
            self.phases = self.world.phases(self.up());
            let running = self.look()?;
            if self.world.phases(self.up()) == self.phases { Ok(running) } else { Err("a phase changes".to_owned()) }
        });
        self.judge(&running);
        for number in 0..self.vms.len() {
            self.follow_choice(number);
            self.judge_loss(number);
        }
        self.check_own_images();
        self.find_writes();
    }

    /// Reports the starts and stops since the last check, without querying an agent.
    pub(super) fn catch_up(&mut self) {
        let running = eventually(LONG, "the VMs to be readable", || self.look());
        self.judge(&running);
    }

    /// Returns the running VMs if each has a known disk state. A read may race with a merge of the image.
    fn look(&self) -> Result<Vec<Running>, String> {
        let running = self.world.running()?;
        for (number, vm) in self.living() {
            for copy in running.iter().filter(|copy| copy.uuid == uuid(&vm.name)) {
                self.ledger.time_of(number, &vm.second.replicated(copy.contents()))?;
            }
        }
        Ok(running)
    }

    fn judge(&mut self, running: &[Running]) {
        for number in self.living().map(|(number, _)| number).collect::<Vec<_>>() {
            let name = &self.vms[number].name;
            let mut now = [None, None];
            for copy in running.iter().filter(|copy| copy.uuid == uuid(name)) {
                let before = now[self.world.side_of(copy.host)].replace(copy.clone());
                assert!(before.is_none(), "{name} runs on two hosts of a site");
            }
            self.judge_vm(number, now);
        }
    }

    fn judge_vm(&mut self, number: usize, mut now: [Option<Running>; 2]) {
        for (side, copy) in now.iter().enumerate() {
            let vm = &mut self.vms[number];
            let goes_on = vm.running[side].as_ref().zip(copy.as_ref()).is_some_and(|(seen, copy)| seen.is_run(copy));
            if vm.running[side].is_some() && !goes_on {
                let is_asked = vm.stopping_at.take_if(|at| *at == side).is_some();
                self.stopped(number, side, if is_asked { Stopper::Other } else { Stopper::Landfall });
            }
        }
        let keeper = self.vms[number].keeper;
        for side in [keeper, 1 - keeper] {
            let Some(copy) = now[side].take() else { continue };
            let arrival = self.vms[number].running[side].is_none().then(|| self.started(number, &copy));
            let vm = &mut self.vms[number];
            let is_same = *self.ledger.disks_on(number, copy.host) == vm.second.replicated(copy.contents());
            assert!(is_same, "{} does not read what it wrote: {copy:?}", vm.name);
            let judged = vm.second.check(side, &copy.contents(), arrival.as_ref());
            judged.unwrap_or_else(|fault| panic!("{} runs from {copy:?}: {fault}", vm.name));
            vm.gone_at.take_if(|at| *at == side);
            vm.running[side] = Some(copy);
        }
        self.note_who_could_know(number);
    }

    /// Records that the VM last seen running at `side` has stopped.
    pub(super) fn stopped(&mut self, number: usize, side: usize, by: Stopper) {
        if let Some(copy) = self.vms[number].running[side].take() {
            self.ledger.stopped(number, copy.host, by);
        }
    }

    fn started(&mut self, number: usize, copy: &Running) -> Arrival {
        let at = self.now();
        let place = Place { site: self.world.side_of(copy.host), host: copy.host };
        let vm = &mut self.vms[number];
        let disks = vm.second.replicated(copy.contents());
        let step = format!("{} starts on {} with {}", vm.name, self.world.host(copy.host).name(), shown(&disks));
        // Grant the permit only now: a failover that is observed late would consume the permit of the following cancel.
        if vm.may_return || vm.is_disabled {
            self.ledger.permit(number, Permit::Return);
        }
        let arrival = self.ledger.started(
            number,
            &Start { place, disks, at, could_know: vm.could_know[place.site], may_be_failed_over: true },
        );
        let arrival = arrival.unwrap_or_else(|fault| panic!("{step}: {fault}\n{vm:?}"));
        self.ledger.revoke(number, Permit::Return);

        let is_failover = matches!(arrival, Arrival::SetBack { by: Permit::Failover { .. }, .. });
        if let Arrival::SetBack { lost_since, .. } = &arrival
            && is_failover
        {
            let by = vm.failovers.iter().find(|failover| failover.side == place.site).copied().unwrap();
            vm.loss = lost_since.map(|since| Loss { by, since: since.max(vm.disks_since) });
            vm.failovers.retain(|failover| failover.side != place.site);
            let is_it = |permit: &Permit| matches!(permit, Permit::Failover { site, .. } if *site == place.site);
            self.ledger.retain_permits(number, |permit| !is_it(permit));
        }
        if !matches!(arrival, Arrival::Resumed | Arrival::Uninformed) {
            let was_forked = vm.is_forked && vm.keeper == place.site;
            self.arrivals += usize::from(vm.keeper != place.site);
            vm.pass_to(place.site, at);
            vm.is_forked = is_failover || was_forked;
        }
        self.record(&format!("{step}: {arrival:?}"));
        arrival
    }

    fn note_who_could_know(&mut self, number: usize) {
        let (keeper, arrived_at) = self.ledger.counts_at(number);
        if self.up() == [true; 2] && self.now() >= arrived_at.max(self.repaired_at) + LEARNING {
            self.vms[number].could_know[1 - keeper] = true;
        }
    }

    /// Records that the other site's version was chosen. No start is needed: that version may be off, or already
    /// running.
    fn follow_choice(&mut self, number: usize) {
        let now = self.now();
        let vm = &mut self.vms[number];
        let other = 1 - vm.keeper;
        let has_let_go = vm.running[vm.keeper].is_none() && self.phases.of(vm.keeper, &vm.name) == "receiving";
        if vm.may_return && has_let_go && self.phases.of(other, &vm.name) != "failed_over" {
            self.ledger.chosen(number, other, now).unwrap();
            vm.pass_to(other, now);
            self.arrivals += 1;
            let step = format!("{} is at {} as it was there", vm.name, self.world.clusters[other].name());
            self.record(&step);
        }
    }

    /// Compares a failover's actual loss with the loss that its site reports, once the site answers.
    fn judge_loss(&mut self, number: usize) {
        let up = self.up();
        let Some(Loss { by, since }) = self.vms[number].loss.take_if(|loss| up[loss.by.side]) else { return };
        let name = &self.vms[number].name;
        let node = self.world.clusters[by.side].first();
        let status = eventually(LONG, "the failover's status", || node.try_cli(["failover", "status", &uuid(name)]));
        assert_eq!(status["kind"], "unplanned", "{name} lacks a write of {since:?}: {status}");
        let loss = Duration::from_secs(status["loss_seconds"].as_u64().unwrap());
        let announced = by.typed_at.saturating_sub(loss + DATING);
        self.ledger.check_loss(number, since, announced.max(by.complete_at.unwrap_or_default())).unwrap();
    }
}
