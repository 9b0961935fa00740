//! The cluster itself: who belongs to it, and what its owner does.

pub mod membership;
pub mod owner;
