//! Two copies of a replica: every acknowledged point is on both, even if a host dies, hangs, is partitioned or returns.
//!
//! Each test runs one fault schedule on its own sites, with shortened intervals. Every wait is for a condition.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

#[path = "../broker/stage.rs"]
#[allow(dead_code, reason = "the broker suite uses the rest of its setup")]
mod stage;

mod disk_faults;
mod fault_schedules;
mod joining;
mod links;
mod locations;
mod oracle;
mod repair;
mod setup;
mod takeover;
