//! Hostile peers against real agents, with and without a member's credentials. They must move no role, get no host
//! marked down, and use few resources (R7, R10).

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

#[path = "../../proto/tests/wire/attacker.rs"]
mod attacker;
mod cloned_host;
mod frames;
mod gossip;
mod handshakes;
mod impostor;
mod permissions;
mod resource_usage;
mod slow_clients;
mod tcp_streams;
mod text;
mod unauthorized;

use std::time::Duration;

use landfall_kit::process::{Cluster, ClusterBuilder};

/// The deadline for quick events.
const SOON: Duration = Duration::from_secs(60);
/// The deadline for an election or an initial replication on a busy machine.
const LONG: Duration = Duration::from_secs(120);

/// The program under test.
const LANDFALL: &str = env!("CARGO_BIN_EXE_landfall");

/// A cluster called `name` whose nodes replicate at short intervals.
fn cluster(name: &str, nodes: &[&str]) -> ClusterBuilder {
    Cluster::named(LANDFALL, name).quick_nodes(nodes)
}
