//! The schedule of a sender that copies a failed-over VM's points to its next destination before a reversal.

use std::time::Duration;

use super::Sender;
use crate::send::spool::folder::SenderFolder;

/// If a point is delivered faster than this, the VM's regular sender has little left to catch up on.
const SHORT_CYCLE: Duration = Duration::from_secs(60);

impl Sender {
    /// Repeatedly sends the newest recovery point until a cycle is short or no faster than the previous one. Then
    /// records the result in `main_folder`, the folder of the VM's regular sender.
    pub(crate) async fn run_precopy(mut self, main_folder: SenderFolder) {
        let clear_folder =
            self.spool.sender_folder.run_locked(|folder| folder.remove().and_then(|()| folder.indexes().map(drop)));
        if let Err(refusal) = clear_folder.await {
            tracing::warn!(vm = %self.primary.vm.name, %refusal, "failed to clear the staging directory for sending recovery points");
        }
        let mut previous = Duration::MAX;
        loop {
            let started = self.node.outside.clock.now();
            Box::pin(self.run_cycle()).await;
            self.source.release_initial_slot();
            let elapsed = self.node.outside.clock.now().since(started);
            if !self.transport.is_host_unconfirmed && (elapsed < SHORT_CYCLE || elapsed >= previous) {
                break;
            }
            previous = elapsed;
        }
        drop(self.spool.sender_folder.run_locked(SenderFolder::remove).await);
        *main_folder.precopy_traffic.lock() = Some(self.reporter.counters.traffic());
        *main_folder.precopied_root.lock() = self.spool.record.acknowledged.map(|content| content.tip.root);
    }
}
