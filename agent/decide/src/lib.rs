//! Every decision of the agent, as a plain function of what is committed, what is seen, the time and a seed.
//!
//! Nothing here waits, starts, reads a clock, draws a random number, or iterates in an order that differs from run to
//! run. The agent's folders gather what a decision needs, ask, and carry out the answer; a decision that
//! turned out wrong can be replayed from its arguments alone. The lint below makes that a build failure, with the
//! list in `clippy.toml`. Each folder has the name of the one that asks it.
//!
//! This crate belongs to the agent, and changes without notice.
#![doc(hidden)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod cluster;
pub mod codes;
pub mod failover;
pub mod operations;
pub mod replica_host;
pub mod send;
pub mod site;
pub mod vms;
