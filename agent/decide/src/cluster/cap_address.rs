//! Timing rules and preconditions for the site's floating IP address, the address of its client access point (CAP).
//!
//! The leader assigns the address to an interface with a lifetime of one second, so the address expires if the agent is
//! killed, stopped or hung. In measurements it expires 1 s to 2 s after its last renewal (the kernel checks a second
//! late if another address in the namespace has just changed), and renewing an expired address restores it.
//!
//! Let L be the lease duration and t0 the time at which the leader asked a quorum to confirm its lease. The address is
//! renewed only within L/4 of t0, with the clock read immediately before and after, so it expires by t0 + L/4 + 2 s. No
//! node is elected before t0 + L ([`super::lease`]). A new leader that waits 2 s - 3/4 L plus a margin after its
//! election is therefore the only host with the address.

use std::time::Duration;

use landfall_proto::id::InterfaceName;
use landfall_proto::model::{CapAddress, IpAddr};
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;

use crate::cluster::lease::{self, DRIFT_PER_MILLE, MARGIN};

/// Lifetime of the address in the kernel, which accepts only whole seconds and rejects 0.
pub const LIFETIME: Duration = Duration::from_secs(1);

/// How long the address may outlive its lifetime. The kernel checks for expiry at most once a second.
pub const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Delays after acquiring the address at which it is announced. Announcements are repeated because a switch drops
/// frames while it learns a port, and a host that learned the old location within the last second may ignore the first.
pub const ANNOUNCEMENT_DELAYS: [Duration; 6] = [
    Duration::ZERO,
    Duration::from_millis(100),
    Duration::from_millis(400),
    Duration::from_millis(1200),
    Duration::from_secs(3),
    Duration::from_secs(7),
];

/// How often the leader probes the network for another host with the same address.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum time between announcements during an address conflict, so that two hosts do not flood the network.
pub const DEFEND_INTERVAL: Duration = Duration::from_secs(2);

/// An address conflict ends once the other host has not been seen for this long (eight unanswered probes).
pub const CONFLICT_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the deadline for renewing the address under a lease that was requested at `t0`.
pub fn renewal_deadline(t0: Time, lease: Duration) -> Time {
    t0.after(lease / 4)
}

/// Returns the earliest time at which a leader elected at or before `elected` may assign the address.
///
/// Assumes worst-case drift: the previous leader's clock is slow, and those of the new leader and the voters are fast.
pub fn earliest_takeover(elected: Time, lease: Duration) -> Time {
    let max_lifetime = lease / 4 + LIFETIME + EXPIRY_DELAY_MAX;
    let with_drift = max_lifetime * (1000 + DRIFT_PER_MILLE) / (1000 - DRIFT_PER_MILLE);
    let wait = if planted::is(Bug::AddressTakenAtOnce) { Duration::ZERO } else { with_drift.saturating_sub(lease) };
    elected.after(wait + MARGIN)
}

/// Returns the time at which the lease that ends at `ends_at` was requested from the quorum.
pub fn lease_requested_at(ends_at: Time, lease: Duration) -> Time {
    Time(ends_at.since(lease::ends_at(Time::default(), lease)))
}

/// Whether a confirmed lease allows the leader to assign or renew the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The previous leader may have the address until the given time.
    Wait(Time),
    /// The address may be assigned or renewed.
    Send,
    /// The lease was requested too long ago. The address expires unless the next lease renewal arrives in time.
    TooLate,
}

/// Decides whether to renew the address. `t0` is when the lease was requested, and `takeover_at` is the earliest time
/// at which this leader may have the address.
pub fn decide_renewal(t0: Time, takeover_at: Time, lease: Duration, now: Time) -> Renewal {
    if now < takeover_at {
        Renewal::Wait(takeover_at)
    } else if is_late(t0, lease, now) {
        Renewal::TooLate
    } else {
        Renewal::Send
    }
}

/// Returns true if a renewal that completed at `now` missed the window of the lease requested at `t0`. The address must
/// then be removed.
pub fn is_late(t0: Time, lease: Duration, now: Time) -> bool {
    (now < t0 || now >= renewal_deadline(t0, lease)) && !planted::is(Bug::LateAddressKept)
}

/// The schedule of announcements that follow acquiring the address.
#[derive(Clone, Copy, Debug)]
pub struct Announcements {
    acquired_at: Time,
    sent: usize,
}

impl Announcements {
    /// Creates the schedule for an address acquired at the given time.
    pub fn new(acquired_at: Time) -> Self {
        Self { acquired_at, sent: 0 }
    }

    /// Returns when the next announcement is due, or `None` if all have been sent.
    pub fn next_due(&self) -> Option<Time> {
        ANNOUNCEMENT_DELAYS.get(self.sent).map(|after| self.acquired_at.after(*after))
    }

