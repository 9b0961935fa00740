//! The harness of Landfall's tests.
//!
//! - [`sim`]: real code in virtual time, over a seeded, deterministic network.
//! - [`power`]: a disk that forgets what was not synced when its power is cut.
//! - [`process`]: real agents, their VM services and guests, started, stopped, killed and cleaned up.
//! - [`wgl`]: whether a history of calls is linearizable.
//! - [`content`]: test data for disks, and `qemu-img` as an independent image reader.
//! - [`nbd`]: disk images behind a real `qemu-nbd`.
//! - [`table`]: measurements next to their baselines.
//!
//! Harness functions panic with diagnostics to fail the calling test. This crate is not part of the product.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a harness fails a test by panicking; it is never linked into the product"
)]

pub mod content;
pub mod ledger;
pub mod nbd;
pub mod power;
pub mod process;
mod rounds;
pub mod sim;
mod skip;
pub mod table;
pub mod volume;
pub mod wgl;

pub use rounds::{rounds, seed};
pub use skip::say_skipped;
