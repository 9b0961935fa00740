//! Cluster membership: enrolment, joining, certificates, the CA and the consensus group.
//!
//! A member is identified by its key, so it can rejoin with an expired certificate or at a new address. During a CA
//! rotation, the old CA cross-signs the new CA (a *warrant*), and both are trusted until all members and paired sites
//! have switched.
//! A node whose data directory was restored from a backup has forgotten its votes, so every node checks its log against
//! the other members at startup (`rollback`).

pub mod address_change;
pub mod duplicate_keys;
pub mod enrolment;
pub mod gossip_worker;
pub mod group;
pub mod join;
mod own_status;
pub mod raft_wire;
pub mod rejoin;
pub mod renewal;
pub mod rollback;
pub mod rotation;
pub mod trust_view;
