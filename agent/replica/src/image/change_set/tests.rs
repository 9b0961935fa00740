//! Change sets on disk: written, read back from anywhere, torn at every byte.

use std::path::Path;

use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::{ChangeSet, Content, Extent, Tip};
use landfall_proto::message::part;
use landfall_proto::model::Compression;
use landfall_proto::model::DiskSpec;
use proptest::prelude::*;

use super::*;
use crate::image::durable::faults;
use crate::image::extent;
use crate::pack::Packer;
use landfall_kit::content::random_bytes;

fn change_set() -> ChangeSet {
    ChangeSet {
        base: None,
        tip: Tip { sequence: 7, root: Root([9; 32]) },
        disks: vec![(DiskSpec { target: "vda".parse().unwrap(), bytes: 1 << 20 }, Root([3; 32]))],
        taken_at: UnixMillis(1),
        consistency: Consistency::Crash,
        stays: true,
        resume_at: 0,
        descent: Default::default(),
        comparison: Default::default(),
    }
}

fn some_extents() -> Vec<Extent> {
    vec![
        extent::data(0, 0, random_bytes(512, 1)),
        Extent { disk: 0, offset: 4096, content: Content::Zero(1 << 30) },
        extent::data(1, 0, random_bytes(700, 2)),
        Extent { disk: 2, offset: 8192, content: Content::Zero(4096) },
        extent::data(2, 65_536, random_bytes(300, 3)),
    ]
}

fn read_from(path: &Path, first: u64) -> Vec<Extent> {
    let mut reader = ChangeSetReader::open(path).unwrap();
    reader.skip_to(first).unwrap();
    std::iter::from_fn(|| reader.next_extent().unwrap()).collect()
}

fn written(path: &Path, extents: &[Extent]) -> Vec<u8> {
    let mut writer = ChangeSetWriter::create(path, None).unwrap();
    extents.iter().for_each(|extent| writer.append(extent).unwrap());
    writer.seal(Some(&change_set())).unwrap();
    assert!(writer.append(&extents[0]).is_err(), "a sealed file must reject appends");
    std::fs::read(path).unwrap()
}

#[test]
fn change_set_can_be_read_starting_at_any_extent() {
    let folder = tempfile::tempdir().unwrap();
    let (path, extents) = (folder.path().join("spool"), some_extents());
    written(&path, &extents);
    for first in 0..=extents.len() {
        assert_eq!(read_from(&path, first as u64), extents[first..]);
    }
    let found = inspect(&path).unwrap();
    assert!(found.complete && found.change_set == Some(change_set()));
    let mut reader = ChangeSetReader::open(&path).unwrap();
    assert_eq!(reader.first_of(2).unwrap().as_ref(), Some(&extents[3]));
    assert_eq!(ChangeSetReader::open(&path).unwrap().first_of(3).unwrap(), None);
}

#[test]
fn torn_change_set_keeps_its_complete_extents_and_can_be_resumed() {
    let folder = tempfile::tempdir().unwrap();
    let (path, extents) = (folder.path().join("log"), some_extents());
    let bytes = written(&path, &extents);
    let mut ends = vec![HEADER_BYTES];
    for extent in &extents {
        let payload = if let Content::Data(data, _) = &extent.content { data.len() } else { 0 };
        ends.push(ends.last().unwrap() + (RECORD_HEADER_BYTES + payload) as u64);
    }
    for cut in HEADER_BYTES..bytes.len() as u64 {
        let whole = ends.iter().filter(|end| **end <= cut).count() - 1;
        // Tear the file by truncating it or by zeroing its end: a file system may do either in a crash.
        for keep_length in [false, true] {
            let mut torn = bytes[..cut as usize].to_vec();
            torn.resize(if keep_length { bytes.len() } else { torn.len() }, 0);
            // The zeroed bytes may have been zero already.
            let same = torn == bytes;
            std::fs::write(&path, &torn).unwrap();
            let found = inspect(&path).unwrap();
            assert_eq!(found.complete, same, "cut at {cut}");
            if !same {
                assert!(found.counts.extents as usize >= whole, "cut at {cut}");
                assert_eq!(read_from(&path, 0), extents[..found.counts.extents as usize], "cut at {cut}");
            }
        }
    }
    for whole in 0..extents.len() {
        std::fs::write(&path, &bytes[..ends[whole] as usize + 10]).unwrap();
        let (mut writer, found) = ChangeSetWriter::resume(&path, u64::MAX).unwrap();
        assert_eq!((found.counts.extents as usize, found.complete), (whole, false));
        extents[whole..].iter().for_each(|extent| writer.append(extent).unwrap());
        writer.seal(None).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
    }
    let (writer, _) = ChangeSetWriter::resume(&path, 2).unwrap();
    assert_eq!(writer.counts().extents, 2);
    drop(writer);
    assert_eq!(read_from(&path, 0), extents[..2]);
}

