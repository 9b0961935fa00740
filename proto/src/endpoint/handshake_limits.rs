//! Admission control for unauthenticated connection attempts: total and per-address limits, and QUIC Retry under load.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::limits::{CONNECTIONS_MAX, HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS, RETRY_ABOVE};

/// The decision on a connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Continue with the handshake.
    Accept,
    /// Send a QUIC Retry to validate the client's address first.
    Retry,
    /// Reject with a response, which is safe because the address is validated.
    Refuse,
    /// Drop without a response, because the address may be spoofed.
    Ignore,
}

/// The load that a verdict depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// The number of handshakes in progress.
    pub(crate) handshakes: usize,
    /// The number of handshakes in progress from the client's IP address.
    pub(crate) from_address: usize,
    /// The number of open connections.
    pub(crate) open: usize,
}

/// Decides whether to admit a connection attempt. `is_validated` is true if the client has proven that it receives
/// packets at its source address.
pub(crate) fn decide_admission(load: Load, is_validated: bool) -> Verdict {
    let is_endpoint_full = load.handshakes >= HANDSHAKES_MAX || load.open >= CONNECTIONS_MAX;
    let is_address_at_limit = load.from_address >= HANDSHAKES_PER_ADDRESS;
    match is_validated {
        true if is_endpoint_full || is_address_at_limit => Verdict::Refuse,
        true => Verdict::Accept,
        // Never reject an unvalidated address for its own load: it may be spoofed to lock out its real owner.
        false if is_endpoint_full => Verdict::Ignore,
        false if is_address_at_limit || load.handshakes >= RETRY_ABOVE => Verdict::Retry,
        false => Verdict::Accept,
    }
}

/// Counts active handshakes or TCP streams, in total and per IP address.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    counts: Mutex<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    total: usize,
    by_address: BTreeMap<IpAddr, usize>,
}

impl Gate {
    /// Returns the current load, in total and from `address`. `open` is the number of open connections.
    pub(crate) fn load(&self, address: IpAddr, open: usize) -> Load {
        let counts = self.counts.lock();
        let from_address = counts.by_address.get(&address).copied().unwrap_or(0);
        Load { handshakes: counts.total, from_address, open }
    }

    /// Like [`Gate::enter`], but returns `None` if the total or the per-address limit is reached.
    pub(crate) fn try_enter(
        self: &Arc<Self>,
        address: IpAddr,
        max_total: usize,
        max_per_address: usize,
    ) -> Option<Permit> {
        let load = self.load(address, 0);
        (load.handshakes < max_total && load.from_address < max_per_address).then(|| self.enter(address))
    }

    /// Counts a handshake or stream from `address` until the returned permit is dropped.
    pub(crate) fn enter(self: &Arc<Self>, address: IpAddr) -> Permit {
        let mut counts = self.counts.lock();
        counts.total += 1;
        *counts.by_address.entry(address).or_default() += 1;
        Permit { gate: Arc::clone(self), address }
    }
}

/// A guard for one counted handshake or TCP stream.
#[derive(Debug)]
pub(crate) struct Permit {
    gate: Arc<Gate>,
    address: IpAddr,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.gate.counts.lock();
        counts.total -= 1;
        if let Some(count) = counts.by_address.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.by_address.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unvalidated_address_gets_quic_retry_under_load_and_no_handshake_is_accepted_at_limit() {
        let quiet = Load { handshakes: 0, from_address: 0, open: 0 };
        assert_eq!(decide_admission(quiet, false), Verdict::Accept);
        let busy = Load { handshakes: RETRY_ABOVE, ..quiet };
        assert_eq!((decide_admission(busy, false), decide_admission(busy, true)), (Verdict::Retry, Verdict::Accept));
        let crowded = Load { from_address: HANDSHAKES_PER_ADDRESS, ..quiet };
        assert_eq!(
            (decide_admission(crowded, false), decide_admission(crowded, true)),
            (Verdict::Retry, Verdict::Refuse)
        );
        for full in [Load { handshakes: HANDSHAKES_MAX, ..quiet }, Load { open: CONNECTIONS_MAX, ..quiet }] {
            assert_eq!(
                (decide_admission(full, false), decide_admission(full, true)),
                (Verdict::Ignore, Verdict::Refuse)
            );
        }
    }

    #[test]
    fn finished_handshake_no_longer_counts_towards_concurrent_handshake_limits() {
        let gate = Arc::new(Gate::default());
        let address = IpAddr::from([127, 0, 0, 1]);
        let one = gate.enter(address);
        assert_eq!(gate.load(address, 0).from_address, 1);
        drop(one);
        assert_eq!(gate.load(address, 0).handshakes, 0);
        assert!(gate.counts.lock().by_address.is_empty());
    }
}
