//! The schedule of a forwarder, and the step by which Home's sender lets the forwarder start.

use landfall_api::shapes::values::Activity;
use landfall_proto::extension::{CascadeState, ExtensionStep};
use tokio::time::sleep;

use super::Sender;

impl Sender {
    /// Sends the replica's newest point to the third site once per interval, until the task is aborted.
    pub(crate) async fn run_forwarding(mut self) {
        self.spool.load().await;
        self.reporter.load_counters().await;
        self.spool.publish_points();
        // An earlier forwarder may have read it under another outage mark. Even if its file remains, it is never sent.
        drop(self.spool.drop_in_flight().await);
        loop {
            let started = self.node.outside.clock.now();
            Box::pin(self.run_cycle()).await;
            self.source.release_initial_slot();
            // Only a new session shows that the third site still has the newest point.
            self.transport.close_session().await;
            self.reporter.save_counters().await;
            self.reporter.status.send_modify(|status| status.traffic = self.reporter.counters.traffic());
            self.reporter.set_activity(Activity::Waiting);
            sleep(self.interval.saturating_sub(self.node.outside.clock.now().since(started))).await;
        }
    }

    /// Lets Near forward the VM, now that it has acknowledged a new point. Its earlier points may be older than Far's.
    pub(super) async fn activate_cascade(&self) {
        let (state, vm) = (self.node.state(), self.primary.vm.id);
        let cascade = state.vm(vm).extension().map(|row| &row.cascade);
        let is_due =
            cascade.is_some_and(|cascade| cascade.state == CascadeState::Inactive && cascade.near == self.primary.to);
        let has_point = self.spool.record.acknowledged.is_some() && !self.transport.is_host_unconfirmed;
        if is_due && has_point && state.vm(vm).primary().is_some() {
            let activation = ExtensionStep::Activate(self.primary.created_at).change(vm);
            if let Err(refusal) = self.node.proposer.commit_change(activation).await {
                tracing::debug!(%vm, %refusal, "forwarding to the third site is not enabled yet");
            }
        }
    }
}
