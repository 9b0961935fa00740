//! In-memory monitoring state: unreachable sites, alert conditions, booting guests and replication history.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::message::site::{GuestSigns, Sample};
use landfall_proto::model::FailoverId;
use parking_lot::{Mutex, MutexGuard};

use crate::decide::operations::delivery::Deliveries;
use crate::decide::operations::notice::AlertTracker;

/// A shared handle to this node's monitoring state.
#[derive(Clone, Debug, Default)]
pub struct Monitor(Arc<Mutex<MonitorState>>);

/// The probe results for a booting guest.
#[derive(Clone, Debug, Default)]
pub struct BootingGuest {
    /// The guest's signs of life.
    pub signs: GuestSigns,
    /// The error if the guest's new IP addresses could not be set.
    pub address_error: Option<Refusal>,
    /// A warning about an adapter that has no network on this host.
    pub adapter_warning: Option<String>,
}

/// This node's monitoring state.
#[derive(Debug, Default)]
pub struct MonitorState {
    /// The paired sites that show no sign of life, and since when.
    pub unreachable: BTreeMap<Fqdn, UnixMillis>,
    /// The paired sites that share no VM with this one, and that `doctor` could not reach. They are probed until they
    /// answer. Each has the time since which it shows no sign of life, once that is certain.
    pub unused_down: BTreeMap<Fqdn, Option<UnixMillis>>,
    /// The paired sites that do not respond to requests but still send messages.
    pub one_way: BTreeSet<Fqdn>,
    /// The paired sites that are up but refuse this node, each with its error.
    pub refusing: BTreeMap<Fqdn, Refusal>,
    /// The VMs that were last found to be off both here and at each paired site.
    pub left_off: BTreeMap<Fqdn, Vec<VmId>>,
    /// The site's alert conditions, tracked while this node is the leader.
    pub site_alerts: AlertTracker,
    /// The alert condition for a missing leader, which each node tracks on its own.
    pub leaderless_alert: AlertTracker,
    /// Whether this node's notifications arrive.
    pub deliveries: Deliveries,
    /// The guests that are booting on this node for a site-wide operation, such as a drill, keyed by failover ID.
    pub guests: BTreeMap<FailoverId, BootingGuest>,
    /// The last day's statistics for each VM that this node sends or receives, oldest first.
    pub history: BTreeMap<VmId, VecDeque<Sample>>,
    /// The last answers about all VMs that have a third site, and when they were requested.
    pub(crate) site_views: Option<(tokio::time::Instant, Arc<crate::decide::vms::claims::SiteViews>)>,
}

impl Monitor {
    /// Locks the state. Do not hold the guard across an `.await`.
    pub fn lock(&self) -> MutexGuard<'_, MonitorState> {
        self.0.lock()
    }

    /// Returns when `peer` became unreachable, or `None` if it is reachable.
    pub fn unreachable_since(&self, peer: &Fqdn) -> Option<UnixMillis> {
        self.lock().unreachable.get(peer).copied()
    }

    /// Returns all unreachable sites, including those that share no VM with this one, and since when.
    pub fn all_unreachable(&self) -> BTreeMap<Fqdn, UnixMillis> {
        let state = self.lock();
        let unused = state.unused_down.iter().filter_map(|(cap, since)| Some((cap.clone(), (*since)?)));
        unused.chain(state.unreachable.clone()).collect()
    }

    /// Returns the error with which `peer` refuses this node, if it does.
    pub fn refusal_of(&self, peer: &Fqdn) -> Option<Refusal> {
        self.lock().refusing.get(peer).cloned()
    }

    /// Returns true if requests to `peer` fail, because it is unreachable or refuses this node.
    pub fn is_cut_off(&self, peer: &Fqdn) -> bool {
        let state = self.lock();
        state.unreachable.contains_key(peer) || state.refusing.contains_key(peer)
    }
}
