//! A model check of replication to a third site. `rules.rs` is the specification, and `properties.rs` lists what must
//! hold. The check runs none of the product's code: `store/src/state/vms/third_site` implements the rules, and
//! `tests/simulation/sites` tests that implementation.
//!
//! The model has one VM's committed state at Home, Near and Far. From each start, a search visits every order of
//! deliveries, and of a limited number of commands and faults. Any message can be lost, and any site silent. From every
//! state, the advised commands must then lead to one running version and current replicas (`advice.rs`).
//!
//! # What the model leaves out
//!
//! - Time, hosts, leaders, batches and disk space. Deadlines and delays are not checked, nor is the limit on holds.
//! - The inner steps of a planned failover and of a hand-back, each of which is one step here.
//! - Refusals that rest on a fresh claim. Silence or `--force` gets past them, so no property may depend on them.
//! - Reversal, adoption, `vm disable`, `vm restore`, failovers from older points, and `site protect` at Near or Far.
//! - `cluster recover` at Near or Far, backups from before the cascade, suspicion (R17), and a Home or Near that lies.
//! - The data at Home and Near, which the rules for two sites protect. A restored Home sends without waiting here.
//! - More than one late message at a time, apart from Home's requests to end failovers.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod advice;
mod commands;
mod fingerprint;
mod messages;
mod necessity;
mod properties;
mod rules;
mod search;
mod starts;
mod stories;
mod world;

use rules::Rules;
use search::{Faults, Search};
use world::Step;

/// The commands and faults that follow a start. Each further one multiplies the states by about 20.
const SHORT_BUDGET: u8 = 3;

#[track_caller]
fn check(prefix: &[Step]) {
    let budget = SHORT_BUDGET + u8::from(std::env::var_os("LANDFALL_LONG").is_some());
    match (Search { rules: Rules::ALL, prefix, budget, faults: Faults::All, checks_advice: true }).run() {
        Ok(states) => println!("{states} states"),
        Err(failure) => panic!("{failure}"),
    }
}

#[test]
fn rules_hold_from_the_steady_state() {
    check(starts::STEADY);
}

#[test]
fn rules_hold_during_an_outage() {
    check(starts::OUTAGE);
}

#[test]
fn rules_hold_after_a_planned_failover() {
    check(starts::MOVED);
}

#[test]
fn rules_hold_when_near_and_far_are_both_failed_over() {
    check(starts::BOTH_FAILED_OVER);
}

#[test]
fn rules_hold_during_a_failback() {
    check(starts::FAILING_BACK);
}

#[test]
fn rules_hold_after_a_failback_from_near() {
    check(starts::BACK_FROM_NEAR);
}

#[test]
fn rules_hold_after_a_failback_from_far() {
    check(starts::BACK_FROM_FAR);
}

#[test]
fn rules_hold_while_home_sends_directly_to_far() {
    check(starts::DIRECT);
}
