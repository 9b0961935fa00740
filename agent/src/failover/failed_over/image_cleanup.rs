//! Cleans up the images of finished failovers and expired branches on this host. Files are deleted only if the VM
//! service and the files themselves show that it is safe (rule R15 in ARCHITECTURE.md).

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Command, FailoverId, Replica};
use landfall_replica::evidence::{USE_UNKNOWN, Uses};
use landfall_replica::folder::branch::{Branch, set_expiry};
use landfall_replica::folder::closing::End;
use landfall_store::State;
use landfall_vm::service::VmRole;

use crate::codes;
use crate::failover::branches::{StorageScan, scan_storage};
use crate::failover::context::{file_uses, host_facts};
use crate::failover::failed_over::FailedOverVms;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

impl FailedOverVms {
    /// Closes the failover or test run `id`. Returns the reason if its images are kept as a branch.
    pub(super) async fn close_instance(
        &self,
        replica: &Replica,
        id: FailoverId,
        end: End,
    ) -> Result<Option<Refusal>, Refusal> {
        let host = host_facts(&self.node, file_uses(&self.node, replica.vm.id).await).await?;
        let keep_reason =
            self.replicas.change_store(replica, move |store| store.close_instance(id, &end, &host)).await?;
        self.lock_backing_files(replica.vm.id).await.map(|()| keep_reason)
    }

    /// Closes all failover runs of `replica` after the VM has left this host.
    pub(in crate::failover) async fn close_failovers(
        &self,
        replica: &Replica,
        end: End,
        uses: Uses,
    ) -> Result<(), Refusal> {
        let (vm, host) = (replica.vm.id, host_facts(&self.node, uses).await?);
        let should_warn = matches!(end, End::Left(_));
        let kept_branches =
            self.replicas.change_store(replica, move |store| store.close_failovers(&end, &host)).await?;
        self.lock_backing_files(vm).await?;
        if !replica.is_kept_at(self.node.me) {
            // Close the store, which was opened only for this. Copying the replica or deleting the branch needs the
            // folder.
            self.replicas.close(vm).await;
        }
        kept_branches.iter().filter(|_| should_warn).for_each(|(id, why)| self.report_kept_branch(replica, *id, why));
        Ok(())
    }

    /// Records a warning that images were unexpectedly kept as a branch instead of being deleted.
    pub(super) fn report_kept_branch(&self, replica: &Replica, id: FailoverId, why: &Refusal) {
        let (vm, name) = (replica.vm.id, &replica.vm.name);
        let message = format!(
            "disk images of {name} were kept as branch {id} because {}; run `landfall failover status {vm}` to \
             list them",
            why.message
        );
        self.node.events.record(Happening::warning(codes::BRANCH_KEPT, message).vm(vm).node(&self.node.name));
    }

    /// Starts the worker that deletes expired branches and cleans up leftover failover images.
    pub(in crate::failover) fn start_cleanup_worker(&self) {
        let wake = Wake::every(Duration::from_millis(self.node.config.testing.minute_ms()));
        self.node.start_worker("branches", wake, self, |this, ()| Box::pin(this.sweep_folders()));
    }

    async fn sweep_folders(&self) -> Result<(), Refusal> {
        let node = self.node.clone();
        let StorageScan { branches, with_runs, overwritten } = blocking(move || Ok(scan_storage(&node))).await?;
        self.sweep_guards(&with_runs, &overwritten).await;
        let (state, now) = (self.node.state(), self.node.retention_clock.now());
        // A failback in progress relies on the branch that holds the old copy.
        let has_expired = |(vm, branch): &(VmId, Branch)| {
            branch.expires_at.is_some_and(|at| at <= now) && state.vm(*vm).outbound().is_none()
        };
        for (vm, branch) in &branches {
            self.retire_last_images(*vm, branch.clone()).await?;
        }
        for (vm, branch) in branches.into_iter().filter(has_expired) {
            if let Err(refusal) = self.expire_branch(vm, branch, now).await {
                tracing::info!(%vm, %refusal, "an expired branch cannot be removed yet");
            }
        }
        for vm in with_runs.into_iter().filter(|vm| self.has_no_local_instance(&state, *vm)) {
            self.tasks.spawn_upkeep(self, vm, |this| async move { this.close_leftover_instances(vm).await });
        }
        Ok(())
    }

    async fn expire_branch(&self, vm: VmId, branch: Branch, now: UnixMillis) -> Result<(), Refusal> {
        let (id, uses) = (branch.id, file_uses(&self.node, vm).await);
        let evidence = blocking(move || match branch.expired(now, &uses) {
            // The branch has been put to use since its expiry was announced, so keep it permanently.
            Err(why) if why.code != USE_UNKNOWN && !why.is_retryable() => {
                set_expiry(&branch.folder, None).and(Err(why))
            }
            result => result,
        });
        if self.replicas.remove_branch(vm, id, evidence.await?).await? {
            let message = format!("branch {id} (a saved version of the disks) of VM {vm} expired and was removed");
            self.node.events.record(Happening::info("branch_expired", message).vm(vm).node(&self.node.name));
        }
        Ok(())
    }

    /// Returns true if `vm` has a replica at this site and uses none of its failover images on this host.
    fn has_no_local_instance(&self, state: &State, vm: VmId) -> bool {
        let record = state.vm(vm);
        let is_elsewhere = record.failover().is_some_and(|failover| failover.host != self.node.me);
        record.replica().is_some() && (!record.is_pinned() || is_elsewhere)
    }

    /// Cleans up leftover failover images. They remain if the VM migrated and then left the site from another host, or
    /// if storage that was declared lost comes back.
    async fn close_leftover_instances(&self, vm: VmId) -> Result<(), Refusal> {
        // The probe brings this node's state up to date.
        self.node.proposer.commit(Command::Probe).await?;
        let state = self.node.state();
        let Some(replica) = state.vm(vm).replica().filter(|_| self.has_no_local_instance(&state, vm)) else {
            return Ok(());
        };
        // If the VM is still on this host, `abandoned_instances` must stop it first. Ask the service, because a host
        // that has just started has no report yet.
        if self.node.vms.service()?.list_vm(vm).await?.iter().any(|report| report.role != VmRole::Replica) {
            return Ok(());
        }
        let uses = file_uses(&self.node, vm).await?;
        self.close_failovers(replica, End::Left(Vec::new()), Ok(uses)).await
    }
}
