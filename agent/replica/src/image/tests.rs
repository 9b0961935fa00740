//! The index and the scan together read, hash and report exactly the data and the changes of the disk.

use proptest::prelude::*;

use super::durable::faults;
use super::test_disk::{MemoryDisk, apply, scanned};
use super::*;
use landfall_kit::content::{StepClock, random_bytes};
use landfall_proto::id::Root;
use landfall_proto::message::data::{Content, EXTENT_MAX, Extent};

fn check_extents(extents: &[Extent], bytes: u64) {
    let mut order = extent::Order::default();
    for extent in extents {
        order.check(extent).unwrap();
        extent::check(extent, &[0, 0, 0, bytes]).unwrap();
        if let Content::Data(data, _) = &extent.content {
            assert!(data.len() <= EXTENT_MAX && data.chunks(4096).all(|block| block.iter().any(|byte| *byte != 0)));
        }
    }
    let joined = extents.windows(2).all(|pair| match (&pair[0].content, &pair[1].content) {
        (Content::Zero(length), Content::Zero(_)) => pair[0].offset + length < pair[1].offset,
        (Content::Data(a, _), Content::Data(b, _)) => {
            pair[0].offset + (a.len() as u64) < pair[1].offset || a.len() + b.len() > EXTENT_MAX
        }
        _ => true,
    });
    assert!(joined, "neighbouring blocks are one extent");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn disk_scan_finds_exactly_the_changed_blocks_and_computes_blake3_root_hash(
        size in 65_536_usize..3_000_000,
        seed: u64,
        writes in prop::collection::vec((any::<u32>(), 1_usize..20_000, 0_u8..3), 0..12),
    ) {
        let folder = tempfile::tempdir().unwrap();
        let (old_path, new_path) = (folder.path().join("old"), folder.path().join("new"));
        let mut old = random_bytes(size, seed);
        let (from, to) = (size / 3, size / 2);
        old[from..to].fill(0);
        let (first, all) = scanned(&old, Baseline::Zeroes, &old_path);
        prop_assert_eq!(first.root.0, *blake3::hash(&old).as_bytes());
        let mut rebuilt = vec![0; size];
        apply(&mut rebuilt, &all);
        prop_assert!(rebuilt == old, "from zeroes");

        let mut new = old.clone();
        for (at, length, kind) in writes {
            let start = at as usize % size;
            let end = (start + length).min(size);
            match kind {
                0 => new[start..end].fill(0),
                1 => new[start..end].copy_from_slice(&random_bytes(end - start, u64::from(at))),
                // Rewritten with the same data, which is not a change.
                _ => {}
            }
        }
        let index = HashIndex::open(&old_path).unwrap().unwrap();
        let (second, extents) = scanned(&new, Baseline::Index(&index), &new_path);
        prop_assert_eq!(second.root.0, *blake3::hash(&new).as_bytes());
        check_extents(&extents, size as u64);
        let differ: Vec<u64> = old
            .chunks(4096).zip(new.chunks(4096)).enumerate()
            .filter(|(_, (a, b))| a != b).map(|(block, _)| block as u64).collect();
        let found: Vec<u64> = extents.iter().flat_map(|extent| {
            let (first, end) = extent::block_range(extent);
            first..end
        }).collect();
        prop_assert_eq!(found, differ);
        let mut patched = old;
        apply(&mut patched, &extents);
        prop_assert!(patched == new);
    }

    #[test]
    fn block_hash_index_returns_correct_merkle_hashes_for_every_node_size(size in 65_536_usize..2_000_000, shift in 12_u32..24) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("index");
        let disk = random_bytes(size, 1);
        scanned(&disk, Baseline::None, &path);
        let index = HashIndex::open(&path).unwrap().unwrap();
        let node = 1_usize << shift;
        let expected: Vec<Hash> = disk.chunks(node).enumerate()
            .map(|(at, data)| tree::data_hash(size as u64, (at * node) as u64, data)).collect();
        prop_assert_eq!(&index.node_hashes(node as u64, 0, 16_384).unwrap(), &expected);
        let last = expected.len() as u64 - 1;
        prop_assert_eq!(index.node_hashes(node as u64, last, 5).unwrap(), &expected[last as usize..]);
        prop_assert_eq!(index.compute_root().unwrap(), index.root());
    }

    #[test]
    fn scan_of_grown_disk_sends_everything_beyond_the_old_end(size in 65_536_usize..400_000, more in 1_usize..300_000) {
        let folder = tempfile::tempdir().unwrap();
        let (old_path, new_path) = (folder.path().join("old"), folder.path().join("new"));
        let old = random_bytes(size, 2);
        scanned(&old, Baseline::None, &old_path);
        let mut new = old.clone();
        new.resize(size + more, 0);
        new[size + more / 2..].fill(7);
        let index = HashIndex::open(&old_path).unwrap().unwrap();
        let (report, extents) = scanned(&new, Baseline::Index(&index), &new_path);
        prop_assert_eq!(report.root.0, *blake3::hash(&new).as_bytes());
        check_extents(&extents, (size + more) as u64);
        let mut grown = old;
        grown.resize(size + more, 0xaa);
        apply(&mut grown, &extents);
        prop_assert!(grown == new, "everything past the last whole block is sent, zeroes too");
        // A replica host extends its index with zeroes, and applies the received extents.
        let mut held = HashIndex::open_writable(&old_path).unwrap().unwrap();
        held.grow((size + more) as u64).unwrap();
        for extent in &extents {
            let (first, end) = extent::block_range(extent);
            let hashes: Vec<Hash> =
                (first..end).map(|block| extent::block_hash(extent, (size + more) as u64, block)).collect();
            held.patch(first, &hashes).unwrap();
        }
        prop_assert_eq!(held.compute_root().unwrap(), Some(report.root));
    }
}

