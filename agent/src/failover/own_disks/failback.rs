//! A VM that comes home with its site runs from its own images again. Its holder writes the differences into them while
//! the VM still runs at the other site, and the last ones just before the start.
//!
//! A disk without a usable image gets a new one. If that fails too, all of them run from the replica's folder, as after the
//! commands for a single VM.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::message::control::Consistency;
use landfall_proto::message::site::Signs;
use landfall_proto::model::{Command, PointName, PromotionId, Replica, RunStep, SiteChange};
use landfall_proto::seam::Time;
use landfall_proto::{Refusal, feature};
use landfall_replica::folder::RunFolder;
use landfall_replica::folder::export::PinnedPoint;
use landfall_replica::folder::run::OwnDisks;
use landfall_replica::image::unchanged::Volumes;
use landfall_store::State;
use landfall_store::internal::choices_of;
use landfall_vm::admission::Candidate;
use landfall_vm::launching::is_disk_of_guest;
use parking_lot::Mutex;

use super::choice::regained;
use super::encryption::fall_back_to_replica;
use super::growth::Growth;
use super::writing::{Pass, Unwritten, run_ended};
use crate::decide::failover::admission;
use crate::decide::failover::next_task::Task;
use crate::failover::Failover;
use crate::failover::admission::Start;
use crate::failover::running::runs::Wanted;
use crate::node::blocking::blocking;
use crate::node::vm_locations;

/// How often the images follow the replica while the VMs wait for their time, so that little is left for the restart.
const REFRESH: Duration = Duration::from_secs(300);

/// How far the images of each VM are.
pub(in crate::failover) type Homecomings = Arc<Mutex<BTreeMap<VmId, Homecoming>>>;

#[derive(Default)]
pub(in crate::failover) struct Homecoming {
    pub(in crate::failover) signs: Signs,
    /// Whether the run will start the VM here, so that its memory is spoken for.
    pub(in crate::failover) will_start: bool,
    pub(super) written_at: Option<Time>,
    /// The point that the images hold: with it the next differences are known without reading them.
    pub(in crate::failover) base: Option<PinnedPoint>,
    /// Its volumes, which need not be hashed again while they are held.
    pub(in crate::failover) volumes: Volumes,
    /// The room of a restore, from its last check to its writing.
    pub(super) growth: Growth,
    /// Its disks, between the rounds of its failback.
    pub(super) rounds: Option<super::rounds::Rounds>,
    /// The images that could not be read to their end, and why.
    pub(super) unreadable: BTreeMap<PathBuf, Refusal>,
    /// The same between the steps of its restore.
    pub(super) restore: Option<super::restore::record::Job>,
    /// What is tried of it in place of a replica.
    pub(in crate::failover) candidate: Option<Candidate>,
}

/// The step of `vm` in a run that brings it here.
pub(super) fn arriving(state: &State, vm: VmId) -> Option<RunStep> {
    state.site.run_of(vm).filter(|(run, _)| run.arrives && run.goal.has_two_halves()).map(|(_, row)| row.progress.step)
}

/// The branch that keeps what stood in for the excluded disks of a VM that comes home by the failover `id`. It needs
/// another number than `id`, under which a cancel would keep that failover's own writes.
fn branch_of_stand_ins(id: PromotionId) -> PromotionId {
    PromotionId(!id.0)
}

impl Failover {
    pub(in crate::failover) fn forget_homecomings(&self, state: &State) {
        self.homecomings.lock().retain(|vm, _| {
            arriving(state, *vm).is_some() || state.site.is_being_restored(*vm) || state.site.restore_of(*vm).is_some()
        });
        // A failback from a replica holds the volumes itself.
        for (_, home) in self.homecomings.lock().iter_mut().filter(|(vm, _)| !state.site.inbound.contains(vm)) {
            home.rounds = None;
        }
        // What an earlier run has found says nothing of the next.
        let is_idle = |vm: &VmId| state.site.inbound.contains(vm) && state.inbound_step(*vm) < Some(RunStep::Writing);
        for (_, home) in self.homecomings.lock().iter_mut().filter(|(vm, _)| is_idle(vm)) {
            *home = Homecoming { rounds: home.rounds.take(), ..Homecoming::default() };
        }
    }

