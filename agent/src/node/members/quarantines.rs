//! Tracks the members that are quarantined for flapping (repeatedly going down and up).

use std::collections::BTreeMap;

use landfall_proto::id::MemberId;
use tokio::sync::watch;

use crate::decide::cluster::flapping::QuarantineReport;
use crate::latest::Latest;

/// The members that this node considers quarantined. Clones share the same table.
#[derive(Clone, Debug, Default)]
pub struct Quarantines(watch::Sender<BTreeMap<MemberId, QuarantineReport>>);

impl Quarantines {
    /// Returns a copy of the quarantine table.
    pub fn snapshot(&self) -> BTreeMap<MemberId, QuarantineReport> {
        self.0.latest()
    }

    /// Returns the quarantines to announce. Only the leader announces any.
    pub fn announcements(&self, is_leader: bool) -> Vec<QuarantineReport> {
        self.0.latest().values().filter(|_| is_leader).copied().collect()
    }

    /// Replaces the quarantine table.
    pub fn replace(&self, quarantines: BTreeMap<MemberId, QuarantineReport>) {
        self.0.send_replace(quarantines);
    }
}