#[test]
fn change_set_with_truncated_header_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    let bytes = written(&path, &some_extents());
    for cut in 0..FIXED_HEADER_BYTES + 50 {
        std::fs::write(&path, &bytes[..cut]).unwrap();
        assert_eq!(inspect(&path).unwrap_err().code, "bad_change_set", "cut at {cut}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]
    #[test]
    fn change_set_with_a_flipped_bit_is_readable_only_up_to_the_damaged_extent(at in 0_usize..3000, bit in 0_u8..8) {
        let folder = tempfile::tempdir().unwrap();
        let (path, extents) = (folder.path().join("log"), some_extents());
        let mut bytes = written(&path, &extents);
        let at = HEADER_BYTES as usize + at % (bytes.len() - HEADER_BYTES as usize);
        bytes[at] ^= 1 << bit;
        std::fs::write(&path, &bytes).unwrap();
        let found = inspect(&path).unwrap();
        prop_assert!(!found.complete);
        let mut sealed = ChangeSetReader::open_sealed(&path).unwrap();
        let read = std::iter::from_fn(|| sealed.next_extent().transpose()).collect::<Result<Vec<_>, _>>();
        prop_assert_eq!(read.unwrap_err().code, "damaged");
        prop_assert_eq!(&read_from(&path, 0)[..], &extents[..found.counts.extents as usize]);
    }
}

#[test]
fn change_set_file_round_trips_extents_and_detects_damage_with_per_extent_or_per_block_hashes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("spool");
    for data in [b"text ".repeat(4096), random_bytes(20_480, 1)] {
        let by_bytes = extent::data(0, 8192, data.clone());
        let by_blocks = Extent {
            content: Content::Data(data, extent::hash_from_blocks(&extent::hash_blocks(&by_bytes))),
            ..by_bytes
        };
        assert!(
            extent::check(&Extent { offset: 0, ..by_blocks.clone() }, &[1 << 20]).is_err(),
            "the extent is invalid at another offset"
        );
        for extent in [by_bytes, by_blocks] {
            extent::check(&extent, &[1 << 20]).unwrap();
            let carried = Packer::new(Compression::Auto).pack(extent.clone());
            let mut writer = ChangeSetWriter::create(&path, None).unwrap();
            writer.append_carried(&carried).unwrap();
            writer.seal(Some(&change_set())).unwrap();
            assert!(inspect(&path).unwrap().complete);
            assert_eq!(ChangeSetReader::open(&path).unwrap().next_carried(), Ok(Some(carried)));
            assert_eq!(ChangeSetReader::open(&path).unwrap().next_extent(), Ok(Some(extent)));

            let mut bytes = std::fs::read(&path).unwrap();
            bytes[HEADER_BYTES as usize + RECORD_HEADER_BYTES + 13] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            assert!(!inspect(&path).unwrap().complete);
        }
    }
}

#[test]
fn change_set_file_written_without_fsync_counts_as_complete_only_if_no_page_was_lost() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("spool");
    let mut writer = ChangeSetWriter::create(&path, None).unwrap().unsynced();
    let mut packer = Packer::new(Compression::Auto);
    let half_zeroes = random_bytes(65_536, 2).chunks(64).flat_map(|chunk| [chunk, &[0; 64]].concat()).collect();
    for (offset, data) in [(0, random_bytes(65_536, 1)), (1 << 19, half_zeroes)] {
        let hash = *blake3::hash(&data).as_bytes();
        writer.append_carried(&packer.pack(Extent { disk: 0, offset, content: Content::Data(data, hash) })).unwrap();
    }
    writer.seal(Some(&change_set())).unwrap();
    let is_sendable = || inspect(&path).is_ok_and(|spool| spool.complete && spool.change_set == Some(change_set()));
    assert!(is_sendable());
    let whole = std::fs::read(&path).unwrap();
    for start in (0..whole.len()).step_by(4096) {
        let mut damaged = whole.clone();
        damaged[start..whole.len().min(start + 4096)].fill(0);
        std::fs::write(&path, &damaged).unwrap();
        assert_eq!(is_sendable(), damaged == whole, "the page at {start}");
    }
}

#[test]
fn change_set_file_is_synced_unless_it_is_a_spool_that_repeats_the_previous_recovery_point() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("spool");
    let count_syncs = |base: Option<Tip>, extents: &[Extent], is_spool: bool| {
        let set = ChangeSet { base, ..change_set() };
        let mut writer = ChangeSetWriter::create(&path, (!is_spool).then_some(&set)).unwrap();
        extents.iter().for_each(|extent| writer.append(extent).unwrap());
        faults::fail_from(None, 0);
        writer.seal(is_spool.then_some(&set)).unwrap();
        assert!(inspect(&path).unwrap().complete);
        faults::names().iter().filter(|name| name.starts_with("sync")).count()
    };
    let same = Tip { sequence: 6, root: change_set().tip.root };
    assert_eq!(count_syncs(Some(same), &[], true), 0);
    assert_eq!(count_syncs(Some(same), &[], false), 2, "a second copy acknowledges its redo log");
    assert_eq!(count_syncs(Some(same), &some_extents(), true), 2);
    assert_eq!(count_syncs(Some(Tip { root: Root([8; 32]), ..same }), &[], true), 2, "a disk was removed");
    let last_part = Tip { sequence: part::next_number(7, None), ..same };
    assert_eq!(count_syncs(Some(last_part), &[], true), 2, "no earlier point has the content of the parts");
    assert_eq!(count_syncs(None, &[], true), 2);
}
