//! Keeps the site ready for a disaster: enables, pauses and redirects replication, estimates capacity, and records and
//! shares the information that the replica site needs to start the VMs.

pub mod adoption;
pub(super) mod destination;
pub mod estimate;
pub(super) mod guest_networks;
pub mod pauses;
pub(super) mod peer_sync;
pub mod replica_sites;
pub mod rule;
pub mod third_site;
pub mod vm_profiles;
