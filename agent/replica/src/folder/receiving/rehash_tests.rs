//! Writing a point's leaf hashes over the file of an earlier point.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::rehash;
use crate::folder::reading::read_back;
use crate::folder::test_primary::{Primary, VM, check_points, stage};
use crate::folder::*;
use crate::image::durable::faults;

const PAGE_BYTES: usize = 8 << 20;

struct Replica {
    primary: Primary,
    store: ReplicaStore,
    folder: tempfile::TempDir,
}

impl Replica {
    /// A disk of `bytes`, with a spare.
    fn of(bytes: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut primary = Primary::new(&folder.path().join("scratch"), &[bytes], 5);
        // At this sequence number, no page is due for its periodic refresh.
        primary.sequence = 100;
        let store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
        let mut this = Self { primary, store, folder };
        this.cycle(0);
        this.cycle(0);
        this
    }

    fn change(&mut self, page: usize) {
        self.primary.disks[0].1[page * PAGE_BYTES + self.primary.sequence as usize] ^= 1;
        let listed = test_primary::listed(&self.store);
        self.primary.history.retain(|sequence, _| listed.contains(sequence));
    }

    /// Replicates a change in `page`, and returns whether the leaf hashes of all points then match their roots.
    fn try_cycle(&mut self, page: usize) -> bool {
        self.change(page);
        self.primary.replicate(&mut self.store).unwrap();
        self.is_sound()
    }

    #[track_caller]
    fn cycle(&mut self, page: usize) {
        assert!(self.try_cycle(page), "wrong leaf hashes at point {}", self.primary.sequence);
    }

    fn is_sound(&self) -> bool {
        let mut disks = self.store.manifest().points.iter().flat_map(|point| &point.disks);
        disks.all(|disk| read_back::open_valid_leaves(self.store.layout(), disk).is_some())
    }

    fn newest(&self) -> PathBuf {
        self.store.folder().join(&self.store.manifest().newest().unwrap().disks[0].leaves)
    }

    fn spare(&self) -> PathBuf {
        self.store.folder().join("vda.spare.leaves")
    }
}

fn writable(path: &Path) -> File {
    File::options().write(true).open(path).unwrap()
}

/// What this thread has written so far.
fn bytes_written() -> u64 {
    let counts = fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

#[test]
fn receiving_a_small_change_writes_no_more_for_a_large_disk_than_for_a_small_one() {
    let [small, large] = [2, 12].map(|pages| {
        let mut replica = Replica::of(pages * PAGE_BYTES);
        replica.change(1);
        let (set, extents) = replica.primary.next_set(replica.store.state().newest);
        let before = bytes_written();
        stage(&mut replica.store, &set, &extents).unwrap();
        bytes_written() - before
    });
    assert!(large < small + 64, "{small} and {large} bytes");
}

#[test]
fn every_recovery_point_keeps_valid_merkle_leaf_hashes_through_pruning_and_disk_growth() {
    let mut replica = Replica::of(PAGE_BYTES);
    assert!(!replica.spare().exists(), "a disk of one page has no use for a spare");
    replica.store.set_recovery_points(2).unwrap();
    replica.primary.stays_every = 3;
    for bytes in [PAGE_BYTES + 512, 2 * PAGE_BYTES, 4 * PAGE_BYTES + 70_001] {
        replica.primary.disks[0].1.resize(bytes, 0);
        for round in 0..7 {
            replica.cycle(round % bytes.div_ceil(PAGE_BYTES));
        }
        check_points(&replica.store, &replica.primary.history);
    }
}

#[test]
fn damaged_merkle_leaf_hashes_do_not_block_the_next_recovery_point() {
    let leaves_end = 4096 + 3 * 4096;
    // A leaf, the hash of a page, and a leaf of a file of an earlier version.
    for (at, length) in [(9000, None), (leaves_end + 40, None), (9000, Some(leaves_end))] {
        let mut replica = Replica::of(3 * PAGE_BYTES);
        let file = writable(&replica.newest());
        file.write_all_at(&[0xa5; 8], at).unwrap();
        length.into_iter().for_each(|length| file.set_len(length).unwrap());
        replica.cycle(1);
        replica.cycle(2);
    }
}

#[test]
fn corruption_in_recycled_hash_file_lasts_only_until_the_affected_page_is_rewritten() {
    let mut replica = Replica::of(3 * PAGE_BYTES);
    writable(&replica.spare()).write_all_at(&[0xa5; 8], 9000).unwrap();
    assert!(!replica.try_cycle(0));
    check_points(&replica.store, &replica.primary.history);
    replica.cycle(0);
    replica.primary.sequence = rehash::REFRESH_INTERVAL;
    (0..3).for_each(|_| replica.cycle(0));
}

#[test]
fn hash_file_kept_for_reuse_is_not_overwritten_if_it_is_hard_linked() {
    let mut replica = Replica::of(2 * PAGE_BYTES);
    let link = replica.folder.path().join("link");
    fs::hard_link(replica.spare(), &link).unwrap();
    let before = fs::read(&link).unwrap();
    replica.cycle(1);
    assert!(fs::read(&link).unwrap() == before);
}

#[test]
fn io_error_while_receiving_a_change_set_leaves_no_incorrect_hash_file_for_reuse() {
    let mut replica = Replica::of(2 * PAGE_BYTES);
    for step in 0.. {
        let before = replica.primary.disks.clone();
        replica.change(1);
        let (set, extents) = replica.primary.next_set(replica.store.state().newest);
        faults::fail_from(Some(step), 5);
        let staged = stage(&mut replica.store, &set, &extents);
        faults::fail_from(None, 0);
        replica.store.drop_staged().unwrap();
        replica.primary.disks = before;
        replica.cycle(0);
        replica.cycle(0);
        if staged.is_ok() {
            return assert!(step > 8, "{step} steps");
        }
    }
}
