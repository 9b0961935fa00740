//! The sparse index of a thin disk equals a dense index, and holes are hashed only once.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::message::data::Extent;

use super::regions::REGION_BYTES;
use crate::image::*;
use landfall_kit::content::{StepClock, random_bytes};

/// A disk that is all holes but for these pieces.
#[derive(Clone)]
struct Thin {
    bytes: u64,
    data: BTreeMap<u64, Vec<u8>>,
}

impl Thin {
    fn piece(&self, offset: u64) -> Option<(u64, &Vec<u8>)> {
        let (start, data) = self.data.range(..=offset).next_back()?;
        (offset - start < data.len() as u64).then_some((*start, data))
    }
}

impl Readable for Thin {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let end = match self.piece(offset) {
            Some((start, data)) => start + data.len() as u64,
            None => self.data.range(offset..).next().map_or(self.bytes, |(start, _)| *start),
        };
        Ok(Stretch { hole: self.piece(offset).is_none(), length: (end - offset).min(max) })
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        for (at, byte) in (offset..).zip(buffer.iter_mut()) {
            *byte = self.piece(at).map_or(0, |(start, data)| data[(at - start) as usize]);
        }
        Ok(())
    }
}

const BYTES: u64 = REGION_BYTES * 9 + 70_000;

/// Data at the start, over the border of two regions, and within the last, short one.
fn thin() -> Thin {
    let at = [(0, 5000), (REGION_BYTES * 3 - 8192, 100_000), (REGION_BYTES * 9 + 4096, 4096)];
    Thin { bytes: BYTES, data: at.into_iter().map(|(at, length)| (at, random_bytes(length, at))).collect() }
}

fn index(disk: &Thin, baseline: Baseline<'_>, path: &Path, sparse: bool) -> (HashIndex, Vec<Extent>) {
    let writer = match sparse {
        true => IndexWriter::create_sparse(path, disk.bytes),
        false => IndexWriter::create(path, disk.bytes, BLOCK_BYTES),
    };
    let mut extents = Vec::new();
    let mut sink = |extent| {
        extents.push(extent);
        Ok(())
    };
    scan(disk, 0, baseline, writer.unwrap(), &StepClock::default(), &mut sink).unwrap();
    (HashIndex::open_writable(path).unwrap().unwrap(), extents)
}

fn same(sparse: &HashIndex, plain: &HashIndex) {
    assert_eq!(sparse.compute_root().unwrap(), plain.compute_root().unwrap());
    for node_bytes in [BLOCK_BYTES, LEAF_BYTES, 1 << 20, REGION_BYTES, 16 << 20, 1 << 30] {
        for first in [0, BYTES / node_bytes / 3, (BYTES - 1) / node_bytes] {
            let ask = |index: &HashIndex| index.node_hashes(node_bytes, first, 3000).unwrap();
            assert!(ask(sparse) == ask(plain), "nodes of {node_bytes} from {first}");
        }
    }
    assert!(sparse.read(1000, 5000).unwrap() == plain.read(1000, 5000).unwrap());
}

#[test]
fn sparse_and_dense_block_hash_indexes_agree_as_the_disk_changes() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let mut disk = thin();
    let (mut sparse, all) = index(&disk, Baseline::Zeroes, &path("sparse"), true);
    let (mut plain, expected) = index(&disk, Baseline::Zeroes, &path("plain"), false);
    assert!(all == expected && sparse.root() == plain.root());
    same(&sparse, &plain);
    // A hole is written, a written region becomes a hole, and one region is unchanged.
    disk.data.insert(REGION_BYTES * 5 + 65_536, random_bytes(9000, 1));
    disk.data.remove(&(REGION_BYTES * 3 - 8192));
    for round in 0..3 {
        let names = [format!("sparse{round}"), format!("plain{round}")].map(|name| path(&name));
        let (new, changed) = index(&disk, Baseline::Index(&sparse), &names[0], true);
        let (reference, expected) = index(&disk, Baseline::Index(&plain), &names[1], false);
        assert!(changed == expected && changed.is_empty() == (round > 0), "round {round}");
        same(&new, &reference);
        // A sender of an earlier version has left a dense index.
        let (from_plain, changed) = index(&disk, Baseline::Index(&plain), &path("later"), true);
        assert!(changed == expected);
        same(&from_plain, &reference);
        (sparse, plain) = (new, reference);
    }
    for index in [&mut sparse, &mut plain] {
        let unknown = vec![index::UNKNOWN; (REGION_BYTES / BLOCK_BYTES - 1) as usize];
        index.patch(REGION_BYTES / BLOCK_BYTES + 2, &unknown).unwrap();
        index.patch(REGION_BYTES * 7 / BLOCK_BYTES + 5, &[[9; 32]; 3]).unwrap();
    }
    same(&sparse, &plain);
    let (_, changed) = index(&disk, Baseline::Index(&sparse), &path("again"), true);
    assert!(changed == index(&disk, Baseline::Index(&plain), &path("again"), false).1 && !changed.is_empty());
}

#[test]
fn unchanged_hole_in_sparse_disk_is_not_rehashed_and_stores_no_block_hashes() {
    let folder = tempfile::tempdir().unwrap();
    let (first, second) = (folder.path().join("first"), folder.path().join("second"));
    let disk = Thin { bytes: 1 << 30, ..thin() };
    let (before, _) = index(&disk, Baseline::None, &first, true);
    let stored = std::fs::metadata(&first).unwrap().blocks() * 512;
    assert!(stored < 256 << 10, "{stored} bytes for 100 KiB on a disk of 1 GiB");
    // Plant a wrong hash for a hole, to show that it is reused and not recomputed.
    let table = File::options().write(true).open(&first).unwrap();
    table.write_all_at(&[7; 32], 4096 + 40 * 5).unwrap();
    let (after, changed) = index(&disk, Baseline::Index(&before), &second, true);
    assert!(changed.is_empty() && after.root() != before.root());
    assert_eq!(after.node_hashes(REGION_BYTES, 5, 1).unwrap(), [[7; 32]]);
    // A resync does not trust the stored hashes.
    let (right, _) = index(&disk, Baseline::Guess(&after), &first, true);
    assert_eq!(right.root(), before.root());
}