    /// Whether the old images of `vm` were written lately, or will not be.
    pub(in crate::failover) fn is_home_fresh(&self, vm: VmId) -> bool {
        self.home_signs(vm).note.is_some() || self.was_admitted_lately(vm)
    }

    pub(super) fn was_admitted_lately(&self, vm: VmId) -> bool {
        let written_at = self.homecomings.lock().get(&vm).and_then(|home| home.written_at);
        written_at.is_some_and(|at| self.node.outside.clock.now().since(at) < REFRESH)
    }

    /// What is known here of the own images of `vm`. It is not ready to move while its definition names other images.
    pub fn home_signs(&self, vm: VmId) -> Signs {
        let known = self.homecomings.lock().get(&vm).map(|home| (home.signs.clone(), home.rounds.clone()));
        let (mut signs, rounds) = known.unwrap_or_default();
        let redefined =
            rounds.zip(self.node.vms.vm(vm)).and_then(|(rounds, report)| rounds.check_report(&report).err());
        match self.node.state().inbound_step(vm).filter(|_| redefined.is_some()) {
            Some(RunStep::Writing | RunStep::Prepared) => _ = signs.written_percent.take_if(|percent| *percent == 100),
            Some(RunStep::Stopping | RunStep::Stopped) => signs.fault = redefined,
            _ => {}
        }
        signs
    }

    /// A restore of `vm` gets on. What has held it up is over once it is further than before.
    pub(super) fn show_restored(&self, vm: VmId, percent: u8) {
        let mut before = None;
        self.change_home(vm, |home| before = home.signs.written_percent.replace(percent));
        if before < Some(percent) {
            self.fault(vm, Task::Restore, None);
        }
    }

    pub(super) fn change_home(&self, vm: VmId, change: impl FnOnce(&mut Homecoming)) {
        change(self.homecomings.lock().entry(vm).or_default());
    }

