//! Sends keepalives to a waiting sender while work on its replica makes progress. A hung replica host sends none.

use std::time::Duration;

use landfall_proto::id::VmId;
use tokio::time::sleep;

use crate::replica_host::replicas::Replicas;

/// The interval between keepalives: a third of the sender's shortest timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The keepalive timer of one replication session.
pub(super) struct Keepalive<'a> {
    replicas: &'a Replicas,
    vm: VmId,
}

impl<'a> Keepalive<'a> {
    pub(super) fn new(replicas: &'a Replicas, vm: VmId) -> Self {
        Self { replicas, vm }
    }

    /// Waits until a keepalive is due. Never returns if the work stalls.
    pub(super) async fn wait_until_due(&self) {
        let initial_count = self.replicas.progress_count(self.vm);
        loop {
            sleep(KEEPALIVE_INTERVAL).await;
            if self.replicas.progress_count(self.vm) != initial_count {
                return;
            }
        }
    }
}
