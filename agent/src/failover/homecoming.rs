//! A VM that comes home with its site runs from its own images again. Its holder writes the differences into them while
//! the VM still runs at the other site, and the last ones just before the start.
//!
//! A disk without a usable image gets a new one. If that fails too, all of them run from the replica's folder, as after the
//! commands for a single VM.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::VmId;
use landfall_proto::level::{Form, Level};
use landfall_proto::message::site::Signs;
use landfall_proto::model::{Command, DiskSpec, PointName, PromotionId, Replica, RunStep, SiteChange};
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::ONLY_COPY;
use landfall_replica::folder::RunFolder;
use landfall_replica::folder::export::PinnedPoint;
use landfall_replica::folder::old_images::{OldImages, Writing};
use landfall_replica::folder::run::OwnDisks;
use landfall_replica::image::durable::folder_of;
use landfall_replica::image::unchanged::Volumes;
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::site::Reservation;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::ending::{expiry, uses};
use super::new_images::{Objections, Renewal, check_room, said};
use super::own_disks::{Fit, none_here, regained};
use super::runs::Wanted;
use super::volumes::NOT_WRITABLE;
use super::{Failover, RETRY_PAUSE};
use crate::decide::site::run::moving_in::from_replica;
use crate::node::blocking::blocking;
use crate::node::sightings;

/// How often the images follow the replica while the VMs wait for their time, so that little is left for the restart.
const REFRESH: Duration = Duration::from_secs(300);

/// How often writing is tried if the failure may pass.
const TRIES: u32 = 3;

/// The code with which the writing stops when its run has ended.
const ENDED: &str = "ended";

/// How far the images of each VM are.
pub(super) type Homecomings = Arc<Mutex<BTreeMap<VmId, Homecoming>>>;

#[derive(Default)]
pub(super) struct Homecoming {
    signs: Signs,
    written_at: Option<Time>,
    /// The point that the images hold: with it the next differences are known without reading them.
    base: Option<PinnedPoint>,
    /// Its volumes, which need not be hashed again while they are held.
    volumes: Volumes,
}

/// The step of `vm` in a run that brings it here.
fn arriving(state: &State, vm: VmId) -> Option<RunStep> {
    state.site.run_of(vm).filter(|(run, _)| run.arrives && run.goal.has_two_halves()).map(|(_, row)| row.progress.step)
}

/// Whether the committed state still wants the writing.
trait IsWanted: Fn(&State) -> bool + Clone + Send + Sync + 'static {}
impl<T: Fn(&State) -> bool + Clone + Send + Sync + 'static> IsWanted for T {}

impl Failover {
    pub(super) fn reconcile_homecomings(&self, state: &State) {
        self.homecomings.lock().retain(|vm, _| arriving(state, *vm).is_some() || state.site.is_being_restored(*vm));
        let rows = state.site.active().flat_map(|(_, run)| &run.vms).filter(|row| arriving(state, row.vm).is_some());
        for row in rows.filter(|row| matches!(row.progress.step, RunStep::Writing | RunStep::Prepared)) {
            let Some(replica) = state.replicas.get(&row.vm).filter(|replica| replica.holder == self.node.me) else {
                continue;
            };
            let is_fresh = |home: &Homecoming| {
                home.signs.note.is_some()
                    || home.written_at.is_some_and(|at| self.node.outside.clock.now().since(at) < REFRESH)
            };
            if !self.homecomings.lock().get(&row.vm).is_some_and(is_fresh) {
                let replica = replica.clone();
                self.work(row.vm, |this| async move { this.prepare_home(&replica).await });
            }
        }
    }

    /// What is known here of the own images of `vm`.
    pub fn home_signs(&self, vm: VmId) -> Signs {
        self.homecomings.lock().get(&vm).map(|home| home.signs.clone()).unwrap_or_default()
    }

    /// A restore of `vm` gets on. What has held it up is over once it is further than before.
    pub(super) fn show_restored(&self, vm: VmId, percent: u8) {
        let mut before = None;
        self.change_home(vm, |home| before = home.signs.written_percent.replace(percent));
        if before < Some(percent) {
            self.fault(vm, None);
        }
    }

    fn change_home(&self, vm: VmId, change: impl FnOnce(&mut Homecoming)) {
        change(self.homecomings.lock().entry(vm).or_default());
    }

