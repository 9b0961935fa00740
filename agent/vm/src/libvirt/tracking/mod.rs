//! Tracks a VM's writes since an earlier point-in-time view, so that only changed blocks need to be read.
//!
//! A missed write corrupts the replica, so any doubt causes a resync. Reads are skipped only on this evidence:
//!
//! | evidence | module | why it is complete |
//! |---|---|---|
//! | a bitmap in a qcow2 image | [`marks`] | QEMU flags it as unusable after a crash, and the mark stamps the backing chain |
//! | a bitmap in QEMU's memory | [`memory`] | it is still recording, on the node that the guest writes to |
//! | a bitmap that moved between the two | [`bitmap_relocation`] | each step is one transaction, and only complete bitmaps move |
//! | an older bitmap, for a mark set while the VM was off | [`offline_marks`] | it still has every bit that it had then |
//! | a bitmap added before a first start | [`first_start`] | the VM was blocked from starting, or its image was empty |
//! | a bitmap saved during a shutdown | [`last_writes`] | [`shutdown_events`] has seen every event, and no migration |
//! | the kernel's record of a volume | [`write_map`] | it has counted as many sectors as the kernel, on every host that ran the VM |
//! | an empty bitmap | `capture::idle` | it is one of the above, and the image's time or size is unchanged |
//! | file times and device counters | [`offline_writes`] | they are unchanged, and the VM has not started on this host |
//!
//! None of these shows what another host has written to a shared volume. The agent's `send/source/instant/other_hosts.rs`
//! checks that.

pub(super) mod bitmap_relocation;
pub(super) mod checkpoints;
mod device;
pub(super) mod first_start;
pub(super) mod last_writes;
pub(super) mod marks;
pub(super) mod memory;
pub(super) mod offline_marks;
pub(super) mod offline_writes;
pub(super) mod shutdown_events;
pub(super) mod write_map;
