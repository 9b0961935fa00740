//! A fake primary for tests, whose in-memory disks are scanned and sent like real ones.

use std::collections::BTreeMap;
use std::fs::{File, FileTimes};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Epoch, Fingerprint, Root, SenderEpoch, UnixMillis, VmId};
use landfall_proto::message::control::{Consistency, Point};
use landfall_proto::message::data::{ChangeSet, Extent, Tip};
use landfall_proto::message::part::next_number;
use landfall_proto::model::DiskSpec;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Begun, Epochs, ReplicaStore};
use crate::image::durable::faults;
use crate::image::index::align::{Alignment, ReplicaHost};
use crate::image::test_disk::MemoryDisk;
use crate::image::tree::content_root_of;
use crate::image::{
    BLOCK_BYTES, Baseline, Budget, Hash, HashIndex, IndexFolder, IndexForm, IndexWriter, Question, content_root, scan,
    scan_part,
};
use landfall_kit::content::{StepClock, random_bytes};

/// The VM id used by all tests.
pub(crate) const VM: VmId = VmId(uuid::Uuid::from_u128(0x6f1c_2a52));

pub(crate) fn epochs() -> Epochs {
    let cluster = Fingerprint([0xa1; 32]);
    Epochs { assignment: Epoch::from_number(7), cluster, sender: SenderEpoch::from_number(3) }
}

/// A VM's disks, and their content at every point that was sent.
pub(crate) struct Primary {
    pub(crate) disks: Vec<(DiskTarget, Vec<u8>)>,
    /// The disk contents at each point, by sequence number.
    pub(crate) history: BTreeMap<u64, Vec<(DiskTarget, Vec<u8>)>>,
    pub(crate) sequence: u64,
    /// Every nth change set has `stays` set.
    pub(crate) stays_every: u64,
    random: StdRng,
    scratch: PathBuf,
}

impl Primary {
    pub(crate) fn new(scratch: &Path, sizes: &[usize], seed: u64) -> Self {
        std::fs::create_dir_all(scratch).unwrap();
        let disks = sizes.iter().enumerate().map(|(at, size)| {
            let mut content = vec![0; *size];
            content[..*size / 2].copy_from_slice(&random_bytes(*size / 2, seed + at as u64));
            (format!("vd{}", char::from(b'a' + at as u8)).parse().unwrap(), content)
        });
        Self {
            disks: disks.collect(),
            history: BTreeMap::new(),
            sequence: 0,
            stays_every: 1,
            random: StdRng::seed_from_u64(seed),
            scratch: scratch.to_owned(),
        }
    }

    pub(crate) fn specs(&self) -> Vec<DiskSpec> {
        self.disks.iter().map(|(target, data)| DiskSpec { target: target.clone(), bytes: data.len() as u64 }).collect()
    }

    /// Makes random writes to each disk: mostly small, some long, some of zeroes.
    pub(crate) fn write(&mut self) {
        for (_, data) in &mut self.disks {
            for _ in 0..self.random.random_range(0..8) {
                let start = self.random.random_range(0..data.len());
                let long = self.random.random_bool(0.2);
                let end = (start + self.random.random_range(1..if long { 300_000 } else { 5000 })).min(data.len());
                if self.random.random_bool(0.3) {
                    data[start..end].fill(0);
                } else {
                    data[start..end].copy_from_slice(&random_bytes(end - start, self.random.random()));
                }
            }
        }
    }

    pub(crate) fn index(&self, name: &str, data: &[u8]) -> (HashIndex, Root) {
        let path = self.scratch.join(name);
        let writer = IndexWriter::create(&path, data.len() as u64, BLOCK_BYTES).unwrap();
        let disk = MemoryDisk(data.to_vec());
        let report = scan(&disk, 0, Baseline::None, writer, &StepClock::default(), &mut |_| Ok(())).unwrap();
        (HashIndex::open(&path).unwrap().unwrap(), report.root)
    }

    /// Returns the next change set, based on `base`, and its extents.
    pub(crate) fn next_set(&mut self, base: Option<Tip>) -> (ChangeSet, Vec<Extent>) {
        let set = self.record_set(base);
        let extents = self.extents_of(&set);
        (set, extents)
    }

