//! Enforces the bandwidth limits of this node's senders.
//!
//! The limits are refreshed twice a second, so schedules and settings changes apply to running sessions. The
//! calculations are in [`pacing`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::Primary;
use landfall_proto::seam::Clock;
use landfall_store::State;
use landfall_store::settings::Zone;
use parking_lot::Mutex;

use crate::decide::send::pacing;
use crate::decide::send::pacing::TokenBucket;

/// A rate limit and its token bucket.
#[derive(Debug, Default)]
struct RateLimit {
    /// Bytes per second, or `None` for no limit.
    rate: Option<u64>,
    bucket: TokenBucket,
}

/// The node-wide and per-VM bandwidth limits.
#[derive(Clone, Debug, Default)]
pub struct BandwidthLimits {
    node: Arc<Mutex<RateLimit>>,
    vms: Arc<Mutex<BTreeMap<VmId, Arc<Mutex<RateLimit>>>>>,
}

/// Applies the node-wide limit and one VM's limit to a sender.
#[derive(Clone, Debug)]
pub struct Throttle {
    node: Arc<Mutex<RateLimit>>,
    vm: Arc<Mutex<RateLimit>>,
}

impl BandwidthLimits {
    /// Refreshes all limits from the settings and the time of day.
    pub fn update(&self, state: &State, clock: &dyn Clock) {
        let now = clock.wall();

        let settings = state.resolved_settings();
        let (site_rate, local_time) =
            (settings.bandwidth_limit.at(now).bytes(), settings.bandwidth_limit.zone.local(now));
        self.node.lock().rate = pacing::node_rate(site_rate, pacing::sending_nodes(state));
        let mut vms = self.vms.lock();
        vms.retain(|vm, limiter| {
            let Some(sending) = state.vm(*vm).sending() else { return false };
            limiter.lock().rate = sending.limit.and_then(|limit| limit.at(local_time).bytes());
            true
        });
    }

    /// Returns the throttle for the VM of `primary`. Its schedule is evaluated in the cluster's time `zone`.
    pub fn throttle(&self, primary: &Primary, zone: Zone, clock: &dyn Clock) -> Throttle {
        let mut vms = self.vms.lock();
        let vm = Arc::clone(vms.entry(primary.vm.id).or_default());
        vm.lock().rate = primary.limit.as_ref().and_then(|limit| limit.at(zone.local(clock.wall())).bytes());
        Throttle { node: Arc::clone(&self.node), vm }
    }

    /// Returns a throttle with only the node-wide limit. A VM's own limit applies to its first hop.
    pub(crate) fn node_throttle(&self) -> Throttle {
        Throttle { node: Arc::clone(&self.node), vm: Arc::default() }
    }

    /// Returns the current limit for `vm` in bytes per second, or `None` if there is no limit.
    pub fn current_rate(&self, vm: VmId) -> Option<u64> {
        let vm_rate = self.vms.lock().get(&vm).and_then(|limiter| limiter.lock().rate);
        let node = self.node.lock().rate;
        vm_rate.into_iter().chain(node).min()
    }
}

impl Throttle {
    /// Returns a throttle without limits, for a sender that does not use the link between sites.
    pub fn unlimited() -> Self {
        Self { node: Arc::default(), vm: Arc::default() }
    }

    /// Returns the maximum size of one write, or `usize::MAX` if there is no limit.
    pub fn max_write_bytes(&self) -> usize {
        let (vm, node) = (self.vm.lock().rate, self.node.lock().rate);
        vm.into_iter().chain(node).min().map_or(usize::MAX, pacing::chunk_size)
    }

    /// Charges `bytes` to the limits. Returns how long to wait before writing them.
    pub fn charge(&self, clock: &dyn Clock, bytes: usize) -> Duration {
        let (now, bytes) = (clock.now(), bytes as u64);
        let wait = |limiter: &Mutex<RateLimit>| {
            let mut limiter = limiter.lock();
            limiter.rate.map_or(Duration::ZERO, |rate| limiter.bucket.reserve(now, bytes, rate))
        };
        wait(&self.vm).max(wait(&self.node))
    }
}
