//! An index that is updated in place equals the index from a full scan. After a crash it is in either the old or the
//! new state.

use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::Extent;
use proptest::prelude::*;

use super::regions::{self, REGION_BYTES, Region};
use super::{HASH_BYTES, V2_SPARSE, encode_header};
use crate::image::durable::faults;
use crate::image::test_disk::MemoryDisk;
use crate::image::*;
use landfall_kit::content::{StepClock, random_bytes};

fn vda() -> DiskTarget {
    "vda".parse().unwrap()
}

fn root(disk: &[u8]) -> Root {
    Root(*blake3::hash(disk).as_bytes())
}

/// An index of `disk` in `folder`, kept under its root.
fn whole_scan(folder: &IndexFolder, disk: &[u8]) -> Root {
    let writer = folder.begin(&vda(), disk.len() as u64).unwrap();
    let found = scan(&MemoryDisk(disk.to_vec()), 0, Baseline::None, writer, &StepClock::default(), &mut |_| Ok(()));
    let root = found.unwrap().root;
    folder.keep(&vda(), &root).unwrap();
    root
}

/// Updates `index` to `disk`, in which `ranges` may have changed. Returns the new root and the differing extents.
fn update(folder: &IndexFolder, index: &HashIndex, disk: &[u8], ranges: &[Range<u64>]) -> (Root, Vec<Extent>) {
    let (mut update, mut extents) = (folder.begin_update(&vda(), index).unwrap(), Vec::new());
    let mut sink = |extent| {
        extents.push(extent);
        Ok(())
    };
    let delta = scan_ranges(&MemoryDisk(disk.to_vec()), 0, ranges, &mut update, &mut sink).unwrap();
    assert!(delta.read_bytes <= ranges.iter().map(|range| range.end - range.start).sum::<u64>());
    (folder.keep_update(&vda(), update).unwrap(), extents)
}

fn hashes(index: &HashIndex) -> Vec<super::entry::Entry> {
    index.entries(0, u64::MAX).unwrap()
}

