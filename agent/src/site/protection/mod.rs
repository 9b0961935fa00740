//! DESCRIBE

pub mod adoption;
pub(super) mod destination;
pub mod estimate;
pub(super) mod guest_networks;
pub mod pauses;
pub(super) mod peer_sync;
pub mod rule;
pub mod vm_profiles;
