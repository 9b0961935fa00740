//! Serves a failback directly from the VM's disks when there is no disk space for a recovery point.
//!
//! This module switches the failback to that mode and opens its rounds. `source::live_disks` reads the disks.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use landfall_proto::id::{Root, VmId};
use landfall_proto::message::rounds::OfferedPoint;
use landfall_proto::model::{Action, PointName, RecoveryStep, VmSpec};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::instance::images_of;
use landfall_replica::folder::leftover;
use landfall_replica::home::sources::RoundSource;
use landfall_store::State;
use landfall_store::state::Outbound;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{Image, VmReport};
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::Senders;
use crate::codes;
use crate::node::workers::blocking::blocking;
use crate::replica_host::receive::live::{LiveRounds, LockedSource};
use crate::send::source::live_disks::{LIVE_FOLDER, LiveDisks, SharedDisks};

/// How long the home site waits for a round to open before it gets an error that explains the delay.
const OPEN_DEADLINE: Duration = Duration::from_secs(60);

fn transfer_restarted_error() -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::RUN_MOVED_ON,
        "the failback transfer is restarting from a newer state of the VM's disks",
    )
    .remedy("no action is needed; the failback continues automatically")
}

impl Senders {
    /// Returns true if the failed-over `vm` gets no recovery points for lack of disk space.
    pub(crate) fn lacks_space(&self, vm: VmId) -> bool {
        let is_full = |fault: Refusal| [codes::DISK_FULL, codes::NO_ROOM].contains(&fault.code.as_str());
        self.node().state().vm(vm).makes_own_points()
            && (self.replicas.space.lacks_space(vm)
                || self.sender_status(vm).and_then(|status| status.fault).is_some_and(is_full))
    }

    async fn commit_live_source(&self, vm: VmId) -> Result<(), Refusal> {
        let state = self.node().state();
        let (outbound, replica) =
            state.vm(vm).outbound().zip(state.vm(vm).replica()).ok_or_else(transfer_restarted_error)?;
        let mut store = self.replicas.store(replica).await?.lock_owned().await;
        // This also deletes the received parts of a recovery point that will never be completed.
        let newest =
            blocking(move || store.fork_number().map(|_| store.points().last().map_or(0, |point| point.sequence)))
                .await?;
        self.node().proposer.commit(RecoveryStep::ServeDisks(outbound.token, newest).command(vm)).await.map(drop)
    }

    /// Returns the specification of `vm` without excluded disks, and its report. Fails unless the disks are still the
    /// images created by the failover, because a rollback starts from those.
    fn checked_live_report(&self, vm: VmId) -> Result<(VmSpec, VmReport), Refusal> {
        let state = self.node().state();
        let report = self.node().vms.vm(vm).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        let (replica, run) = state.vm(vm).replica().zip(state.vm(vm).running()).ok_or_else(transfer_restarted_error)?;
        let folder = images_of(&self.replicas.folder(&replica.storage, vm)?, run.id);
        let spec = report.vm.clone().without(state.vm(vm).excluded());
        let is_failover_image = |image: &Image| image.path == folder.join(format!("{}.qcow2", image.target));
        let is_sent = |image: &&Image| {
            is_disk_of_guest(image.target.as_str()) && spec.disks.iter().any(|disk| disk.target == image.target)
        };
        let Some(other) = report.images.iter().filter(is_sent).find(|image| !is_failover_image(image)) else {
            return Ok((spec, report));
        };
        let message = format!(
            "there is no disk space for a recovery point, and the VM's disk {} cannot be sent directly because \
             it has a new image or a snapshot since the failover",
            other.target
        );
        Err(Refusal::new(Class::Failed, codes::NO_ROOM, message).remedy(format!(
            "free up disk space where the VM runs; or run {}, then {} to replicate the VM to its home site",
            Action::SiteCancel.bare(),
            state.vm(vm).advise(Action::Reverse)
        )))
    }

    fn shared_live_disks(&self, vm: VmId) -> SharedDisks {
        Arc::clone(
            self.live_disks
                .lock()
                .entry(vm)
                .or_insert_with(|| Arc::new(LiveDisks::new(self.folder_path(vm).join(LIVE_FOLDER)).into())),
        )
    }

