//! Power cuts under what must survive them: the store of the consensus log, a replica's folder, and one that is copied.
//!
//! The disk is `landfall_kit::power`, a file system that keeps after a cut what was synced, and of the rest what chance
//! decides. Each subject is cut thirty times (twenty times beneath an ext4 that stands on it, a thousand times in the long
//! form) at drawn moments, remounted, opened and checked against what it had acknowledged. And each test shows that it can
//! fail: with a sync taken out, the same cuts lose something.
//!
//! Needs FUSE, so root; elsewhere each test says loudly that it is skipped (`LANDFALL_NEED_FUSE` makes that a failure).
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod content;
mod copying;
mod full_disk;
mod growth;
mod importing;
mod matrix;
mod own_disks;
mod relocating;
mod replica;
mod store;
mod trail;

/// How many cuts.
fn cuts() -> u64 {
    landfall_kit::rounds(30, 1_000)
}

/// How many cuts beneath an ext4 on a loop device, each of which is a mount and a replay more.
fn cuts_under_ext4() -> u64 {
    landfall_kit::rounds(20, 1_000)
}
