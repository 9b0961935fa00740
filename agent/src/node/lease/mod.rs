//! This node's hold on the CAP: the claim, its lease, and giving it up.

mod bar;
pub(crate) mod orders;
mod tenure;

pub use tenure::{GiveBack, Owner, Tenure};