    pub(in crate::failover) async fn prepare_home(&self, replica: &Replica) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await?;
        // Home could not judge the VM before its replication was reversed. It still runs at the other site now.
        if self.node.state().vm(vm).promotion.is_none() {
            self.admit_arrival(vm).await?;
        }
        let written = match self.refuse_moving_in(replica).await {
            Ok(()) => self.write_home(replica, &Pass::Ahead).await,
            Err(why) => Err(Unwritten::Refused(why)),
        };
        let note = match written {
            Ok(_) => None,
            Err(Unwritten::Refused(why)) => Some(fall_back_to_replica(&self.node.state(), vm, why)?),
            Err(Unwritten::RunEnded) => {
                self.homecomings.lock().remove(&vm);
                return Ok(());
            }
        };
        self.change_home(vm, |home| {
            home.signs.written_percent = Some(100);
            home.signs.note = note;
            home.written_at = Some(self.node.outside.clock.now());
        });
        Ok(())
    }

    /// Refuses unless this host admits `vm`, together with the VMs of its run that have come before it.
    async fn admit_arrival(&self, vm: VmId) -> Result<(), Refusal> {
        let points = self.replicas.figures(vm).await.map(|figures| figures.points).unwrap_or_default();
        let stays_off = points.last().is_some_and(|point| point.consistency == Consistency::Off);
        self.admit_here(vm, stays_off).await
    }

    /// The same, if it is known whether the VM `stays_off`.
    pub(super) async fn admit_here(&self, vm: VmId, stays_off: bool) -> Result<(), Refusal> {
        self.change_home(vm, |home| home.will_start = !stays_off);
        let overcommit =
            self.node.state().site.run_of(vm).is_some_and(|(run, _)| choices_of(&self.node.state(), run).overcommit);
        let admitted =
            admission::require(self.admit_one(Start { vm, host: self.node.me, stays_off }, overcommit).await);
        self.change_home(vm, |home| home.signs.fault = admitted.clone().err());
        admitted
    }

    /// Decides once which disks of a run are the VM's own images, and writes the last differences into them.
    pub(in crate::failover) async fn finish_home(&self, run: &Wanted, folder: &RunFolder) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        let own = match folder.own_disks()? {
            None if !run.test && !folder.is_made() && !folder.is_of_branch() => {
                self.decide_own_disks(run, folder).await?
            }
            decided => decided,
        };
        let Some(own) = own else { return Ok(()) };
        // Earlier, this is the failover that the VM is about to leave for its own images.
        if arriving(&self.node.state(), vm).is_none_or(|step| step > RunStep::Prepared) {
            self.change_home(vm, |home| {
                *home = Homecoming { signs: Signs { note: own.why_not, ..home.signs.clone() }, ..Homecoming::default() }
            });
        }
        if !own.excluded.is_empty() && self.node.state().level >= feature::REGAINED_DISKS {
            let change = SiteChange::ExcludedAgain(Form, vm, run.failover, own.excluded.clone());
            self.node.proposer.commit(Command::Site(Form, Box::new(change))).await?;
        }
        Ok(())
    }

    /// `vm` has started from its `own` disks. Until then it may go back, and the next failback writes the same images.
    pub(in crate::failover) async fn forget_old_images(&self, vm: VmId, own: &OwnDisks) -> Result<(), Refusal> {
        if own.disks.len() <= own.excluded.len() {
            return Ok(());
        }
        match self.old_images(vm).await? {
            Some(old) => blocking(move || old.forget()).await,
            None => Ok(()),
        }
    }

    async fn decide_own_disks(&self, run: &Wanted, folder: &RunFolder) -> Result<Option<OwnDisks>, Refusal> {
        let vm = run.replica.vm.id;
        let point = folder.point().entry();
        let mut own = OwnDisks::default();
        if arriving(&self.node.state(), vm).is_some() {
            let pass = Pass::Last { run: Box::new(run.clone()), point: point.sequence };
            match self.write_home(&run.replica, &pass).await {
                Ok(written) => own = written,
                Err(Unwritten::Refused(why)) => own.why_not = Some(fall_back_to_replica(&self.node.state(), vm, why)?),
                Err(Unwritten::RunEnded) => return Err(run_ended()),
            }
        }
        // A command takes all its disks from one place.
        if self.node.vms.defines_vms().await? || !own.disks.is_empty() {
            own.excluded = self.regained_disks(&run.replica, |disk| point.disk(disk).is_some()).await?;
        }
        if !own.excluded.is_empty() {
            let branch = branch_of_stand_ins(run.id);
            let name = PointName { sequence: point.sequence, root: point.root };
            let mut store = self.replicas.store(&run.replica).await?.lock_owned().await;
            let store = blocking(move || store.hold_point(branch, name).map(|()| store)).await?;
            self.replicas.record(vm, run.replica.epoch, &store);
            let note = regained(&own.excluded, &format!("branch {branch}"));
            let message = format!("{}: {note}", run.replica.vm.name);
            self.node.events.record(Happening::warning("branch_kept", message).vm(vm).node(&self.node.name));
            own.why_not = Some(own.why_not.map_or(note.clone(), |other| format!("{note}; {other}")));
            own.disks.extend(own.excluded.iter().cloned());
        }
        if own == OwnDisks::default() {
            return Ok(None);
        }
        own.is_all =
            point.disks.iter().all(|disk| own.disks.contains(&disk.target) || !is_disk_of_guest(disk.target.as_str()));
        folder.record_own_disks(&own).map(|()| Some(own))
    }
}
