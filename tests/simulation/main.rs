//! Runs several real agents in one process, on simulated sockets, disks and clocks, in virtual time.
//!
//! No agent code is replaced: [`landfall_agent::Agent`] gets its `Seams` from `landfall_kit::sim` and its storage from
//! `MemoryKv` and `MemoryFiles`, and nodes join through the real protocol. Minutes of virtual time take seconds.
//!
//! # What a seed decides
//!
//! Each seed runs in its own process, on one thread. It determines network delays and losses, keys, handshakes and
//! election timeouts. [`entropy`] seeds the remaining randomness: chitchat's choice of partners, the order of
//! `HashMap`s, and the first branch of tokio's `select!`. So every event and every datagram is reproducible.
//!
//! Replicas and images are real files. The agents' blocking work on them runs one job at a time ([`threads`]), so the
//! seed determines its order too. [`sites`] runs failovers of whole sites on the hosts of [`hypervisor`].
//!
//! A failure names its seed and the command that runs exactly that one again. `LANDFALL_SEEDS` takes a count or a range
//! (`LANDFALL_SEEDS=500`, `LANDFALL_SEEDS=17..18`).
#![allow(unsafe_code, reason = "entropy.rs overrides the C library's getrandom to seed the randomness of dependencies")]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod audit;
mod calls;
mod certificates;
mod congestion;
#[path = "../contract/mod.rs"]
mod contract;
mod disk;
mod elections;
mod endpoints;
mod entropy;
mod expired_certificates;
mod failure_detection;
mod flapping;
mod graceful_stop;
mod hypervisor;
mod leader_transfers;
mod linearizability;
mod log;
mod packet_loss;
mod partitions;
mod placement;
mod record;
mod removals;
mod replica_locations;
mod rollback;
mod running_agents;
mod seeds;
mod simulated_service;
mod sites;
mod storm;
mod stub_vm_service;
mod suspicion;
mod threads;
mod timing;
mod world;
