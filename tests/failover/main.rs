//! Test, unplanned and planned failover on real processes, also while agents are killed.
//!
//! The guest writes numbered records and refuses to start on inconsistent disks. A running guest therefore proves that
//! its disks are consistent, and the number of records shows how much was lost.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod after_failover;
mod cluster_recover;
mod damaged_points;
mod data_preservation;
mod deferred_verification;
mod duplicate_uuid;
mod failback;
mod formats;
mod held_points;
mod history;
mod hook_scripts;
mod host_pinning;
mod imports;
mod kept_points;
mod long_operations;
mod lost_hosts;
mod missing_program;
mod network;
mod planned;
mod point_diff;
mod point_files;
mod privacy;
mod reverse;
mod rewind;
mod seed;
mod site;
mod site_inventory;
mod site_views;
mod stage;
mod test_failover;
mod third_site;
mod unplanned;
mod unreachable_site;
mod unusual_change;
