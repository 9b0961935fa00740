//! Reports to a waiting sender that the work on its replica makes progress. A holder that hangs reports nothing.

use std::time::Duration;

use landfall_proto::endpoint::Link;
use landfall_proto::feature;
use landfall_proto::id::VmId;
use tokio::time::sleep;

use crate::replica_host::replicas::Replicas;

/// The time between two reports: a third of the sender's shortest deadline.
const REPORT_EVERY: Duration = Duration::from_secs(3);

/// The progress of one replica, as one session reports it.
pub(super) struct Working<'a> {
    replicas: &'a Replicas,
    vm: VmId,
    is_understood: bool,
}

impl<'a> Working<'a> {
    pub(super) fn new(replicas: &'a Replicas, vm: VmId, link: &Link) -> Self {
        Self { replicas, vm, is_understood: link.level() >= feature::WORKING_NOTICES }
    }

    /// Completes when a report is due; never for a sender of an older version.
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
