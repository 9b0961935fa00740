//! The schedule of a sender that copies a failed-over VM's points to its next destination before a reversal.

use std::time::Duration;

use landfall_replica::image::IndexForm;

use super::Sender;
use crate::send::spool::folder::SenderFolder;

/// If a point is delivered faster than this, the VM's regular sender has little left to catch up on.
const SHORT: Duration = Duration::from_secs(60);

impl Sender {
    /// Repeatedly sends the newest recovery point until a cycle is short or no faster than the previous one. Then
    /// records the result in `main_folder`, the folder of the VM's regular sender.
    pub(crate) async fn run_ahead(mut self, own: SenderFolder) {
        *self.spool.sender_folder.form.lock() = IndexForm::Leaves;
        let empty =
            self.spool.sender_folder.run_locked(|folder| folder.remove().and_then(|()| folder.indexes().map(drop)));
        if let Err(refusal) = empty.await {
            tracing::warn!(vm = %self.primary.vm.name, %refusal, "failed to clear the staging directory for sending recovery points");
        }
        let mut before = Duration::MAX;
        loop {
            let began = self.node.outside.clock.now();
            Box::pin(self.one_cycle()).await;
            self.source.release_copy_slot();
            let took = self.node.outside.clock.now().since(began);
            if !self.transport.is_holder_unconfirmed && (took < SHORT || took >= before) {
                break;
            }
            before = took;
        }
        drop(self.spool.sender_folder.run_locked(SenderFolder::remove).await);
        *own.traffic_ahead.lock() = Some(self.reporter.tally.traffic());
        *own.sent_ahead.lock() = self.spool.record.acknowledged.map(|content| content.tip.root);
    }
}
