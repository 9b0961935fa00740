//! The last steps of a restore: attaches any new images to the VM, and resumes replication from the restored state.

use landfall_proto::Refusal;
use landfall_proto::message::data::Tip;
use landfall_proto::message::rewind::RestoreRequest;
use landfall_proto::model::{PointName, Primary};
use landfall_replica::home::restore::Recovering;
use tokio::time::timeout;

use super::Restore;
use super::record::{PEER_DEADLINE, RestoreJob};
use crate::failover::own_disks::restore::Restores;
use crate::node::replication::rewind;
use crate::send::source::marks;
use crate::send::spool::record::PointContent;

impl Restores {
    /// Completes a restore whose images are written. The VM stays locked, so this can be repeated after a crash.
    pub(super) async fn finish_restore(&self, job: &RestoreJob) -> Result<(), Refusal> {
        let vm = job.vm;
        let images = job
            .with_disks(|disks, _| {
                disks.volumes.release();
                Ok(disks.disks().to_vec())
            })
            .await?;
        for new in images.iter().filter(|disk| disk.new_because.is_some()) {
            self.disks.attach_new_image(vm, &new.image).await?;
        }
        self.check_definition(job).await?;
        self.end_writing(vm, job.record.token).await?;
        let Some(primary) = self.node.state().vm(vm).primary().cloned() else { return Ok(()) };
        self.senders.end_wait_behind(vm).await?;
        // If this fails, `resume_protection` repeats it.
        _ = timeout(PEER_DEADLINE, self.report_finished(&primary, job.record.target)).await;
        // The sender is at the undo point, and finds the restored blocks like any other writes.
        if job.record.relisted.is_none() && job.record.undo.is_some() {
            return Ok(());
        }
        self.disks.release_images(vm).await?;
        self.restart_sender(job, &primary).await
    }

    /// Tells the replica site that the VM's disks contain `target`, so that it does not rely on its newest point.
    async fn report_finished(&self, primary: &Primary, target: PointName) -> Result<(), Refusal> {
        rewind::notify_restore_step(&self.node, primary, RestoreRequest::Finished(target)).await
    }

    /// Resets the sender to the restore's target. Drops its queued changes, which would bring back the replaced state.
    async fn restart_sender(&self, job: &RestoreJob, primary: &Primary) -> Result<(), Refusal> {
        let target = job.record.target;
        let tip = Tip { sequence: target.sequence, root: target.root };
        let content = job.record.relisted.clone().map(|disks| PointContent { tip, disks });
        let (sender, relationship) = (self.senders.sender_folder(job.vm), primary.created_at);
        job.with_disks(move |disks, _| {
            let is_relisted = content.is_some();
            sender.reset_to(relationship, content)?;
            if is_relisted { disks.hand_over_indexes(&sender.indexes()?) } else { Ok(()) }
        })
        .await?;
        if job.record.relisted.is_none() {
            return Ok(());
        }
        // Both steps are optimizations. If they fail, the sender resyncs the disks.
        let relisting = timeout(
            2 * PEER_DEADLINE,
            rewind::notify_restore_step(&self.node, primary, RestoreRequest::Relist(target)),
        );
        let tracking = async {
            self.node.vms.service()?.forget_marks(job.vm).await?;
            marks::track_from_root(&self.node, job.vm, target.root, || true).await
        };
        let (relisted, tracked) = tokio::join!(relisting, tracking);
        if relisted != Ok(Ok(())) || tracked.is_err() {
            tracing::warn!(vm = %job.vm, ?relisted, ?tracked, "the restored disks will be resynced with the replica");
        }
        Ok(())
    }

    /// Waits for the restored VM's first recovery point, then unpins the target, which no replica copy needs any more.
    /// If replication is paused at either site, returns that obstacle instead of waiting.
    pub(super) async fn resume_protection(&self, restore: &Restore) -> Result<Option<Refusal>, Refusal> {
        let vm = restore.vm();
        let target = restore.progress.point;
        if let Some(target) = target {
            self.until_cancelled(restore, self.report_finished(&restore.primary, target)).await?;
        }
        let pause = self.senders.ensure_not_paused(vm).err();
        if pause.is_none() {
            drop(self.until_cancelled(restore, self.senders.create_point(vm, false)).await?);
        }
        if let Some(target) = target {
            let step = if pause.is_some() { RestoreRequest::Postpone(target) } else { RestoreRequest::Release(target) };
            self.until_cancelled(restore, rewind::notify_restore_step(&self.node, &restore.primary, step)).await?;
        }
        Ok(pause)
    }
}
