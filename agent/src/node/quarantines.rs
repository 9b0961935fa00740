//! Tracks the members that are quarantined for flapping (repeatedly going down and up).

use std::collections::BTreeMap;

use landfall_proto::id::MemberId;
use tokio::sync::watch;

use crate::decide::cluster::flapping::Quarantined;

/// The members that this node considers quarantined. Clones share the same table.
#[derive(Clone, Debug, Default)]
pub struct Quarantines(watch::Sender<BTreeMap<MemberId, Quarantined>>);

impl Quarantines {
    /// Returns a copy of the quarantine table.
    pub fn held(&self) -> BTreeMap<MemberId, Quarantined> {
        self.0.borrow().clone()
    }

    /// Returns the quarantines to announce. Only the leader announces any.
    pub fn reported(&self, owns: bool) -> Vec<Quarantined> {
        self.0.borrow().values().filter(|_| owns).copied().collect()
    }

    /// Replaces the quarantine table.
    pub fn hold(&self, held: BTreeMap<MemberId, Quarantined>) {
        self.0.send_replace(held);
    }
}
