//! Who belongs to the cluster: enrolment, joining, certificates, the CA and the consensus group.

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
