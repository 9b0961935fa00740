//! A thin disk of several sections, from a sender's index of leaves into a real folder.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use landfall_kit::content::{StepClock, random_bytes};
use landfall_proto::Refusal;
use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::DiskSpec;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::parts_tests::Asked;
use crate::folder::ReplicaStore;
use crate::folder::reading::read_back;
use crate::folder::test_primary::{VM, epochs, stage};
use crate::image::extent::Proof;
use crate::image::index::align::Alignment;
use crate::image::*;

const GIB: u64 = 1 << 30;

struct Pair {
    spec: DiskSpec,
    file: File,
    indexes: IndexFolder,
    root: Root,
    written: Blocks,
    sequence: u64,
    store: ReplicaStore,
    folder: tempfile::TempDir,
}

impl Pair {
    fn of(bytes: u64, form: IndexForm) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let spec = DiskSpec { target: "vda".parse().unwrap(), bytes };
        let file = File::create(folder.path().join("disk")).unwrap();
        file.set_len(bytes).unwrap();
        let indexes = IndexFolder::open(&folder.path().join("sender")).unwrap().with_form(form);
        let root = indexes.keep_zeroes(&spec.target, bytes).unwrap();
        let store = ReplicaStore::open(&folder.path().join("replica"), VM).unwrap();
        Self { spec, file, indexes, root, written: Blocks::all(bytes), sequence: 0, store, folder }
    }

    fn disk(&self) -> Source {
        let DiskSpec { target, bytes } = self.spec.clone();
        Source::open(&Image { target, path: self.folder.path().join("disk"), format: ImageFormat::Raw, bytes }).unwrap()
    }

    fn index(&self) -> HashIndex {
        self.indexes.retain(&[(self.spec.target.clone(), self.root)]).unwrap();
        self.indexes.find(&self.spec.target, &self.root).unwrap().unwrap()
    }

    fn write(&mut self, range: Range<u64>) {
        let data = random_bytes((range.end - range.start) as usize, range.start + self.sequence);
        self.file.write_all_at(&data, range.start).unwrap();
        self.written.insert(range);
    }

    /// Creates a point, and returns the number of data bytes sent.
    fn cycle(&mut self, stays: bool) -> Result<u64, Refusal> {
        let base = self.store.admit(&epochs(), std::slice::from_ref(&self.spec), &[])?.newest;
        let index = self.index();
        assert_eq!(cut_end_outside(&self.disk(), &index, &self.written)?, None);
        let mut update = self.indexes.begin_update(&self.spec.target, &index)?;
        let mut extents = Vec::new();
        let take = |extent| {
            extents.push(extent);
            Ok(())
        };
        let mut budget = Budget::new(u64::MAX, u64::MAX);
        scan_part(
            &self.disk(),
            0,
            &self.written,
            &mut update,
            &mut budget,
            &mut Proven { proof: Proof::Blocks, take },
        )?;
        self.root = self.indexes.keep_update(&self.spec.target, update)?;
        self.written = Blocks::default();
        self.sequence += 1;
        let disks = vec![(self.spec.clone(), self.root)];
        let tip = Tip { sequence: self.sequence, root: tree::content_root_of(&disks) };
        let set = ChangeSet {
            base,
            tip,
            disks,
            taken_at: UnixMillis(0),
            consistency: Consistency::Crash,
            stays,
            resume_at: 0,
            descent: Default::default(),
            comparison: Default::default(),
        };
        stage(&mut self.store, &set, &extents)?;
        self.store.commit().map(|_| extents.iter().map(extent::data_length).sum())
    }

    /// Discards the index, and finds the differences by a resync.
    fn compare(&mut self, distrusts_prints: bool) {
        let writer = self.indexes.begin(&self.spec.target, self.spec.bytes).unwrap();
        self.root = scan(&self.disk(), 0, Baseline::None, writer, &StepClock::default(), &mut |_| Ok(())).unwrap().root;
        self.indexes.keep(&self.spec.target, &self.root).unwrap();
        self.store.admit(&epochs(), std::slice::from_ref(&self.spec), &[]).unwrap();
        let index = self.index();
        let mut update = self.indexes.begin_update(&self.spec.target, &index).unwrap();
        let mut host = Asked { store: &mut self.store, disk: &self.spec.target };
        let mut alignment = Alignment::new(&mut host);
        alignment.distrusts_prints = distrusts_prints;
        assert!(alignment.step(&mut update, u64::MAX).unwrap());
        self.written = alignment.differing;
        self.root = self.indexes.keep_update(&self.spec.target, update).unwrap();
    }

    /// Replaces the index with the version that another host would receive.
    fn lend(&mut self) {
        let index = self.index();
        let mut writer = self.indexes.begin(&self.spec.target, self.spec.bytes).unwrap();
        let mut next = Some(0);
        while let Some(first) = next {
            next = writer.push_part(first, &index.part(first).unwrap()).unwrap();
        }
        assert_eq!(writer.finish().unwrap(), self.root);
        self.indexes.keep(&self.spec.target, &self.root).unwrap();
    }

    fn convert(&mut self) {
        self.indexes = self.indexes.clone().with_form(IndexForm::Leaves);
        self.indexes.convert(&self.spec.target, &self.index()).unwrap();
    }

    /// Checks the root against a full read without an index, and each point against its files.
    fn check(&self) {
        assert_eq!(read_back::compute_root(&self.disk(), &mut |_, _| Ok(())).unwrap(), Some(self.root.0));
        assert_eq!(self.index().compute_root().unwrap(), Some(self.root));
        for point in &self.store.manifest().points {
            assert!(read_back::open_valid_leaves(self.store.layout(), &point.disks[0]).is_some());
            assert_eq!(self.store.pin(Some(point.sequence)).unwrap().examine(false, &mut |_, _| Ok(())).unwrap(), []);
        }
    }
}