/// Converts the index at `path` to the format of the previous version.
fn convert_to_previous_format(path: &Path, bytes: u64, root: Root) {
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    for (number, region) in (0..).zip(Region::read(&file, 0, regions::count(bytes)).unwrap()) {
        if region.hole_hash().is_none() {
            Region::with_data([0; 32]).write(&file, number).unwrap();
        }
    }
    file.write_all_at(&encode_header(V2_SPARSE, BLOCK_BYTES, bytes, Some(root)), 0).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn block_hash_index_updated_in_place_equals_one_built_by_full_disk_scan(
        size in 65_536_usize..14_000_000,
        hole in any::<(u32, u32)>(),
        stored in 0_u8..3,
        form in prop::sample::select(vec![IndexForm::Blocks, IndexForm::Leaves, IndexForm::Leaves]),
        rounds in prop::collection::vec(prop::collection::vec((any::<u32>(), 1_usize..200_000, 0_u8..3), 0..5), 1..4),
    ) {
        let temporary = tempfile::tempdir().unwrap();
        let folder = IndexFolder::open(temporary.path()).unwrap();
        let mut disk = random_bytes(size, 1);
        let (from, to) = (hole.0 as usize % size, hole.1 as usize % size);
        disk[from.min(to)..from.max(to)].fill(0);
        let mut now = whole_scan(&folder, &disk);
        let path = temporary.path().join(format!("vda-{now}.index"));
        match stored {
            0 => convert_to_previous_format(&path, size as u64, now),
            1 => {
                let writer = IndexWriter::create(&path, size as u64, BLOCK_BYTES).unwrap();
                let content = MemoryDisk(disk.clone());
                scan(&content, 0, Baseline::None, writer, &StepClock::default(), &mut |_| Ok(())).unwrap();
            }
            _ => {}
        }
        let folder = folder.with_form(form);
        if form == IndexForm::Leaves {
            folder.convert(&vda(), &folder.find(&vda(), &now).unwrap().unwrap()).unwrap();
        }
        for writes in rounds {
            let (before, mut ranges) = (disk.clone(), Ranges::new(size as u64));
            for (at, length, kind) in writes {
                let start = at as usize % size;
                let end = (start + length).min(size);
                match kind {
                    0 => disk[start..end].fill(0),
                    1 => disk[start..end].copy_from_slice(&random_bytes(end - start, u64::from(at))),
                    // Rewritten with the same data.
                    _ => {}
                }
                ranges.push(start as u64 / 65_536 * 65_536..(end as u64).next_multiple_of(65_536).min(size as u64));
            }
            let index = folder.find_to_update(&vda(), &now).unwrap().unwrap();
            let (found, extents) = update(&folder, &index, &disk, &ranges.finish());
            prop_assert_eq!(found, root(&disk));
            let sent: Vec<u64> = extents.iter().flat_map(|extent| {
                let (first, end) = extent::block_range(extent);
                first..end
            }).collect();
            let differ: Vec<u64> = before.chunks(4096).zip(disk.chunks(4096)).zip(0..)
                .filter(|((a, b), _)| a != b).map(|(_, block)| block).collect();
            prop_assert_eq!(sent, differ);
            // The old index remains available until the new one is requested.
            prop_assert_eq!(hashes(&folder.find(&vda(), &now).unwrap().unwrap()), hashes(&index));
            folder.retain(&[(vda(), found)]).unwrap();
            let kept: Vec<_> = std::fs::read_dir(temporary.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
            prop_assert_eq!(kept, [temporary.path().join(format!("vda-{found}.index"))]);
            let index = folder.find(&vda(), &found).unwrap().unwrap();
            let elsewhere = tempfile::tempdir().unwrap();
            let reference = IndexFolder::open(elsewhere.path()).unwrap().with_form(form);
            whole_scan(&reference, &disk);
            let reference = reference.find(&vda(), &found).unwrap().unwrap();
            prop_assert!(hashes(&index) == hashes(&reference));
            prop_assert_eq!(index.compute_root().unwrap(), Some(found));
            now = found;
        }
    }
}

/// Returns the old and new content of a disk of three regions, one of which is a hole.
fn two_contents() -> (Vec<u8>, Vec<u8>, Vec<Range<u64>>) {
    let region = REGION_BYTES as usize;
    let mut old = random_bytes(region * 3 + 9000, 4);
    old[region..region * 2].fill(0);
    let mut new = old.clone();
    let writes = [5000, region + 70_000, region * 3 + 8500];
    writes.iter().for_each(|at| new[*at] ^= 1);
    let ranges = writes.map(|at| at as u64 / 4096 * 4096..(at as u64 / 4096 + 1) * 4096);
    (old, new, ranges.to_vec())
}

/// Overwrites the hashes of the differing blocks in a partly updated index, since a power cut may preserve any subset
/// of them.
fn tear(folder: &Path, ranges: &[Range<u64>], bytes: u64) -> bool {
    let partly = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let partly: Vec<_> = partly.filter(|path| path.extension().is_some_and(|end| end == "partly")).collect();
    for path in &partly {
        let file = File::options().write(true).open(path).unwrap();
        let blocks = 4096 + regions::table_bytes(bytes);
        for range in ranges {
            file.write_all_at(&[0xee; 32], blocks + range.start / BLOCK_BYTES * HASH_BYTES).unwrap();
        }
        file.write_all_at(&[0xdd; 40], regions::entry_offset(1)).unwrap();
    }
    !partly.is_empty()
}

#[test]
fn block_hash_index_update_is_atomic_wherever_it_is_interrupted() {
    let (old, new, ranges) = two_contents();
    let (mut ended, mut torn) = (0, 0);
    for at in 0.. {
        let temporary = tempfile::tempdir().unwrap();
        let folder = IndexFolder::open(temporary.path()).unwrap();
        let before = whole_scan(&folder, &old);
        let index = folder.find_to_update(&vda(), &before).unwrap().unwrap();
        let (expected, after) = (hashes(&index), root(&new));
        // Every step from this one on fails, as if the agent had been killed there.
        faults::fail_from(Some(at), 5);
        let mut noted = false;
        let done = folder.begin_update(&vda(), &index).and_then(|mut update| {
            scan_ranges(&MemoryDisk(new.clone()), 0, &ranges, &mut update, &mut |_| Ok(()))?;
            assert_eq!(folder.keep_update(&vda(), update)?, after);
            noted = true;
            // The point is acknowledged from here on.
            folder.retain(&[(vda(), after)])
        });
        faults::fail_from(None, 0);
        torn += u32::from(tear(temporary.path(), &ranges, new.len() as u64));
        let folder = IndexFolder::open(temporary.path()).unwrap();
        if noted {
            let found = folder.find(&vda(), &after).unwrap().unwrap();
            assert_eq!((found.root(), found.compute_root().unwrap()), (Some(after), Some(after)), "step {at}");
            assert_eq!(found.read(0, 2).unwrap()[1], tree::data_hash(new.len() as u64, 4096, &new[4096..8192]));
            folder.retain(&[(vda(), after)]).unwrap();
            assert_eq!(std::fs::read_dir(temporary.path()).unwrap().count(), 1, "step {at}");
        } else {
            assert!(hashes(&folder.find(&vda(), &before).unwrap().unwrap()) == expected, "step {at}");
        }
        if done.is_ok() {
            break;
        }
        ended += 1;
    }
    assert!(ended >= 12 && torn >= 5, "{ended} steps, {torn} of them in the middle of the index");
}

#[test]
fn damaged_or_abandoned_redo_log_leaves_block_hash_index_unchanged() {
    let (old, new, ranges) = two_contents();
    let temporary = tempfile::tempdir().unwrap();
    let folder = IndexFolder::open(temporary.path()).unwrap();
    let before = whole_scan(&folder, &old);
    let index = folder.find(&vda(), &before).unwrap().unwrap();
    let (after, _) = update(&folder, &index, &new, &ranges);
    let log = temporary.path().join(format!("vda-{after}.redo"));
    let good = std::fs::read(&log).unwrap();
    for at in [0, 9, 45, 100, good.len() / 2, good.len() - 1] {
        let mut bad = good.clone();
        bad[at] ^= 1;
        for bytes in [&bad[..], &good[..at]] {
            std::fs::write(&log, bytes).unwrap();
            assert!(folder.find(&vda(), &after).unwrap().is_none(), "byte {at}");
            assert!(hashes(&folder.find(&vda(), &before).unwrap().unwrap()) == hashes(&index), "byte {at}");
        }
    }
    // The update is abandoned, and the old index remains valid.
    std::fs::write(&log, &good).unwrap();
    folder.retain(&[(vda(), before)]).unwrap();
    assert!(!log.exists() && folder.find(&vda(), &before).unwrap().is_some());
}

#[test]
fn few_writes_to_large_disk_produce_small_redo_log_for_block_hash_index() {
    /// A 100 GiB disk that reports zeroes everywhere, except for one byte in each tenth.
    struct Large;
    const BYTES: u64 = 100 << 30;
    impl Readable for Large {
        fn bytes(&self) -> u64 {
            BYTES
        }
        fn span_at(&self, _: u64, max: u64) -> Result<Stretch, landfall_proto::Refusal> {
            Ok(Stretch { hole: false, length: max })
        }
        fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), landfall_proto::Refusal> {
            buffer.fill((offset / (BYTES / 10)) as u8 + 1);
            Ok(())
        }
    }
    let temporary = tempfile::tempdir().unwrap();
    let folder = IndexFolder::open(temporary.path()).unwrap();
    let mut writer = folder.begin(&vda(), BYTES).unwrap();
    // The hashes of the holes do not matter here, and computing them would take minutes.
    (0..BYTES / REGION_BYTES).for_each(|_| writer.push_hole([7; 32]).unwrap());
    let before = writer.finish().unwrap();
    folder.keep(&vda(), &before).unwrap();
    let index = folder.find_to_update(&vda(), &before).unwrap().unwrap();
    let ranges: Vec<_> = (0..10).map(|tenth| tenth * (BYTES / 10)).map(|at| at..at + 65_536).collect();
    let mut update = folder.begin_update(&vda(), &index).unwrap();
    let delta = scan_ranges(&Large, 0, &ranges, &mut update, &mut |_| Ok(())).unwrap();
    assert_eq!(delta, Delta { read_bytes: 655_360, changed_bytes: 655_360 });
    let after = folder.keep_update(&vda(), update).unwrap();
    let log = temporary.path().join(format!("vda-{after}.redo"));
    let length = std::fs::metadata(&log).unwrap().len();
    assert!(length < 400_000, "{length} bytes");
    let index = folder.find(&vda(), &after).unwrap().unwrap();
    assert!(after != before && index.compute_root().unwrap() == Some(after));
}