    /// Returns true if an announcement is due, and marks it as sent. Missed announcements are merged into one.
    pub fn is_due(&mut self, now: Time) -> bool {
        let elapsed_count = ANNOUNCEMENT_DELAYS.iter().filter(|after| self.acquired_at.after(**after) <= now).count();
        let is_due = elapsed_count > self.sent;
        self.sent = self.sent.max(elapsed_count);
        is_due
    }
}

/// Tracks another host that claims the floating address.
#[derive(Clone, Debug, Default)]
pub struct AddressConflict {
    last_claim: Option<(String, Time)>,
    defended_at: Option<Time>,
}

/// The response to an address conflict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConflictResponse {
    /// Whether to raise an alarm, because the conflicting host is new.
    pub alarm: bool,
    /// Whether to announce the address again.
    pub announce: bool,
}

impl AddressConflict {
    /// Records that the host with link-layer address `mac` claimed the floating address at `now`.
    pub fn record_claim(&mut self, mac: &str, now: Time) -> ConflictResponse {
        let alarm = self.last_claim.as_ref().is_none_or(|(known_mac, _)| known_mac != mac);
        let announce = self.defended_at.is_none_or(|last| now.since(last) >= DEFEND_INTERVAL);
        self.last_claim = Some((mac.to_owned(), now));
        if announce {
            self.defended_at = Some(now);
        }
        ConflictResponse { alarm, announce }
    }

    /// Ends the conflict if it has timed out, and returns the other host's link-layer address.
    pub fn take_expired(&mut self, now: Time) -> Option<String> {
        let has_expired = self.last_claim.as_ref().is_some_and(|(_, last)| now.since(*last) >= CONFLICT_TIMEOUT);
        if has_expired { self.last_claim.take().map(|(mac, _)| mac) } else { None }
    }

    /// Returns the link-layer address of the conflicting host, if any.
    pub fn claimant(&self) -> Option<&str> {
        self.last_claim.as_ref().map(|(mac, _)| mac.as_str())
    }
}

/// The state of a network interface, as reported by the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The interface index.
    pub index: u32,
    /// Whether the interface is administratively up.
    pub up: bool,
    /// Whether the interface has a carrier and is operational.
    pub running: bool,
}

/// The local conditions that determine whether this host can hold the floating address.
#[derive(Clone, Debug)]
pub struct HostState {
    /// The configured interface, if it exists.
    pub link: Option<Link>,
    /// Whether the process may change addresses (CAP_NET_ADMIN).
    pub permitted: bool,
    /// A floating address that is also configured statically on this host.
    pub static_address: Option<String>,
}

/// Returns why this node cannot hold the address on `interface`, with a remedy, or `None` if it can.
pub fn interface_problem(interface: &InterfaceName, host: &HostState) -> Option<String> {
    match host {
        HostState { permitted: false, .. } => Some(
            "the agent is not permitted to change IP addresses; add AmbientCapabilities=CAP_NET_ADMIN to its \
             systemd unit"
                .to_owned(),
        ),
        HostState { link: None, .. } => Some(format!(
            "there is no interface {interface}; restore it, or set cap_interface to another one in the \
             configuration file"
        )),
        HostState { link: Some(Link { up: false, .. }), .. } => {
            Some(format!("interface {interface} is down; run `ip link set {interface} up`"))
        }
        HostState { link: Some(Link { running: false, .. }), .. } => {
            Some(format!("interface {interface} has no carrier; check its cable, switch or bridge ports"))
        }
        HostState { static_address: Some(address), .. } => Some(format!(
            "{address} is configured statically on this host; remove it from the host's network configuration \
             (ip address del {address} dev ...)"
        )),
        _ => None,
    }
}

/// Returns why a node listening on `ip` and `port` would miss traffic for the floating address, or `None` if it would
/// not.
pub fn listen_problem((ip, port): (IpAddr, u16), cap: &CapAddress) -> Option<String> {
    let wildcard = if cap.addresses().iter().any(|address| address.ip().is_ipv6()) { "[::]" } else { "0.0.0.0" };
    let remedy = format!("use listen = \"{wildcard}:{}\"", cap.port());
    if port != cap.port() {
        return Some(format!(
            "primary sites connect to the site's floating address on port {}, but listen has port {port}; {remedy}",
            cap.port()
        ));
    }
    let is_covered = |address: IpAddr| match ip {
        any if any.is_unspecified() => any.is_ipv6() || address.is_ipv4(),
        specific => specific == address,
    };
    let missed_address = cap.addresses().iter().find(|address| !is_covered(address.ip()))?;
    Some(format!(
        "listen is set to {ip}, so this host receives no traffic for the site's floating address {}; {remedy}",
        missed_address.ip()
    ))
}

#[cfg(test)]
#[path = "cap_address_tests.rs"]
mod tests;
