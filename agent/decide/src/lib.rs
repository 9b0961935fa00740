//! The agent's decision logic, as pure functions of the committed state, observations, the time and a random seed.
//!
//! Nothing in this crate waits, spawns tasks, reads a clock, uses unseeded randomness or iterates in a nondeterministic
//! order. The lint below enforces this with the list in `clippy.toml`. The agent gathers the inputs and acts on the
//! result, so any decision can be replayed from its arguments alone. Each module is named after the agent module that
//! calls it, except `plan`, which both `vms` and `site` call.
//!
//! This crate is internal to Landfall. Programs that embed the agent use `landfall-agent`.
#![doc(hidden)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod assessment;
pub mod cluster;
pub mod codes;
pub mod failover;
pub mod operations;
pub mod plan;
pub mod replica_host;
pub mod send;
pub mod site;
pub mod vms;
