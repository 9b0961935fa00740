//! What a node remembers for its operators: which peers are silent, and what it has seen of trouble.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::message::site::{GuestSigns, Sample};
use landfall_proto::model::PromotionId;
use parking_lot::{Mutex, MutexGuard};

use crate::decide::operations::notice::Watcher;

/// Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Watch(Arc<Mutex<Watched>>);

/// What is remembered.
#[derive(Debug, Default)]
pub struct Watched {
    /// The peers that give no sign of life, and since when.
    pub silent: BTreeMap<Fqdn, UnixMillis>,
    /// The peers that answer no question but still send messages.
    pub one_way: BTreeSet<Fqdn>,
    /// The conditions of the site, while this node owns the CAP.
    pub site: Watcher,
    /// The condition that there is no owner, which each node reports itself.
    pub alone: Watcher,
    /// What the guests of this node have said in a run, by their failovers, and why they do not take their addresses.
    pub guests: BTreeMap<PromotionId, (GuestSigns, Option<Refusal>)>,
    /// The last day of each VM that this node sends or receives, oldest first.
    pub history: BTreeMap<VmId, VecDeque<Sample>>,
}

impl Watch {
    /// Never held across a wait.
    pub fn lock(&self) -> MutexGuard<'_, Watched> {
        self.0.lock()
    }

    /// Since when `peer` is silent, if it is.
    pub fn silent_since(&self, peer: &Fqdn) -> Option<UnixMillis> {
        self.lock().silent.get(peer).copied()
    }
}
