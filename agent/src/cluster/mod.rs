//! Cluster membership, and the duties of the cluster's leader (the *owner*).

pub mod membership;
pub mod owner;
