//! Sends keepalives to a waiting sender while work on its replica makes progress. A hung replica host sends none.

use std::time::Duration;

use landfall_proto::endpoint::Link;
use landfall_proto::feature;
use landfall_proto::id::VmId;
use tokio::time::sleep;

use crate::replica_host::replicas::Replicas;

/// The interval between keepalives: a third of the sender's shortest timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The keepalive timer of one replication session.
pub(super) struct Keepalive<'a> {
    replicas: &'a Replicas,
    vm: VmId,
    is_supported: bool,
}

impl<'a> Keepalive<'a> {
    pub(super) fn new(replicas: &'a Replicas, vm: VmId, link: &Link) -> Self {
        Self { replicas, vm, is_supported: link.level() >= feature::WORKING_NOTICES }
    }

    /// Waits until a keepalive is due. Never returns if the work stalls or the sender does not support keepalives.
    pub(super) async fn wait_until_due(&self) {
        let initial_count = self.replicas.progress_count(self.vm);
        loop {
            sleep(KEEPALIVE_INTERVAL).await;
            if self.is_supported && self.replicas.progress_count(self.vm) != initial_count {
                return;
            }
        }
    }
}
