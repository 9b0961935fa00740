//! Power cuts under the consensus log's store, a replica's folder, and a replica that is being copied.
//!
//! The disk is `landfall_kit::power`, a file system that keeps synced data after a cut, and a random part of the rest.
//! Each subject is cut at random moments: thirty times, twenty times under ext4, or a thousand times in the long form.
//! It is then remounted, opened and checked against what it acknowledged. Each test also proves that it can fail: with
//! a sync omitted, the same cuts lose data.
//!
//! Needs FUSE, and so root. Without it each test reports that it is skipped, or fails if `LANDFALL_NEED_FUSE` is set.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod content;
mod copying;
mod full_disk;
mod growth;
mod importing;
mod initial;
mod matrix;
mod own_disks;
mod relocating;
mod replica;
mod rewind_journal;
mod store;

/// How many cuts.
fn cuts() -> u64 {
    landfall_kit::rounds(30, 1_000)
}

/// The number of cuts under ext4 on a loop device, where each also costs a mount and a journal replay.
fn cuts_under_ext4() -> u64 {
    landfall_kit::rounds(20, 1_000)
}
