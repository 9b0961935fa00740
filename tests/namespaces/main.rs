//! The CAP address in real kernels. Three agents run in separate network namespaces, with a cluster network and a
//! client network, under injected faults. An auditor polls every kernel for the address every 10 ms, and every agent
//! for whether it acts as leader. A client places and locates replicas through the address alone. `nat` instead puts a
//! site behind a NAT router.
//!
//! Needs root and network namespaces. Without them each test reports that it is skipped, or fails if
//! `LANDFALL_NEED_NETNS` is set. The long form repeats the faults twenty times, and prints how long the address was
//! unavailable.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod auditor;
mod client;
mod failure_detection;
mod faults;
mod host_addresses;
mod nat;
mod net;
mod stage;

use std::time::Duration;

use landfall_kit::say_skipped;

/// The program under test.
const LANDFALL: &str = env!("CARGO_BIN_EXE_landfall");
/// The timeout for steps that include an election or a start on a busy machine.
const LONG: Duration = Duration::from_secs(60);

/// How often each fault is done.
fn rounds() -> usize {
    landfall_kit::rounds(1, 20) as usize
}

/// The median and the maximum of `times`.
fn median_and_max(mut times: Vec<Duration>) -> String {
    times.sort();
    format!("{:.2?} / {:.2?}", times[times.len() / 2], times[times.len() - 1])
}

/// Returns true if `test` can run; otherwise reports it as skipped.
fn can_run(test: &str) -> bool {
    let can = net::works();
    if !can {
        assert!(std::env::var_os("LANDFALL_NEED_NETNS").is_none(), "network namespaces cannot be made here");
        say_skipped(test, "it needs root and `ip netns add`");
    }
    can
}
