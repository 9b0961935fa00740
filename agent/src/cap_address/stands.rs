//! The address's state on this node, and what justifies holding it.

use landfall_proto::seam::Time;

/// What justifies holding the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// When the quorum was asked that confirmed the lease.
    pub t0: Time,
    /// From when the predecessor's address is surely gone.
    pub from: Time,
}

/// The address's state on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressState {
    /// Whether this node has it.
    pub held: bool,
    /// Why it cannot have it.
    pub fault: Option<String>,
    /// The link-layer address of somebody else who has it as well.
    pub rival: Option<String>,
    /// Why it is not announced as it should be.
    pub unannounced: Option<String>,
}
