//! End-to-end tests with agents, VM services, guests and the command line as local processes.
//!
//! Each test has its own sites, which its checks share. Settings shorten some intervals (`node_down_after`, `[testing]
//! interval_ms`); elections and leases are as in production. Every wait is for a condition, with a deadline.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod address_change;
mod api;
mod bandwidth;
mod bulk_transfer;
mod ca_rotation;
mod ca_trust;
mod change_tracking;
mod cluster_recover;
mod cpu_starvation;
mod disable;
mod disks;
mod doctor;
mod flapping;
mod host_loss;
mod host_removal;
mod leader_change;
mod maintenance;
mod minority;
mod operator_checks;
mod pairing;
mod pausing;
mod placement;
mod points;
mod protocol_client;
mod quorum;
mod quota;
mod rejoining;
mod replica_host_return;
mod replica_move;
mod rollback;
mod slow_leader;
mod stage;
mod storage;
mod storage_rebuild;
mod store_loss;
mod traffic;
mod trusted_sites;
mod verification;
mod vm_migration;
mod workers;
