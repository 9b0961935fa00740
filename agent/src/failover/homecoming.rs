//! A VM that comes home with its site runs from its own images again. Its holder writes the differences into them while
//! the VM still runs at the other site, and the last ones just before the start.
//!
//! If that fails for any disk, all of them run from the replica's folder, as after the commands for a single VM.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::message::site::Signs;
use landfall_proto::model::{Replica, RunStep};
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::RunFolder;
use landfall_replica::folder::export::PinnedPoint;
use landfall_replica::folder::old_images::OldImages;
use landfall_replica::folder::run::OwnDisks;
use landfall_store::State;
use landfall_vm::libvirt::replicas::launching::is_libvirt;
use landfall_vm::site::Reservation;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::runs::Wanted;
use super::{Failover, RETRY_PAUSE};
use crate::node::blocking::blocking;

/// How often the images follow the replica while the VMs wait for their time, so that little is left for the restart.
const REFRESH: Duration = Duration::from_secs(300);

/// How often writing is tried if the failure may pass.
const TRIES: u32 = 3;

/// How far the images of each VM are.
pub(super) type Homecomings = Arc<Mutex<BTreeMap<VmId, Homecoming>>>;

#[derive(Default)]
pub(super) struct Homecoming {
    signs: Signs,
    written_at: Option<Time>,
    /// The point that the images hold: with it the next differences are known without reading them.
    base: Option<PinnedPoint>,
}

/// The step of `vm` in a run that brings it here.
fn arriving(state: &State, vm: VmId) -> Option<RunStep> {
    state.site.run_of(vm).filter(|(run, _)| run.arrives && run.goal.has_two_halves()).map(|(_, row)| row.progress.step)
}

fn note(why: &Refusal) -> String {
    format!("it runs from its replica's folder, not from its own images: {}", why.message)
}

impl Failover {
    pub(super) fn reconcile_homecomings(&self, state: &State) {
        self.homecomings.lock().retain(|vm, _| arriving(state, *vm).is_some());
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

    fn change_home(&self, vm: VmId, change: impl FnOnce(&mut Homecoming)) {
        change(self.homecomings.lock().entry(vm).or_default());
    }

    async fn prepare_home(&self, replica: &Replica) -> Result<(), Refusal> {
        let written = self.write_home(replica, None).await;
        self.change_home(replica.vm.id, |home| {
            (home.signs.written_percent, home.signs.note) = (Some(100), written.err().map(|why| note(&why)));
            home.written_at = Some(self.node.outside.clock.now());
        });
        Ok(())
    }

    /// Decides once which disks of a run are the VM's own images, and writes the last differences into them.
    pub(super) async fn finish_home(&self, run: &Wanted, folder: &RunFolder) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        let mut own = folder.own_disks()?;
        if own.is_none() && !run.test && !folder.is_made() && arriving(&self.node.state(), vm).is_some() {
            let point = folder.point().entry();
            let decided = match self.write_home(&run.replica, Some(point.sequence)).await {
                Ok(disks) => {
                    let of_guests = landfall_vm::libvirt::replicas::machine_disk::is_disk_of_guest;
                    let is_all =
                        point.disks.iter().all(|disk| disks.contains(&disk.target) || !of_guests(disk.target.as_str()));
                    OwnDisks { is_all: is_all && !disks.is_empty(), disks, why_not: None }
                }
                Err(why) => OwnDisks { why_not: Some(note(&why)), ..OwnDisks::default() },
            };
            folder.record_own_disks(&decided)?;
            own = Some(decided);
        }
        let Some(own) = own else { return Ok(()) };
        self.change_home(vm, |home| (home.signs.note, home.base) = (own.why_not, None));
        if own.disks.is_empty() {
            return Ok(());
        }
        let store = self.replicas.store(&run.replica).await?.lock_owned().await;
        blocking(move || store.forget_old_images()).await
    }

    /// Brings the VM's old images up to a point, by default the newest. Returns their disks; none if this is not its home.
    async fn write_home(&self, replica: &Replica, point: Option<u64>) -> Result<Vec<DiskTarget>, Refusal> {
        for _ in 1..TRIES {
            match self.write_home_once(replica, point).await {
                Err(refusal) if refusal.is_retryable() => sleep(RETRY_PAUSE).await,
                done => return done,
            }
        }
        self.write_home_once(replica, point).await
    }

    async fn write_home_once(&self, replica: &Replica, point: Option<u64>) -> Result<Vec<DiskTarget>, Refusal> {
        let (vm, state) = (replica.vm.id, self.node.state());
        let Some(left_by) = state.lineage(vm).filter(|_| state.homes.contains(&vm)) else { return Ok(Vec::new()) };
        let unusable = |why: String| Refusal::new(Class::Refused, "old_image_unusable", why);
        let missing = unusable(format!("{}, which holds its replica, has none of them", self.node.name));
        let mut store = self.replicas.store(replica).await?.lock_owned().await;
        let (store, old, to, earlier) = blocking(move || {
            let mut old = store.old_images(left_by).filter(|old| !old.images().is_empty()).ok_or(missing)?;
            store.hold_old_point(&mut old)?;
            let earlier: Vec<PinnedPoint> = old.points().filter_map(|point| store.pin(Some(point)).ok()).collect();
            let to = store.pin(point)?;
            Ok((store, old, to, earlier))
        })
        .await?;
        self.replicas.record(vm, replica.epoch, &store);
        drop(store);
        self.change_home(vm, |home| home.signs.branch = old.is_held.then_some(left_by));
        let targets = old.images().into_iter().map(|image| image.target);
        let disks: Vec<DiskTarget> = targets.filter(|target| to.entry().disk(target).is_some()).collect();
        // A command names its disks itself, so it cannot take some from elsewhere.
        let are_all = disks.len() == old.images().len() && disks.len() == to.entry().disks.len();
        if !are_all && !is_libvirt(&replica.vm.launch.command) {
            return Err(unusable("it has other disks than when it left".to_owned()));
        }
        self.write_reserved(replica, old, to, earlier).await.map(|()| disks)
    }

    /// No VM starts from the images meanwhile, nor afterwards from one that is half written.
    async fn write_reserved(
        &self,
        replica: &Replica,
        mut old: OldImages,
        to: PinnedPoint,
        earlier: Vec<PinnedPoint>,
    ) -> Result<(), Refusal> {
        let (vm, service, terms) = (replica.vm.id, self.node.vms.service()?, self.terms(replica).await?);
        service.reserve_images(vm, &Reservation { images: old.images(), terms: terms.clone() }).await?;
        let this = self.clone();
        let (old, to, written) = blocking(move || {
            let written = old.update(&to, &earlier, &mut |percent| {
                this.change_home(vm, |home| {
                    home.signs.written_percent = home.signs.written_percent.max(Some(percent.min(99) as u8))
                });
                Ok(())
            });
            Ok((old, to, written))
        })
        .await?;
        self.change_home(vm, |home| home.base = Some(to));
        let freed = service.reserve_images(vm, &Reservation { images: old.unfinished(), terms }).await;
        written.and(freed)
    }
}