    /// Captures a new point-in-time view of the disks. The work continues even if the caller is canceled.
    async fn refresh_live_disks(
        &self,
        vm: VmId,
        mut live: OwnedMutexGuard<LiveDisks>,
    ) -> Result<OwnedMutexGuard<LiveDisks>, Refusal> {
        let (spec, report) = self.checked_live_report(vm)?;
        if !live.folder.exists() {
            // The sender has stopped, so reclaim the disk space of its spool and indexes.
            self.remove_failed_over_files(vm).await;
        }
        let node = self.node().clone();
        let runtime = tokio::runtime::Handle::current();
        blocking(move || {
            let _runtime_guard = runtime.enter();
            live.refresh(&node, spec, &report).map(|_| live)
        })
        .await
    }

    /// Captures a new point-in-time view of the disks of `vm`, switches the failback to them, and returns the view's
    /// name.
    pub(crate) async fn capture_live_disks(&self, vm: VmId) -> Result<PointName, Refusal> {
        let live = self.refresh_live_disks(vm, self.shared_live_disks(vm).lock_owned().await).await?;
        self.commit_live_source(vm).await?;
        live.offered.as_ref().map(|offered| offered.round.point).ok_or_else(transfer_restarted_error)
    }

    /// Removes the temporary files of finished failbacks once they are no longer in use.
    pub(super) fn clean_up_live_disks(&self, state: &State) {
        self.live_disks.lock().retain(|vm, live| {
            let Some(mut live) = Arc::clone(live).try_lock_owned().ok().filter(|_| !state.vm(*vm).serves_disks())
            else {
                return true;
            };
            self.node().tasks.spawn(async move {
                _ = blocking(move || {
                    live.close_reader();
                    leftover::remove(&live.folder)
                })
                .await;
            });
            false
        });
    }
}

#[async_trait]
impl LiveRounds for Senders {
    async fn serve_disks_if_full(&self, vm: VmId) -> Result<(), Refusal> {
        let state = self.node().state();
        if state.vm(vm).serves_disks() || !self.lacks_space(vm) {
            return Ok(());
        }
        self.checked_live_report(vm)?;
        self.commit_live_source(vm).await
    }

    async fn open_live(
        &self,
        vm: VmId,
        outbound: Outbound,
        wanted: Option<PointName>,
    ) -> Result<OfferedPoint, Refusal> {
        let opening = async {
            let mut live = self.shared_live_disks(vm).lock_owned().await;
            // Reuse the current view during the VM's shutdown, which a new capture must not overlap.
            let reuse_view = live.is_new || self.node().state().vm(vm).stops_for_failback().is_some();
            if !live.offered.as_ref().is_some_and(|offered| reuse_view || wanted == Some(offered.round.point)) {
                live = self.refresh_live_disks(vm, live).await?;
            }
            live.is_new = false;
            live.offered.clone().ok_or_else(transfer_restarted_error)
        };
        let timeout_error = |_| {
            Refusal::new(
                Class::Unreachable,
                codes::RETURNING,
                "there is no disk space for a recovery point, so the failback is reading the VM's disks directly",
            )
            .remedy("this can take a while for large disks; Landfall retries automatically")
        };
        let offered = timeout(OPEN_DEADLINE, opening).await.map_err(timeout_error)??;
        if outbound.is_last && outbound.point != Some(offered.round.point) {
            return Err(Refusal::new(
                Class::Refused,
                codes::DISKS_CHANGED,
                "the VM's disks have changed since it was stopped",
            )
            .remedy("keep the VM off, and run `landfall status` at its home site for the next step"));
        }
        Ok(offered)
    }

    async fn live_disks_at(&self, vm: VmId, root: Root) -> Result<LockedSource, Refusal> {
        let live = self.shared_live_disks(vm).lock_owned().await;
        live.offered
            .as_ref()
            .is_some_and(|offered| offered.round.point.root == root)
            .then(|| -> LockedSource {
                Box::new(OwnedMutexGuard::map(live, |live| live as &mut (dyn RoundSource + Send)))
            })
            .ok_or_else(transfer_restarted_error)
    }

    async fn release_live(&self, vm: VmId) {
        let live = self.live_disks.lock().get(&vm).and_then(|live| Arc::clone(live).try_lock_owned().ok());
        if let Some(mut live) = live {
            _ = blocking(move || {
                live.close_reader();
                Ok(())
            })
            .await;
        }
    }
}
