//! Deterministic simulation of the real code: virtual time, and a seeded network, clocks, randomness and TLS.
//!
//! [`run`] provides a current-thread runtime whose clock is paused while any task can run and otherwise jumps to the
//! next timer, so simulated minutes take milliseconds. [`SimNet`] is the network between nodes; each node uses a
//! [`SimNode`], which implements the product's `Net`. The same seeds produce the same bytes on the wire at the same
//! virtual times, which [`Trace`] verifies.
//!
//! # Requirements for determinism
//!
//! - TLS: [`seeded_crypto`], Ed25519 certificates (an ECDSA signature takes a nonce of its own, and its length varies),
//!   and a rustls `TimeProvider` that reads [`SimClock`].
//! - quinn: the endpoint's `rng_seed`, reset key and connection id generator, the client's `initial_dst_cid_provider`
//!   and the server's token key, all drawn from [`SeededRandom`]. The generator must be one of your own: those of quinn
//!   take part of each id from the system even where their key is given.
//! - Decisions: no iteration over `HashMap`, no `rand::rng()`.
//!
//! # What may still vary
//!
//! Tokio has a random generator of its own: it picks the branch at which `select!` without `biased` starts to poll, and
//! in which order a few synchronization types wake. It can be seeded (`Builder::rng_seed`) only in builds with `--cfg
//! tokio_unstable`, which this workspace does not use. Code that is to replay byte for byte therefore writes `select! {
//! biased; .. }`. Threads (`spawn_blocking`, file IO of `tokio::fs`) end in an order that no seed decides, and real
//! time passes while they run.

mod clock;
mod crypto;
mod net;
mod random;
mod share;
mod socket;
mod trace;

pub use clock::{SimClock, WALL_START};
pub use crypto::seeded_crypto;
pub use net::{SimNet, SimNode, SimRuntime, Weather};
pub use random::SeededRandom;
pub use share::Share;
pub use trace::{Datagram, Fate, Trace};

/// Runs `future` to completion in virtual time, on one thread.
///
/// Tasks that it spawned and did not wait for are dropped at the end.
pub fn run<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without IO can always be built")
        .block_on(future)
}

#[cfg(test)]
mod tests;
