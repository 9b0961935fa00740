//! Two versions of Landfall in one cluster and between paired clusters, and what an older one has stored.
//!
//! `LANDFALL_RELEASED` names the older programs, as `PATH` does, and real processes run; without it these tests say that they are
//! skipped. `stored` needs no older program: what it has written lies beside this file.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod mixed;
mod outdated;
mod stage;
mod stored;
mod stored_sites;
mod upgrade;
