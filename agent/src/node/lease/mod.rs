//! This node's hold on the CAP: the claim, its lease, and giving it up.
//!
//! The consensus leader commits a claim, whose log position is its term. It refuses its own vote for a lease, asks a quorum to
//! confirm it, and acts only within that lease, less clock drift and a margin. Commands of an older term are refused when they
//! are applied.

mod bar;
pub(crate) mod orders;
mod tenure;

pub use tenure::{GiveBack, Owner, Tenure};
