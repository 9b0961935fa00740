//! Creates the images of a failover or test from a recovery point. Damage found while copying is first repaired from
//! another copy of the replica.
//!
//! A run pins its point, and files in use cannot be repaired, so the run releases a damaged point and starts over after
//! the repair. An overlay copies nothing: its point is verified before the VM starts, or in the background.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::model::Action;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::InstanceDir;
use landfall_replica::folder::closing::End;
use landfall_replica::folder::proofs::Damage;
use landfall_vm::service::VmState;
use tokio::time::{sleep, timeout};

use crate::codes;
use crate::failover::context::host_facts;
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::InstanceSpec;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::SharedStore;

/// How often the progress of a verification is polled.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Delay after a failed repair, which gives another copy of the replica time to come back online.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(10);

impl FailedOverVms {
    /// Creates the images of `run` unless they exist, repairing the recovery point if needed.
    pub(super) async fn prepare_images(&self, run: &InstanceSpec, store: &SharedStore) -> Result<InstanceDir, Refusal> {
        loop {
            let (folder, known_damage) = self.open_instance_folder(run, store).await?;
            let folder = self.resume_last_images(run, folder).await?;
            let needs_copy = run.replica.vm.disks.iter().any(|disk| run.is_raw(&disk.target));
            if folder.is_made() || !needs_copy || known_damage.is_empty() {
                match self.make_images(run, folder).await {
                    Err(refusal) if Code::of(&refusal) == Some(Code::Damaged) => {}
                    result => return result,
                }
            } else {
                drop(folder);
            }
            let (id, mut guard) = (run.id, Arc::clone(store).lock_owned().await);
            // No VM was registered yet, so the run's files are unused.
            let host = host_facts(&self.node, Ok(Vec::new())).await?;
            blocking(move || guard.close_instance(id, &End::Unmade, &host)).await?;
            if let Err(refusal) = self.repair_start_point(run, store, known_damage).await {
                let mut states = self.node.consensus.watch_state();
                drop(timeout(REPAIR_RETRY_DELAY, states.wait_for(|state| !run.is_current(state))).await);
                return Err(refusal);
            }
        }
    }

    /// Shortens long backing chains, unless the VM may have them open. A failure does not prevent the start.
    pub(super) async fn shorten_chains(
        &self,
        run: &InstanceSpec,
        store: &SharedStore,
        folder: InstanceDir,
    ) -> Result<InstanceDir, Refusal> {
        let (this, instance_spec) = (self.clone(), run.clone());
        let (should_shorten, folder) = blocking(move || {
            Ok((folder.may_have_long_chains() && !this.may_be_running(&instance_spec, &folder), folder))
        })
        .await?;
        if !should_shorten {
            return Ok(folder);
        }
        let (this, run, mut guard) = (self.clone(), run.clone(), Arc::clone(store).lock_owned().await);
        blocking(move || {
            if let Err(refusal) = guard.shorten_below(&folder, &mut |_| this.ensure_instance_active(&run)) {
                let vm = run.replica.vm.id;
                tracing::warn!(%vm, %refusal, "failed to merge the files of the VM's newest recovery points; starting the VM anyway");
            }
            Ok(folder)
        })
        .await
    }

    /// Returns true if the VM is reported as running, or was started since this host booted. Performs blocking I/O.
    fn may_be_running(&self, run: &InstanceSpec, folder: &InstanceDir) -> bool {
        let boot = self.node.vms.service().ok().map(|service| service.boot_id());
        self.node.vms.vm(run.vm()).is_some_and(|report| report.state == VmState::Running)
            || folder.started_in().is_some_and(|started| boot.is_none_or(|boot| boot == started))
    }

    fn ensure_instance_active(&self, run: &InstanceSpec) -> Result<(), Refusal> {
        match run.is_current(&self.node.state()) {
            true => Ok(()),
            false => Err(Refusal::new(Class::Failed, codes::ENDED, "the failover is no longer in progress")
                .remedy("run `landfall vm list` to see the VM's current state")),
        }
    }

    /// Opens the run's folder, which pins its recovery point. Also returns the point's known damage.
    async fn open_instance_folder(
        &self,
        run: &InstanceSpec,
        store: &SharedStore,
    ) -> Result<(InstanceDir, Vec<Damage>), Refusal> {
        let (id, point, test) = (run.id, run.point, run.test);
        let mut guard = Arc::clone(store).lock_owned().await;
        blocking(move || {
            let folder = guard.begin_instance(id, point, test)?;
            let entry = guard.manifest().point(point.sequence);
            let known_damage = entry.map_or_else(Vec::new, |entry| guard.damage_of(entry));
            Ok((folder, known_damage))
        })
        .await
    }

    /// Repairs the run's recovery point, and fails if damage remains. Without `known_damage`, verifies the whole point.
    async fn repair_start_point(
        &self,
        run: &InstanceSpec,
        store: &SharedStore,
        known_damage: Vec<Damage>,
    ) -> Result<(), Refusal> {
        let (vm, sequence) = (run.replica.vm.id, run.point.sequence);
        let remaining = if known_damage.is_empty() {
            let mut verification = self.replicas.integrity.verify_point(vm, Some(sequence), true).await?;
            while verification.verified_at.is_none() && verification.damage.is_none() {
                sleep(CHECK_INTERVAL).await;
                verification = self.replicas.integrity.verify_point(vm, Some(sequence), false).await?;
            }
            verification.damage
        } else {
            let entry = store.lock().await.manifest().point(sequence).cloned();
            let entry = entry.ok_or_else(|| Refusal::not_found("point", &sequence.to_string()))?;
            let (_, remaining) = self.replicas.integrity.repair_point(&run.replica, &entry, known_damage).await?;
            self.replicas.refresh_stats(vm, run.replica.epoch, &*store.lock().await);
            remaining.first().map(ToString::to_string)
        };
        let Some(damage) = remaining else { return Ok(()) };
        let message =
            format!("recovery point {sequence} is damaged, and no intact copy is available on another host: {damage}");
        Err(Refusal::new(Class::Failed, Code::Damaged.word(), message).field("point").remedy(format!(
            "start any other host that has a copy of the replica; or run {}, then fail over to another recovery point",
            self.node.state().vm(vm).advise(Action::Cancel)
        )))
    }

    async fn make_images(&self, run: &InstanceSpec, folder: InstanceDir) -> Result<InstanceDir, Refusal> {
        self.failbacks.finish_home_images(run, &folder).await?;
        let (this, run) = (self.clone(), run.clone());
        blocking(move || {
            let mut progress = |bytes| {
                if let Some(status) = this.node.failover_progress.lock().get_mut(&run.replica.vm.id) {
                    status.prepared_bytes = bytes;
                }
                this.ensure_instance_active(&run)
            };
            folder.make(&|target| run.is_raw(target), &mut progress)?;
            Ok(folder)
        })
        .await
    }
}
