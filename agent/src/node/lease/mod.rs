//! The leader lease, which entitles one node, the owner, to act for the cluster's client access point (CAP).
//!
//! The consensus leader commits a claim, whose log position becomes its term. It then withholds its vote for one lease
//! period, has a quorum confirm its leadership, and acts only within that period, minus clock drift and a margin.
//! Commands from an older term are rejected when they are applied.

mod candidacy;
pub(crate) mod handover;
mod tenure;

pub use tenure::{LeaderResource, Owner, Tenure};
