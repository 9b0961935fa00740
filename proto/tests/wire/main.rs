//! Wire protocol tests: golden bytes, malformed input, and real sockets on loopback.
#![expect(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod attack;
mod attacker;
mod broker;
mod ca_rotation;
mod codec;
mod fixture;
mod golden;
mod golden_extension;
mod golden_import;
mod golden_rounds;
mod golden_site;
mod join;
mod network;
mod permissions;
mod transports;
mod trust;
