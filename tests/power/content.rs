//! A VM's disks whose content at each point follows from the point's number, and the change sets between them.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::{ChangeSet, Extent, Tip};
use landfall_proto::model::DiskSpec;
use landfall_proto::seam::{Clock, Time};
use landfall_replica::folder::ReplicaStore;
use landfall_replica::image::extent::Proof;
use landfall_replica::image::index::align::{Alignment, ReplicaHost};
use landfall_replica::image::{
    BLOCK_BYTES, Baseline, Budget, Hash, HashIndex, IndexFolder, IndexForm, Proven, Question, Readable, Stretch,
    content_root, scan, scan_part,
};

/// The disks' sizes: many blocks, and an end within a block.
const SIZES: [usize; 2] = [700_000, 90_001];

/// The content of each disk at a point: blocks change by turns, and some are zeroes.
pub fn at_point(sequence: u64) -> Vec<Vec<u8>> {
    let disk = |(disk, size): (usize, &usize)| {
        let mut data = vec![0; *size];
        for (at, block) in data.chunks_mut(BLOCK_BYTES as usize).enumerate() {
            let age = (sequence + at as u64 * 7 + disk as u64) / 9;
            if !(age + at as u64).is_multiple_of(5) {
                let mut hasher = blake3::Hasher::new();
                hasher.update(&age.to_le_bytes()).update(&(at as u64).to_le_bytes());
                hasher.finalize_xof().fill(block);
            }
        }
        data
    };
    SIZES.iter().enumerate().map(disk).collect()
}

fn target(disk: usize) -> DiskTarget {
    format!("vd{}", char::from(b'a' + disk as u8)).parse().unwrap()
}

/// The disks as a session announces them.
pub fn disks() -> Vec<DiskSpec> {
    SIZES.iter().enumerate().map(|(at, size)| DiskSpec { target: target(at), bytes: *size as u64 }).collect()
}

/// The change set that makes point `sequence` on `base`, and its extents; without a base they are what the store lacks.
pub fn change_set(
    scratch: &Path,
    store: &mut ReplicaStore,
    base: Option<Tip>,
    sequence: u64,
) -> Result<(ChangeSet, Vec<Extent>), Refusal> {
    change_set_of(scratch, store, base, sequence, &at_point)
}

/// Like [`change_set`], for disks whose content at each sequence number is given by `at_point`.
pub fn change_set_of(
    scratch: &Path,
    store: &mut ReplicaStore,
    base: Option<Tip>,
    sequence: u64,
    at_point: &dyn Fn(u64) -> Vec<Vec<u8>>,
) -> Result<(ChangeSet, Vec<Extent>), Refusal> {
    let mut extents = Vec::new();
    for (at, data) in at_point(sequence).into_iter().enumerate() {
        // A folder of its own, so that no index of an earlier change set is found.
        let folder = tempfile::tempdir_in(scratch).unwrap();
        let indexes = IndexFolder::open(folder.path())?.with_form(IndexForm::Leaves);
        let target = target(at);
        let content = Memory(data);
        let take = |extent: Extent| {
            extents.push(extent);
            Ok::<_, Refusal>(())
        };
        let mut sink = Proven { proof: Proof::Blocks, take };
        match base {
            Some(base) => {
                let before = index(&indexes, &target, &Memory(at_point(base.sequence).swap_remove(at)));
                let writer = indexes.begin(&target, content.bytes())?;
                scan(&content, at as u16, Baseline::Index(&before), writer, &NoClock, &mut sink)?;
            }
            None => {
                // As the sender does: make the index describe the replica, then scan the blocks that differed.
                let own = index(&indexes, &target, &content);
                let mut host = StoredDisk { store: &mut *store, target: &target };
                let mut alignment = Alignment::new(&mut host);
                let mut update = indexes.begin_update(&target, &own)?;
                while !alignment.step(&mut update, u64::MAX)? {}
                let root = indexes.keep_update(&target, update)?;
                let aligned = indexes.find(&target, &root)?.unwrap();
                let mut update = indexes.begin_update(&target, &aligned)?;
                let mut budget = Budget::new(u64::MAX, u64::MAX);
                scan_part(&content, at as u16, &alignment.differing, &mut update, &mut budget, &mut sink)?;
            }
        }
    }
    let roots = at_point(sequence).into_iter().map(|data| Root(*blake3::hash(&data).as_bytes()));
    let disks: Vec<(DiskSpec, Root)> = disks().into_iter().zip(roots).collect();
    let root = content_root(disks.iter().map(|(spec, root)| (&spec.target, spec.bytes, root)));
    let (tip, taken_at) = (Tip { sequence, root }, UnixMillis(sequence.saturating_mul(1000)));
    let (consistency, stays) = (Consistency::Crash, crate::replica::stays(sequence));
    Ok((
        ChangeSet {
            base,
            tip,
            disks,
            taken_at,
            consistency,
            stays,
            resume_at: 0,
            descent: Default::default(),
            comparison: Default::default(),
        },
        extents,
    ))
}

fn index(indexes: &IndexFolder, target: &DiskTarget, content: &Memory) -> HashIndex {
    let writer = indexes.begin(target, content.bytes()).unwrap();
    let root = scan(content, 0, Baseline::None, writer, &NoClock, &mut |_| Ok(())).unwrap().root;
    indexes.keep(target, &root).unwrap();
    indexes.find(target, &root).unwrap().unwrap()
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

/// A disk in memory; long runs of zeroes are holes.
struct Memory(Vec<u8>);

impl Readable for Memory {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let zeroes = self.0[offset as usize..(offset + max) as usize].iter().take_while(|byte| **byte == 0).count();
        let hole = zeroes as u64 >= BLOCK_BYTES || zeroes as u64 == max;
        Ok(Stretch { hole, length: if hole { zeroes as u64 } else { (zeroes as u64 + BLOCK_BYTES).min(max) } })
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        buffer.copy_from_slice(&self.0[offset as usize..offset as usize + buffer.len()]);
        Ok(())
    }
}

/// A clock that stands still: how long a scan takes decides nothing here.
#[derive(Debug)]
struct NoClock;

impl Clock for NoClock {
    fn now(&self) -> Time {
        Time::default()
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis::default()
    }
}