    /// Returns the next part of the transfer that ends with `closing`, and its extents.
    pub(crate) fn next_part(&self, closing: &ChangeSet) -> (ChangeSet, Vec<Extent>) {
        let mut part = closing.clone();
        part.tip.sequence = next_number(closing.tip.sequence, closing.base);
        for ((_, root), (_, data)) in part.disks.iter_mut().zip(self.content_at(part.tip)) {
            *root = Root(*blake3::hash(&data).as_bytes());
        }
        part.tip.root = content_root_of(&part.disks);
        let extents = self.extents_of(&part);
        (part, extents)
    }

    /// Returns the disk contents at `tip`. A part differs from its final point in a few blocks.
    fn content_at(&self, tip: Tip) -> Vec<(DiskTarget, Vec<u8>)> {
        let mut disks = self.history[&tip.point_number()].clone();
        for (_, data) in disks.iter_mut().filter(|_| tip.is_part()) {
            data[5000..20_000].fill(tip.sequence as u8 + 1);
        }
        disks
    }

    /// Returns the extents that turn the base of `set` into its tip.
    pub(crate) fn extents_of(&self, set: &ChangeSet) -> Vec<Extent> {
        let mut extents = Vec::new();
        for (at, (target, data)) in self.content_at(set.tip).iter().enumerate() {
            let before = set.base.and_then(|tip| self.content_at(tip).into_iter().find(|(name, _)| name == target));
            // A smaller disk is a new one.
            let before = before.filter(|(_, before)| before.len() <= data.len());
            let known = before.map(|(_, before)| self.index("before", &before).0);
            let baseline = known.as_ref().map_or(Baseline::Zeroes, Baseline::Index);
            let path = self.scratch.join("now");
            let writer = IndexWriter::create(&path, data.len() as u64, BLOCK_BYTES).unwrap();
            let disk = MemoryDisk(data.clone());
            let mut sink = |extent| {
                extents.push(extent);
                Ok(())
            };
            scan(&disk, at as u16, baseline, writer, &StepClock::default(), &mut sink).unwrap();
        }
        extents
    }

    /// Records the current content as the next point and returns its change set.
    pub(crate) fn record_set(&mut self, base: Option<Tip>) -> ChangeSet {
        self.sequence += 1;
        self.history.insert(self.sequence, self.disks.clone());
        let disks: Vec<(DiskSpec, Root)> = self
            .specs()
            .into_iter()
            .zip(&self.disks)
            .map(|(spec, (_, data))| (spec, Root(*blake3::hash(data).as_bytes())))
            .collect();
        let root = content_root(disks.iter().map(|(spec, root)| (&spec.target, spec.bytes, root)));
        ChangeSet {
            base,
            tip: Tip { sequence: self.sequence, root },
            disks,
            taken_at: UnixMillis(self.sequence * 1000),
            consistency: Consistency::Crash,
            stays: self.sequence.is_multiple_of(self.stays_every),
            resume_at: 0,
            descent: Default::default(),
            comparison: Default::default(),
        }
    }

    /// Resyncs against `store` as the sender does, and returns the extents that it lacks.
    pub(crate) fn resync_extents(&self, store: &mut ReplicaStore) -> Vec<Extent> {
        let folder = tempfile::tempdir_in(&self.scratch).unwrap();
        let indexes = IndexFolder::open(folder.path()).unwrap().with_form(IndexForm::Leaves);
        let mut extents = Vec::new();
        for (at, (target, data)) in self.disks.iter().enumerate() {
            let disk = MemoryDisk(data.clone());
            // Injected faults are meant for the store, so the sender's own files are written outside them.
            let own = faults::outside(|| {
                let writer = indexes.begin(target, data.len() as u64).unwrap();
                let root = scan(&disk, 0, Baseline::None, writer, &StepClock::default(), &mut |_| Ok(())).unwrap().root;
                indexes.keep(target, &root).unwrap();
                indexes.find(target, &root).unwrap().unwrap()
            });
            let mut update = faults::outside(|| indexes.begin_update(target, &own)).unwrap();
            let mut host = StoredDisk { store: &mut *store, target };
            let mut alignment = Alignment::new(&mut host);
            while !alignment.step(&mut update, u64::MAX).unwrap() {}
            let mut sink = |extent: Extent| {
                extents.push(extent);
                Ok::<_, Refusal>(())
            };
            faults::outside(|| {
                let root = indexes.keep_update(target, update).unwrap();
                let aligned = indexes.find(target, &root).unwrap().unwrap();
                let mut update = indexes.begin_update(target, &aligned).unwrap();
                let mut budget = Budget::new(u64::MAX, u64::MAX);
                scan_part(&disk, at as u16, &alignment.differing, &mut update, &mut budget, &mut sink).unwrap();
            });
        }
        extents
    }

