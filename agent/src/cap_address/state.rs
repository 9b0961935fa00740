//! The state of the site's floating IP address on this host, and the lease that permits holding the address.

use landfall_proto::seam::Time;

/// The lease times that determine when this host may hold the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressLease {
    /// When the leader sent the lease request that a quorum confirmed.
    pub requested_at: Time,
    /// When the previous leader's address is certain to be gone.
    pub not_before: Time,
}

/// The address's state on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressState {
    /// Whether this host holds the address.
    pub held: bool,
    /// Why this host cannot hold the address.
    pub fault: Option<String>,
    /// The MAC address of another machine that also claims the address.
    pub conflicting_mac: Option<String>,
    /// Why announcing the address failed.
    pub announce_error: Option<String>,
}
