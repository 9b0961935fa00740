//! Who belongs to the cluster: enrolment, joining, certificates, the CA and the consensus group.
//!
//! A member is known by its key: it may return with an expired certificate, or at another address. For a rotation, the old CA
//! signs a warrant for the new one, and both count until all members and peers have followed. A node whose data folder was
//! restored has forgotten votes, so each node asks the others about its log when it starts (`rollback`).

pub mod enrolment;
pub mod gossiping;
pub mod group;
pub mod join;
mod own_facts;
pub mod raft_wire;
pub mod readdressing;
pub mod renewal;
pub mod returning;
pub mod rollback;
pub mod rotation;
pub mod trust_view;
pub mod twins;