    /// Replicates the current content as a point: incrementally if the store has a base, otherwise by a resync.
    pub(crate) fn replicate(&mut self, store: &mut ReplicaStore) -> Result<Point, Refusal> {
        let state = store.admit(&epochs(), &self.specs(), &[])?;
        let (set, extents) = match state.newest {
            Some(tip) => self.next_set(Some(tip)),
            None => {
                let extents = self.resync_extents(store);
                (self.record_set(None), extents)
            }
        };
        stage(store, &set, &extents)?;
        store.commit()
    }
}

/// One disk of a store, which answers a resync as its replica host would.
struct StoredDisk<'a> {
    store: &'a mut ReplicaStore,
    target: &'a DiskTarget,
}

impl ReplicaHost for StoredDisk<'_> {
    fn hashes(&mut self, questions: &[Question]) -> Result<Vec<Vec<Hash>>, Refusal> {
        let answer = |asked: &Question| self.store.hashes(self.target, asked.node_bytes, asked.first, asked.count);
        questions.iter().map(answer).collect()
    }
}

/// Stages a whole change set.
pub(crate) fn stage(store: &mut ReplicaStore, set: &ChangeSet, extents: &[Extent]) -> Result<(), Refusal> {
    if store.begin(&epochs(), set)? == Begun::Staging(0) {
        for extent in extents {
            store.append(&epochs(), extent)?;
        }
        store.finish(&epochs(), extents.len() as u64)?;
    }
    Ok(())
}

/// Exports a point and returns its disks' bytes.
pub(crate) fn export_point(store: &ReplicaStore, sequence: u64) -> Result<Vec<Vec<u8>>, Refusal> {
    let folder = tempfile::tempdir().unwrap();
    let report = store.pin(Some(sequence))?.export(folder.path(), &mut |_| Ok(()))?;
    for file in &report.files {
        let mode = std::os::unix::fs::MetadataExt::mode(&file.metadata().unwrap());
        assert_eq!(mode & 0o077, 0, "other users can read {}", file.display());
    }
    Ok(report.files.iter().map(|file| std::fs::read(file).unwrap()).collect())
}

/// Asserts that every listed point restores byte for byte.
pub(crate) fn check_points(store: &ReplicaStore, history: &BTreeMap<u64, Vec<(DiskTarget, Vec<u8>)>>) {
    for point in &store.manifest().points {
        let expected: Vec<&Vec<u8>> = history[&point.sequence].iter().map(|(_, data)| data).collect();
        let found = export_point(store, point.sequence).unwrap_or_else(|refusal| panic!("{refusal}"));
        assert!(found.iter().eq(expected), "point {} is not what was sent", point.sequence);
    }
}

pub(crate) fn listed(store: &ReplicaStore) -> Vec<u64> {
    store.manifest().points.iter().map(|point| point.sequence).collect()
}

/// Creates a primary with disks of `sizes`, and replicates `points` points to a new store.
pub(crate) fn setup(sizes: &[usize], points: u64) -> (tempfile::TempDir, Primary, ReplicaStore) {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), sizes, 3);
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    store.set_recovery_points(3).unwrap();
    for _ in 0..points {
        primary.write();
        primary.replicate(&mut store).unwrap();
    }
    (folder, primary, store)
}

/// Sets the modification time of a file. FUSE 2 ignores that unless the access time is set too.
pub(crate) fn set_modified(path: &Path, time: SystemTime) {
    File::open(path).unwrap().set_times(FileTimes::new().set_accessed(time).set_modified(time)).unwrap();
}
