//! Failover on real processes: a test beside replication, a branch when the primary is gone, and a VM handed over without
//! loss, with agents killed in between.
//!
//! The guest writes numbered records and refuses to start on disks that are no instant, so that it runs proves what it
//! was given; how many records there are proves what was lost.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod aftermath;
mod damaged;
mod difference;
mod evidence;
mod formats;
mod gone;
mod held_points;
mod history;
mod homes;
mod imports;
mod long_work;
mod network;
mod one_uuid;
mod outage;
mod pinned;
mod planned;
mod point_files;
mod privacy;
mod program;
mod recovered;
mod reverse;
mod rewind;
mod seed;
mod silent;
mod site;
mod site_kept;
mod site_views;
mod stage;
mod steps;
mod test;
mod unplanned;
mod unusual_change;
mod unverified;