#[test]
fn sender_and_replica_agree_on_root_hash_after_random_operations() {
    let seeds = if std::env::var_os("LANDFALL_LONG").is_some() { 100 } else { 8 };
    for seed in 0..seeds {
        let mut random = StdRng::seed_from_u64(seed);
        let bytes = [GIB, GIB + 512, 2 * GIB, 3 * GIB + (5 << 20) + 70_144][seed as usize % 4];
        let mut pair = Pair::of(bytes, if seed % 3 == 0 { IndexForm::Blocks } else { IndexForm::Leaves });
        pair.store.set_recovery_points(random.random_range(0..3)).unwrap();
        pair.cycle(true).unwrap();
        for step in 0..14 {
            let bytes = pair.spec.bytes;
            for _ in 0..random.random_range(0..4) {
                // Near the borders of sections, and the disk's end.
                let border = (random.random_range(0..5) * GIB).min(bytes);
                let start = (border + random.random_range(0..400_000)).saturating_sub(200_000).min(bytes - 1);
                pair.write(start..bytes.min(start + random.random_range(1..150_000)));
            }
            let drawn = random.random_range(0..10);
            println!("seed {seed}, step {step}: {drawn}");
            match drawn {
                0 | 1 => {
                    let start = random.random_range(0..bytes.div_ceil(GIB)) * GIB;
                    file_system::holes::punch(&pair.file, start, GIB).unwrap();
                    pair.written.insert(start..bytes.min(start + GIB));
                }
                2 => pair.compare(random.random()),
                3 => pair.lend(),
                4 | 5 if pair.index().form() == IndexForm::Blocks => pair.convert(),
                6 if bytes < 4 * GIB => {
                    pair.spec.bytes += [512, GIB][random.random_range(0..2)];
                    pair.file.set_len(pair.spec.bytes).unwrap();
                    pair.compare(false);
                }
                _ => {}
            }
            pair.cycle(random.random_bool(0.3)).unwrap();
            pair.check();
        }
    }
}

#[test]
fn compact_block_hash_index_takes_under_2_gib_per_tib_and_still_detects_single_changed_blocks() {
    const DATA: u64 = 64 << 20;
    let mut pair = Pair::of(3 * GIB, IndexForm::Blocks);
    pair.write(GIB..GIB + DATA);
    pair.write(GIB + DATA..GIB + 2 * DATA);
    pair.cycle(true).unwrap();
    pair.convert();
    let stored = pair.index().stored_bytes().unwrap();
    assert!(stored <= 2 * DATA / 512, "{stored} bytes");
    (0..100).map(|number| GIB + number * 77 * BLOCK_BYTES).for_each(|at| pair.write(at..at + BLOCK_BYTES));
    pair.written = Blocks::all(pair.spec.bytes);
    assert_eq!(pair.cycle(true), Ok(100 * BLOCK_BYTES));
    pair.check();
}

#[test]
fn block_fingerprint_collision_never_produces_an_incorrect_recovery_point() {
    // Forge a collision: set the stored fingerprint of block 1 to that of its new content.
    let mislead = |pair: &Pair| {
        let mut block = [0; 4096];
        pair.disk().read_at(4096, &mut block).unwrap();
        let index = File::options().write(true).open(pair.index().path()).unwrap();
        index.write_all_at(&tree::data_hash(pair.spec.bytes, 4096, &block)[..5], 4096 + 32 + 5).unwrap();
    };
    let mut pair = Pair::of(1 << 20, IndexForm::Leaves);
    pair.write(0..1 << 20);
    pair.cycle(true).unwrap();

    pair.write(4096..8192);
    mislead(&pair);
    assert_eq!(pair.cycle(true), Ok(LEAF_BYTES), "no other fingerprint differs");

    pair.write(0..8192);
    mislead(&pair);
    assert_eq!(pair.cycle(true).unwrap_err().code, "root_mismatch");
    pair.compare(true);
    assert_eq!(pair.cycle(true), Ok(LEAF_BYTES));
    pair.check();
}