    async fn prepare_home(&self, replica: &Replica) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        sightings::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await?;
        let written = async {
            self.refuse_moving_in(replica).await?;
            self.write_home(replica, None, move |state| arriving(state, vm).is_some()).await
        };
        let written = written.await;
        if written.as_ref().is_err_and(|why| why.code == ENDED) {
            self.homecomings.lock().remove(&vm);
            return Ok(());
        }
        self.change_home(vm, |home| {
            (home.signs.written_percent, home.signs.note) = (Some(100), written.err().map(|why| from_replica(&why)));
            home.written_at = Some(self.node.outside.clock.now());
        });
        Ok(())
    }

    /// Decides once which disks of a run are the VM's own images, and writes the last differences into them.
    pub(super) async fn finish_home(&self, run: &Wanted, folder: &RunFolder) -> Result<(), Refusal> {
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
        if !own.excluded.is_empty() && self.node.state().level >= Level(5) {
            let change = SiteChange::ExcludedAgain(Form, vm, run.id, own.excluded.clone());
            self.node.proposer.commit(Command::Site(Form, Box::new(change))).await?;
        }
        match self.old_images(vm).await?.filter(|_| own.disks.len() > own.excluded.len()) {
            Some(old) => blocking(move || old.forget()).await,
            None => Ok(()),
        }
    }

    async fn decide_own_disks(&self, run: &Wanted, folder: &RunFolder) -> Result<Option<OwnDisks>, Refusal> {
        let (vm, point) = (run.replica.vm.id, folder.point().entry());
        let mut own = OwnDisks::default();
        if arriving(&self.node.state(), vm).is_some() {
            let wanted = run.clone();
            match self.write_home(&run.replica, Some(point.sequence), move |state| wanted.stands(state)).await {
                Ok(written) => own = written,
                Err(why) if why.code == ENDED => return Err(why),
                Err(why) => own.why_not = Some(from_replica(&why)),
            }
        }
        // A command takes all its disks from one place.
        if self.node.vms.defines_vms().await? || !own.disks.is_empty() {
            own.excluded = self.regained_disks(&run.replica, |disk| point.disk(disk).is_some()).await?;
        }
        if !own.excluded.is_empty() {
            let (branch, name) = (PromotionId(!run.id.0), PointName { sequence: point.sequence, root: point.root });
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

    /// Brings the VM's images up to a point, by default the newest, as long as that `is_wanted`. Returns their disks;
    /// none if this is not its home.
    async fn write_home(
        &self,
        replica: &Replica,
        point: Option<u64>,
        is_wanted: impl IsWanted,
    ) -> Result<OwnDisks, Refusal> {
        let (mut objections, mut tries) = (Objections::new(), 1);
        let failure = loop {
            let why = match self.write_home_once(replica, point, objections.clone(), is_wanted.clone()).await {
                Ok(written) => return Ok(written),
                Err(why) => why,
            };
            let is_final = !why.is_retryable() || tries == TRIES;
            let is_about_disk = why.code == ONLY_COPY || (why.code == NOT_WRITABLE && is_final);
            let changed = why.field.as_deref().filter(|_| is_about_disk).and_then(|disk| disk.parse().ok());
            if self.node.vms.defines_vms().await?
                && changed.is_some_and(|disk| objections.insert(disk, why.message.clone()).is_none())
            {
                continue;
            }
            if is_final {
                break why;
            }
            tries += 1;
            sleep(RETRY_PAUSE).await;
        };
        if let Some(mut old) = self.old_images(replica.vm.id).await?.filter(|old| !old.new_images().is_empty()) {
            let uses = uses(&self.node, replica.vm.id).await;
            blocking(move || old.remove_new(&uses)).await?;
        }
        Err(failure)
    }

    async fn write_home_once(
        &self,
        replica: &Replica,
        point: Option<u64>,
        objections: Objections,
        is_wanted: impl IsWanted,
    ) -> Result<OwnDisks, Refusal> {
        let (vm, state) = (replica.vm.id, self.node.state());
        if !state.homes.contains(&vm) {
            return Ok(OwnDisks::default());
        }
        // A VM that a failback takes along has never left.
        let left_by = state.lineage(vm).unwrap_or(PromotionId(0));
        let may_get_new = self.node.vms.defines_vms().await?;
        let (missing, until) = (none_here(&self.node), expiry(&self.node));
        let mut store = self.replicas.store(replica).await?.lock_owned().await;
        let (store, old, to, earlier) = blocking(move || {
            let none = || may_get_new.then(|| store.no_old_images(left_by));
            let mut old = store.old_images(left_by).or_else(none).ok_or(missing)?;
            old.leave_out(state.site.excluded(vm));
            store.hold_old_point(&mut old, until)?;
            let earlier: Vec<PinnedPoint> = old.points().filter_map(|point| store.pin(Some(point)).ok()).collect();
            let to = store.pin(point)?;
            Ok((store, old, to, earlier))
        })
        .await?;
        self.replicas.record(vm, replica.epoch, &store);
        drop(store);
        let mut volumes = Volumes::default();
        self.change_home(vm, |home| {
            home.signs.branch = (old.is_held && !old.was_sent).then_some(left_by);
            volumes = std::mem::take(&mut home.volumes);
        });
        let disks = to.entry().disks.iter().map(|disk| DiskSpec { target: disk.target.clone(), bytes: disk.bytes });
        let disks: Vec<DiskSpec> = disks.collect();
        let (old, volumes) = self.renew(replica, (old, volumes), disks.clone(), objections).await?;
        let fit = self.fit(&replica.vm, old.images(), disks, volumes).await?;
        let mut own =
            OwnDisks { disks: fit.images.iter().map(|image| image.target.clone()).collect(), ..OwnDisks::default() };
        let new: Vec<_> = old.new_images().into_iter().filter(|(image, _)| own.disks.contains(&image.target)).collect();
        own.why_not =
            new.iter().map(|(image, why)| said(&image.target, &image.path, why)).reduce(|all, one| all + "; " + &one);
        own.new = new.into_iter().map(|(image, _)| (image.target, image.path)).collect();
        self.write_reserved(replica, (old, fit), (to, earlier, point.is_some()), is_wanted).await.map(|()| own)
    }

    /// Makes the new images that `disks` need.
    async fn renew(
        &self,
        replica: &Replica,
        (mut old, volumes): (OldImages, Volumes),
        mut disks: Vec<DiskSpec>,
        mut objections: Objections,
    ) -> Result<(OldImages, Volumes), Refusal> {
        let regained = self.regained_disks(replica, |_| true).await?;
        disks.retain(|disk| !regained.contains(&disk.target));
        objections.retain(|disk, _| old.new_images().iter().all(|(image, _)| image.target != *disk));
        let (new, volumes) = self.renewals(&replica.vm, (old.images(), volumes), disks, objections).await?;
        blocking(move || {
            new.into_iter().try_for_each(|Renewal { disk, path, why }| old.replace(&disk, path, why))?;
            Ok((old, volumes))
        })
        .await
    }

    /// No VM starts from the images meanwhile, nor afterwards from one that is half written.
    async fn write_reserved(
        &self,
        replica: &Replica,
        (mut old, Fit { mut images, uses, volumes }): (OldImages, Fit),
        (to, earlier, is_last): (PinnedPoint, Vec<PinnedPoint>, bool),
        is_wanted: impl IsWanted,
    ) -> Result<(), Refusal> {
        let (vm, service, terms) = (replica.vm.id, self.node.vms.service()?, self.terms(replica).await?);
        let new = old.new_images();
        images.retain(|image| new.iter().all(|(new, _)| new.path != image.path));
        let unfinished: Vec<_> = old.unfinished().into_iter().filter(|half| !images.contains(half)).collect();
        let reserved = Reservation { images: [images.clone(), unfinished].concat(), terms: terms.clone() };
        service.reserve_images(vm, &reserved).await?;
        let shared = self.shared(&reserved.images).await?;
        let opened = async {
            self.bar_everywhere(vm, old.left_by, &shared).await?;
            self.open_for_writing(vm, &images, &terms, volumes).await
        };
        let opened = opened.await;
        let this = self.clone();
        let (old, written) = blocking(move || {
            let mut volumes = match opened {
                Ok(volumes) => volumes,
                Err(why) => return Ok((old, Err(why))),
            };
            let mut writing = Writing { to: &to, earlier: &earlier, uses: &uses, volumes: &mut volumes };
            if is_last && planted::is(Bug::LastDifferencesNotWritten) {
                return Ok((old, Ok(())));
            }
            let written = old.update(&mut writing, &mut |percent| {
                if !is_wanted(&this.node.state()) {
                    return Err(Refusal::new(Class::Refused, ENDED, "the run has ended meanwhile"));
                }
                new.iter().try_for_each(|(image, _)| check_room(folder_of(&image.path), 0))?;
                this.change_home(vm, |home| {
                    home.signs.written_percent = home.signs.written_percent.max(Some(percent.min(99) as u8))
                });
                Ok(())
            });
            if written.is_ok() {
                this.change_home(vm, |home| (home.base, home.volumes) = (Some(to), volumes));
            }
            Ok((old, written))
        })
        .await?;
        // A volume has no stamp: it is known to be unchanged at the next writing only if it has been barred all the time.
        if written.is_ok() && !is_last && !shared.is_empty() {
            return service.reserve_images(vm, &Reservation { images: shared, terms }).await;
        }
        let freed = async {
            if is_last || written.is_err() {
                service.close_images(vm).await?;
            }
            let half: Vec<_> =
                old.unfinished().into_iter().filter(|half| shared.iter().any(|one| one.path == half.path)).collect();
            self.commit_bar(vm, old.left_by, &half).await?;
            service.reserve_images(vm, &Reservation { images: old.unfinished(), terms }).await
        };
        let freed = freed.await;
        written.and(freed)
    }
}
