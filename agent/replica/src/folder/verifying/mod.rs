//! Acts on the results of verification, and repairs damage from another copy.

pub mod repair;
