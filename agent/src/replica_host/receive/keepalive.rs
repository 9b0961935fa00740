//! Sends keepalives to a waiting sender while work on its replica makes progress. A hung replica host sends none.

use std::time::Duration;

use landfall_proto::endpoint::Link;
use landfall_proto::feature;
use landfall_proto::id::VmId;
use tokio::time::sleep;

use crate::replica_host::replicas::Replicas;

/// The interval between keepalives: a third of the sender's shortest timeout.
const REPORT_EVERY: Duration = Duration::from_secs(3);

/// The keepalive timer of one replication session.
pub(super) struct Working<'a> {
    replicas: &'a Replicas,
    vm: VmId,
    is_understood: bool,
}

impl<'a> Working<'a> {
    pub(super) fn new(replicas: &'a Replicas, vm: VmId, link: &Link) -> Self {
        Self { replicas, vm, is_understood: link.level() >= feature::WORKING_NOTICES }
    }

    /// Waits until a keepalive is due. Never returns if the work stalls or the sender does not support keepalives.
    pub(super) async fn due(&self) {
        let before = self.replicas.beats(self.vm);
        loop {
            sleep(REPORT_EVERY).await;
            if self.is_understood && self.replicas.beats(self.vm) != before {
                return;
            }
        }
    }
}