#[test]
fn multithreaded_scan_finds_correct_root_hash_and_changed_blocks() {
    let folder = tempfile::tempdir().unwrap();
    let (old_path, new_path) = (folder.path().join("old"), folder.path().join("new"));
    let mut disk = random_bytes((12 << 20) + 5000, 4);
    disk[3 << 20..5 << 20].fill(0);
    let (report, _) = scanned(&disk, Baseline::None, &old_path);
    assert_eq!(report.root.0, *blake3::hash(&disk).as_bytes());
    let mut held = disk.clone();
    let changed: Vec<usize> = (0..3072).filter(|block| block * 7919 % 100 == 0).collect();
    for block in &changed {
        disk[block * 4096 + 9] ^= 1;
    }
    let index = HashIndex::open(&old_path).unwrap().unwrap();
    let (report, extents) = scanned(&disk, Baseline::Index(&index), &new_path);
    assert_eq!(report.root.0, *blake3::hash(&disk).as_bytes());
    assert_eq!(report.changed_bytes, changed.len() as u64 * 4096);
    check_extents(&extents, disk.len() as u64);
    apply(&mut held, &extents);
    assert!(held == disk);
}

#[test]
fn aborted_disk_scan_leaves_no_block_hash_index_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("index");
    let stop = || landfall_proto::Refusal::new(landfall_proto::refusal::Class::Failed, "stopped", "stopped");
    struct AbortingSink(u64);
    impl ExtentSink for AbortingSink {
        fn extent(&mut self, _: Extent) -> Result<(), landfall_proto::Refusal> {
            Ok(())
        }
        fn progress(&mut self, offset: u64) -> Result<(), landfall_proto::Refusal> {
            let stop = landfall_proto::Refusal::new(landfall_proto::refusal::Class::Failed, "stopped", "stopped");
            if offset > self.0 { Err(stop) } else { Ok(()) }
        }
    }
    let disk = MemoryDisk(random_bytes(4 << 20, 1));
    let writer = IndexWriter::create(&path, 4 << 20, BLOCK_BYTES).unwrap();
    let ended = scan(&disk, 0, Baseline::None, writer, &StepClock::default(), &mut AbortingSink(2 << 20));
    assert_eq!(ended.unwrap_err().code, "stopped");
    let writer = IndexWriter::create(&path, 4 << 20, BLOCK_BYTES).unwrap();
    let ended = scan(&disk, 0, Baseline::Zeroes, writer, &StepClock::default(), &mut |_| Err(stop()));
    assert_eq!(ended.unwrap_err().code, "stopped");
    assert!(!path.exists());
}

#[test]
fn corrupt_block_hash_index_is_ignored_and_failed_write_keeps_the_previous_file() {
    let folder = tempfile::tempdir().unwrap();
    let indexes = IndexFolder::open(folder.path()).unwrap();
    let target = "vda".parse().unwrap();
    let disk = random_bytes(300_000, 1);
    let (report, _) = scanned(&disk, Baseline::None, &indexes.fuzzy_path(&target));
    indexes.keep(&target, &report.root).unwrap();
    assert_eq!(indexes.find(&target, &report.root).unwrap().unwrap().root(), Some(report.root));
    assert!(indexes.find(&target, &Root([1; 32])).unwrap().is_none());

    let path = folder.path().join(format!("vda-{}.index", report.root));
    let good = std::fs::read(&path).unwrap();
    for (at, cut) in [(0, good.len()), (9, good.len()), (33, good.len()), (100, good.len()), (4096, 5000), (4096, 3)] {
        let mut bad = good[..cut].to_vec();
        if cut == good.len() {
            bad[at] ^= 1;
        }
        std::fs::write(&path, &bad).unwrap();
        assert!(HashIndex::open(&path).unwrap().is_none(), "byte {at}, cut {cut}");
    }
    std::fs::write(&path, &good).unwrap();

    let content = MemoryDisk(random_bytes(300_000, 2));
    let mut failed = 0;
    for at in 0.. {
        faults::fail_from(Some(at), 28);
        let done = IndexWriter::create(&path, 300_000, BLOCK_BYTES)
            .and_then(|writer| scan(&content, 0, Baseline::None, writer, &StepClock::default(), &mut |_| Ok(())));
        faults::fail_from(None, 0);
        let found = HashIndex::open(&path).unwrap().unwrap().root().unwrap();
        match done {
            Ok(report) => {
                assert_eq!(found, report.root);
                break;
            }
            Err(refusal) => {
                assert_eq!(refusal.code, "disk_full", "{refusal}");
                failed += 1;
            }
        }
    }
    assert!(failed >= 6, "{failed} steps can fail");
    indexes.retain(&[(target, Root([9; 32]))]).unwrap();
    assert!(!path.exists());
}
