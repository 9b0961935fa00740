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

/// What the probes of a booting guest have found.
#[derive(Clone, Debug, Default)]
pub struct BootingGuest {
    /// Whether the guest answers.
    pub signs: GuestSigns,
    /// Why the guest did not take its new addresses.
    pub unaddressed: Option<Refusal>,
    /// A warning about an adapter that has no network on this host.
    pub unplugged: Option<String>,
}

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
    /// The guests that are booting on this node for a run, by their failovers.
    pub guests: BTreeMap<PromotionId, BootingGuest>,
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
