//! The members that flap, as this agent sees them.

use std::collections::BTreeMap;

use landfall_proto::id::MemberId;
use tokio::sync::watch;

use crate::decide::cluster::flapping::Quarantined;

/// The members that are quarantined, in this agent's sight. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Quarantines(watch::Sender<BTreeMap<MemberId, Quarantined>>);

impl Quarantines {
    /// What this agent holds.
    pub fn held(&self) -> BTreeMap<MemberId, Quarantined> {
        self.0.borrow().clone()
    }

    /// What it announces, which has an effect only if this agent `owns` the CAP.
    pub fn reported(&self, owns: bool) -> Vec<Quarantined> {
        self.0.borrow().values().filter(|_| owns).copied().collect()
    }

    /// Replaces what it holds.
    pub fn hold(&self, held: BTreeMap<MemberId, Quarantined>) {
        self.0.send_replace(held);
    }
}
