//! The product as its users meet it: agents, VM services, guests and the command line as processes of this machine.
//!
//! Every test is a story on clusters of its own, told in checks that share them. Settings shorten what can be shortened
//! (`node_down_after`, `[testing] interval_ms`); elections and leases are as in production. Nothing waits by sleeping:
//! every wait is for a condition, with a deadline.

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
