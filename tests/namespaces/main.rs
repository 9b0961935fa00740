//! The CAP's address in real kernels: three agents, each in a network namespace of its own, on a network of their own and
//! one where clients are, and whatever can be done to them. All the while an auditor asks every kernel every 10 ms who has
//! the address, and every agent whether it acts; and a client places and locates through the address alone.
//! `nat` puts a branch behind a router instead.
//!
//! Needs root and network namespaces; elsewhere each test says loudly that it is skipped (`LANDFALL_NEED_NETNS` makes that
//! a failure). The long form repeats the faults twenty times, and prints how long the address was away.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod auditor;
mod beside;
mod client;
mod deaths;
mod faults;
mod nat;
mod net;
mod stage;

use std::time::Duration;

use landfall_kit::say_skipped;

/// The program under test.
const LANDFALL: &str = env!("CARGO_BIN_EXE_landfall");
/// For what includes an election or a start on a machine with other work.
const LONG: Duration = Duration::from_secs(60);

/// How often each fault is done.
fn rounds() -> usize {
    landfall_kit::rounds(1, 20) as usize
}

/// What half of `times` are no longer than, and the longest.
fn half_and_longest(mut times: Vec<Duration>) -> String {
    times.sort();
    format!("{:.2?} / {:.2?}", times[times.len() / 2], times[times.len() - 1])
}

/// Whether `test` can run; says so where it cannot.
fn can_run(test: &str) -> bool {
    let can = net::works();
    if !can {
        assert!(std::env::var_os("LANDFALL_NEED_NETNS").is_none(), "network namespaces cannot be made here");
        say_skipped(test, "it needs root and `ip netns add`");
    }
    can
}
