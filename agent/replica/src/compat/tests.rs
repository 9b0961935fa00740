//! The released functions and methods that Landfall no longer calls still work.

use landfall_kit::content::random_bytes;

use crate::folder::test_primary::{listed, setup};
use crate::image::index::UNKNOWN;
use crate::image::test_disk::{MemoryDisk, apply, scanned};
use crate::image::{Baseline, Comparison, HashIndex, IndexFolder, Question, cut_end, search, send_ranges};

#[test]
fn scanning_a_disk_while_live_and_again_while_frozen_sends_every_block_the_replica_lacks() {
    let folder = tempfile::tempdir().unwrap();
    let (fuzzy_path, path) = (folder.path().join("fuzzy"), folder.path().join("exact"));
    let mut holder = random_bytes(1 << 20, 1);
    let mut disk = holder.clone();
    disk[100_000..200_000].fill(9);
    disk[500_000..510_000].fill(0);

    scanned(&disk, Baseline::None, &fuzzy_path);
    let mut index = HashIndex::open_writable(&fuzzy_path).unwrap().unwrap();
    let mut comparison = Comparison::new(1 << 20);
    let theirs_path = folder.path().join("theirs");
    scanned(&holder, Baseline::None, &theirs_path);
    let theirs = HashIndex::open(&theirs_path).unwrap().unwrap();
    while let Some(Question { node_bytes, first, count }) = comparison.next_question() {
        let own = index.node_hashes(u64::from(node_bytes), first, count).unwrap();
        comparison.answer(&own, &theirs.node_hashes(u64::from(node_bytes), first, count).unwrap()).unwrap();
    }
    let ranges = comparison.into_ranges();
    assert_eq!(ranges.len(), 2);

    // The guest keeps writing, both to ranges that were already read and to those being read.
    disk[150_000..160_000].fill(11);
    disk[900_000..900_100].fill(12);
    let mut sent = Vec::new();
    let half = 1;
    let bytes = send_ranges(&MemoryDisk(disk.clone()), 3, &ranges[..half], Some(&mut index), &mut |extent| {
        sent.push(extent);
        Ok(())
    });
    assert_eq!(bytes.unwrap(), ranges[0].end - ranges[0].start);
    apply(&mut holder, &sent);
    // The second range is never sent, so the index marks its hashes as unknown.
    index.forget(&ranges[1]).unwrap();
    assert_eq!(index.read(ranges[1].start / 4096, 1).unwrap(), [UNKNOWN]);
    disk[120_000] = 13;

    let (report, extents) = scanned(&disk, Baseline::Index(&index), &path);
    apply(&mut holder, &extents);
    assert!(holder == disk);
    assert_eq!(report.root.0, *blake3::hash(&disk).as_bytes());
    assert!(report.changed_bytes < 40_000, "only what the first pass missed: {}", report.changed_bytes);
}

#[test]
fn disk_scan_writes_the_same_block_hashes_with_or_without_outdated_hashes_as_a_hint() {
    let folder = tempfile::tempdir().unwrap();
    let indexes = IndexFolder::open(folder.path()).unwrap();
    let target = "vda".parse().unwrap();
    let mut disk = random_bytes(2_000_003, 6);
    let (report, _) = scanned(&disk, Baseline::None, &indexes.fuzzy_path(&target));
    indexes.keep(&target, &report.root).unwrap();
    disk[70_000..400_000].fill(3);
    let (report, _) = scanned(&disk, Baseline::None, &folder.path().join("plain"));
    assert!(indexes.any(&target, 2_000_004).unwrap().is_none(), "an index for another disk size was returned");
    let earlier = indexes.any(&target, 2_000_003).unwrap().unwrap();
    assert_ne!(earlier.root(), Some(report.root));
    let (guessed, extents) = scanned(&disk, Baseline::Guess(&earlier), &folder.path().join("guessed"));
    assert_eq!((guessed.root, extents.len()), (report.root, 0));
    let bytes = ["plain", "guessed"].map(|name| std::fs::read(folder.path().join(name)).unwrap());
    assert!(bytes[0] == bytes[1]);
}

#[test]
fn zeroed_disk_tail_is_reported_as_truncation_unless_guest_wrote_it() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("index");
    let mut disk = random_bytes(1 << 20, 1);
    scanned(&disk, Baseline::None, &path);
    let index = HashIndex::open(&path).unwrap().unwrap();
    disk[1 << 19..].fill(0);
    let disk = MemoryDisk(disk);
    let end = (1_u64 << 19)..(1 << 20);
    let found = search(&disk, &index, &mut |_| {}).unwrap();
    assert_eq!(found, std::slice::from_ref(&end));
    assert_eq!(cut_end(&disk, &index, &found).unwrap(), None);
    assert_eq!(cut_end(&disk, &index, &[]).unwrap(), Some(end));
}

#[test]
fn retaining_only_one_recovery_point_removes_older_and_newer_ones() {
    let (_folder, _, mut store) = setup(&[200_000], 3);
    store.retain_only(2).unwrap();
    assert_eq!(listed(&store), [2]);
}
