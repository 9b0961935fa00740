//! A replica is read back in slices while it changes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use landfall_kit::content::random_bytes;

use super::*;
use crate::folder::store::ReplicaStore;
use crate::folder::test_primary::{Primary, VM, listed};

const DISK: u64 = 16 * LEAF_BYTES;

struct Replica {
    folder: tempfile::TempDir,
    primary: Primary,
    store: ReplicaStore,
}

impl Replica {
    /// Creates three points of a full disk and a small disk. Each later point changes one leaf.
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut primary = Primary::new(&folder.path().join("scratch"), &[DISK as usize, 100_001], 21);
        primary.disks[0].1.copy_from_slice(&random_bytes(DISK as usize, 3));
        primary.disks[1].1.copy_from_slice(&random_bytes(100_001, 4));
        let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
        store.set_recovery_points(2).unwrap();
        let mut replica = Self { folder, primary, store };
        (0..3).for_each(|leaf| replica.write(leaf));
        replica
    }

    fn write(&mut self, leaf: u64) {
        let content = random_bytes(4096, 100 + self.primary.sequence);
        self.primary.disks[0].1[(leaf * LEAF_BYTES) as usize..][..4096].copy_from_slice(&content);
        self.primary.replicate(&mut self.store).unwrap();
    }

    fn reopened(self) -> Self {
        let Self { folder, primary, store } = self;
        drop(store);
        Self { store: ReplicaStore::open(&folder.path().join("r"), VM).unwrap(), folder, primary }
    }

    /// Flips a bit at `offset` of a disk, in the file of the `point`th listed point.
    fn rot(&self, point: usize, disk: usize, offset: u64) {
        let point = &self.store.manifest().points[point];
        let content = &self.primary.history[&point.sequence][disk].1[offset as usize..][..64];
        let path = self.store.layout().path(&point.disks[disk].file);
        let at = fs::read(&path).unwrap().windows(64).position(|window| window == content).unwrap();
        durable::set_read_only(&path, false).unwrap();
        File::options().write(true).open(&path).unwrap().write_all_at(&[content[0] ^ 4], at as u64).unwrap();
    }

    /// Reads slices until the end or the first mismatch, and returns their combined result.
    fn sweep(&mut self, now: UnixMillis) -> Slice {
        let mut all = Slice::default();
        while all.mismatch.is_none() && self.store.read_back_at() != Some(now) {
            let slice = self.store.read_back_slice(now, 2 * LEAF_BYTES).unwrap();
            all = Slice { bytes: all.bytes + slice.bytes, ..slice };
        }
        all
    }
}

#[test]
fn scrub_progress_and_last_scrub_time_survive_new_recovery_points_merges_and_restarts() {
    let mut replica = Replica::new();
    let made = UNIX_EPOCH + Duration::from_secs(5);
    crate::folder::test_primary::set_modified(&replica.store.layout().path(LOCK), made);
    replica = replica.reopened();
    let (first, mut slices) = (listed(&replica.store), 0);
    while replica.store.read_back_at() == Some(UnixMillis(5000)) {
        assert_eq!(replica.store.read_back_slice(UnixMillis(9000 + slices), 2 * LEAF_BYTES).unwrap().mismatch, None);
        slices += 1;
        assert!(slices <= 9, "a slice was read twice");
        replica.write(15);
        replica = replica.reopened();
    }
    assert_eq!(
        (slices, replica.store.read_back_at()),
        (9, Some(UnixMillis(9000))),
        "expected the start time of the sweep"
    );
    assert!(listed(&replica.store).iter().all(|point| !first.contains(point)));
}

#[test]
fn scrub_reads_shared_data_once_and_skips_holes() {
    let mut replica = Replica::new();
    assert_eq!(replica.sweep(UnixMillis(1)), Slice { bytes: DISK + 100_001 + 2 * LEAF_BYTES, mismatch: None });
    let mut empty = Primary::new(&replica.folder.path().join("other"), &[64 * DISK as usize], 1);
    empty.disks[0].1.fill(0);
    replica.store = ReplicaStore::open(&replica.folder.path().join("empty"), VM).unwrap();
    empty.replicate(&mut replica.store).unwrap();
    assert_eq!(replica.sweep(UnixMillis(1)), Slice::default());
}

#[test]
fn scrub_stops_at_flipped_bit_until_affected_recovery_point_is_verified() {
    for (point, disk, offset) in [(0, 0, DISK - 64), (0, 1, 99_000), (1, 0, LEAF_BYTES), (2, 0, 2 * LEAF_BYTES)] {
        let mut replica = Replica::new();
        replica.rot(point, disk, offset);
        let sequence = listed(&replica.store)[point];
        for _ in 0..2 {
            assert_eq!(replica.sweep(UnixMillis(1)).mismatch, Some(sequence));
        }
        let pinned = replica.store.pin(Some(sequence)).unwrap();
        let damage = pinned.examine(false, &mut |_, _| Ok(())).unwrap();
        replica.store.take_examined(pinned.entry(), UnixMillis(2), &damage, &[]).unwrap();
        assert_eq!(replica.sweep(UnixMillis(1)).mismatch, None);
    }
}
