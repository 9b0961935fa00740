//! Failover on real processes: a test beside replication, a branch when the primary is gone, and a VM handed over without
//! loss, with agents killed in between.
//!
//! The guest writes numbered records and refuses to start on disks that are no instant, so that it runs proves what it
//! was given; how many records there are proves what was lost.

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
mod unplanned;
mod unreachable_site;
mod unusual_change;
