//! Acts on the results of verification, and repairs damage from another copy.

mod findings;
pub mod repair;
