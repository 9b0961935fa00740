//! Random histories of batches, with a sender's real indexes and a real replica folder that has occasional I/O errors.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::{ChangeSet, Extent, Tip};
use landfall_proto::message::part::next_number;
use landfall_proto::model::{DiskSpec, PointName};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::folder::ReplicaStore;
use crate::folder::test_primary::{Primary, VM, check_points, epochs, listed, setup, stage};
use crate::image::durable::faults;
use crate::image::extent::Proof;
use crate::image::index::align::{Alignment, ReplicaHost};
use crate::image::test_disk::MemoryDisk;
use crate::image::tree::content_root_of;
use crate::image::{Blocks, Budget, Hash, IndexFolder, IndexForm, LEAF_BYTES, Proven, Question, scan_part};

pub(super) struct Asked<'a> {
    pub store: &'a mut ReplicaStore,
    pub disk: &'a DiskTarget,
}

impl ReplicaHost for Asked<'_> {
    fn hashes(&mut self, questions: &[Question]) -> Result<Vec<Vec<Hash>>, Refusal> {
        questions.iter().map(|one| self.store.hashes(self.disk, one.node_bytes, one.first, one.count)).collect()
    }
}

/// A sender that trusts nothing: it aligns its indexes before each change set.
pub(super) struct Sender {
    indexes: IndexFolder,
    known: Vec<(DiskSpec, Root)>,
}

impl Sender {
    pub(super) fn new(folder: &std::path::Path, form: IndexForm) -> Self {
        Self { indexes: IndexFolder::open(&folder.join("sender")).unwrap().with_form(form), known: Vec::new() }
    }

    fn aligned(&self, store: &mut ReplicaStore, spec: &DiskSpec) -> Root {
        let known = self.known.iter().find(|(known, _)| known == spec).map(|(_, root)| *root);
        let mut root = known.unwrap_or_else(|| self.indexes.keep_zeroes(&spec.target, spec.bytes).unwrap());
        let mut asked = Asked { store, disk: &spec.target };
        let mut alignment = Alignment::new(&mut asked);
        loop {
            let index = self.indexes.find(&spec.target, &root).unwrap().unwrap();
            let mut update = self.indexes.begin_update(&spec.target, &index).unwrap();
            let is_done = alignment.step(&mut update, 1000).unwrap();
            root = self.indexes.keep_update(&spec.target, update).unwrap();
            if is_done {
                return root;
            }
        }
    }

    /// Returns the next batch if `max_bytes` limits its size, and otherwise the next point.
    pub(super) fn next(
        &mut self,
        primary: &mut Primary,
        store: &mut ReplicaStore,
        max_bytes: Option<u64>,
    ) -> (ChangeSet, Vec<Extent>) {
        if store.state().staged_whole {
            store.commit().unwrap();
        }
        let base = store.admit(&epochs(), &primary.specs(), &[]).unwrap().newest;
        let mut budget = Budget::new(max_bytes.unwrap_or(u64::MAX), u64::MAX);
        let mut extents = Vec::new();
        let mut disks = Vec::new();
        for (place, spec) in primary.specs().into_iter().enumerate() {
            let index = self.indexes.find(&spec.target, &self.aligned(store, &spec)).unwrap().unwrap();
            let mut update = self.indexes.begin_update(&spec.target, &index).unwrap();
            let content = MemoryDisk(primary.disks[place].1.clone());
            let take = |extent| {
                extents.push(extent);
                Ok(())
            };
            scan_part(
                &content,
                place as u16,
                &Blocks::all(spec.bytes),
                &mut update,
                &mut budget,
                &mut Proven { proof: Proof::Blocks, take },
            )
            .unwrap();
            let root = self.indexes.keep_update(&spec.target, update).unwrap();
            disks.push((spec, root));
        }
        self.known.clone_from(&disks);
        let Some(max_bytes) = max_bytes else { return (primary.record_set(base), extents) };
        assert!(
            extents.iter().map(crate::image::extent::data_length).sum::<u64>()
                <= max_bytes.max(max_bytes / 2 + LEAF_BYTES)
        );
        let tip = Tip { sequence: next_number(primary.sequence + 1, base), root: content_root_of(&disks) };
        let consistency = Consistency::Crash;
        (
            ChangeSet {
                base,
                tip,
                disks,
                taken_at: UnixMillis(0),
                consistency,
                stays: false,
                resume_at: 0,
                descent: Default::default(),
                comparison: Default::default(),
            },
            extents,
        )
    }
}

fn change_disks(primary: &mut Primary, random: &mut StdRng) {
    let last = primary.disks.len() - 1;
    let name = format!("vd{}", random.random_range(0..1_000_000)).parse().unwrap();
    match random.random_range(0..4) {
        0 if last < 2 => primary.disks.push((name, vec![7; 90_000])),
        1 if last > 0 => drop(primary.disks.pop()),
        2 => primary.disks[last].0 = name,
        _ => primary.disks[random.random_range(0..=last)].1.extend(vec![9; random.random_range(1..70_000)]),
    }
}

fn fail_over(primary: &mut Primary, store: &mut ReplicaStore) {
    let number = store.fork_number().unwrap().max(primary.sequence + 1);
    let Some(from) = store.manifest().newest().cloned() else { return };
    store.fork(PointName { sequence: from.sequence, root: from.root }, number).unwrap();
    primary.history.insert(number, primary.history[&from.sequence].clone());
    primary.sequence = number;
    assert!(store.last_part().is_none());
}

fn history(seed: u64, sizes: &[usize], steps: u32) {
    let mut random = StdRng::seed_from_u64(seed);
    let (folder, mut primary, mut store) = setup(sizes, seed % 2);
    store.set_recovery_points((seed % 3) as u8).unwrap();
    let form = if seed % 5 == 4 { IndexForm::Blocks } else { IndexForm::Leaves };
    let mut sender = Sender::new(folder.path(), form);
    for step in 0..=steps {
        let drawn = if step == steps { 6 } else { random.random_range(0..20) };
        println!("seed {seed}, step {step}: {drawn}");
        match drawn {
            0 | 1 => change_disks(&mut primary, &mut random),
            2 => store.drop_parts().unwrap(),
            3 => fail_over(&mut primary, &mut store),
            4 | 5 => {
                drop(store);
                store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
            }
            _ => {
                primary.write();
                let max_bytes = (drawn > 8).then(|| random.random_range(10_000..sizes[0] as u64));
                let (set, extents) = sender.next(&mut primary, &mut store, max_bytes);
                let before = listed(&store);
                let fails = step < steps && random.random_bool(0.3);
                faults::fail_from(fails.then(|| random.random_range(0..90)), 5);
                let landed = stage(&mut store, &set, &extents).and_then(|()| store.commit());
                faults::fail_from(None, 0);
                assert!(fails || landed.is_ok(), "{landed:?}");
                assert!(max_bytes.is_none() || before.last() == listed(&store).last(), "a part is listed");
                if max_bytes.is_none() && store.state().staged_whole {
                    store.commit().unwrap();
                }
            }
        }
        check_points(&store, &primary.history);
    }
    assert_eq!(listed(&store).last(), Some(&primary.sequence));
    assert!(!store.manifest().doubted && store.last_part().is_none());
}

#[test]
fn every_recovery_point_is_intact_after_random_batched_transfers() {
    (0..landfall_kit::rounds(12, 1000)).for_each(|seed| history(seed, &[300_000, 70_001], 25));
}

#[test]
fn every_recovery_point_of_large_disk_is_intact_after_random_batched_transfers() {
    (0..2).for_each(|seed| history(seed, &[(36 << 20) + 700], 7));
}

#[test]
fn repeated_batches_of_the_same_blocks_use_bounded_disk_space() {
    let (_folder, mut primary, mut store) = setup(&[300_000], 1);
    let mut closing = primary.record_set(store.state().newest);
    let mut used_after = |parts: u32| {
        for _ in 0..parts {
            let (part, extents) = primary.next_part(&closing);
            stage(&mut store, &part, &extents).and_then(|()| store.commit()).unwrap();
            closing.base = Some(part.tip);
        }
        std::fs::read_dir(store.folder()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>()
    };
    let early = used_after(10);
    assert!(used_after(100) < early + early / 2);
}

#[test]
fn recovery_point_sent_in_batches_is_not_created_if_the_record_of_received_batches_is_damaged() {
    let (folder, mut primary, mut store) = setup(&[300_000], 1);
    primary.write();
    let mut closing = primary.record_set(store.state().newest);
    let (part, extents) = primary.next_part(&closing);
    stage(&mut store, &part, &extents).and_then(|()| store.commit()).unwrap();
    closing.base = Some(part.tip);
    stage(&mut store, &closing, &primary.extents_of(&closing)).unwrap();
    drop(store);
    std::fs::write(folder.path().join("r/parts"), "damaged").unwrap();
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    assert_eq!(store.commit().unwrap_err().code, "base_mismatch");
    primary.replicate(&mut store).unwrap();
    assert_eq!(listed(&store), [1, 3]);
    check_points(&store, &primary.history);
}

#[test]
fn changed_byte_count_of_received_change_set_excludes_trims_and_new_disks() {
    let (_folder, mut primary, mut store) = setup(&[1 << 20], 0);
    primary.replicate(&mut store).unwrap();
    primary.disks[0].1[..256 << 10].fill(0);
    primary.disks[0].1[768 << 10..776 << 10].fill(7);
    let base = store.admit(&epochs(), &primary.specs(), &[]).unwrap().newest;
    let (set, extents) = primary.next_set(base);
    stage(&mut store, &set, &extents).unwrap();
    assert_eq!(store.staged_change(), Some((set.tip, 8 << 10)), "a trim counts");
    store.commit().unwrap();
    assert_eq!(store.staged_change(), None);

    primary.disks.push(("vdb".parse().unwrap(), vec![7; 1 << 20]));
    store.admit(&epochs(), &primary.specs(), &[]).unwrap();
    let (set, extents) = primary.next_set(Some(set.tip));
    stage(&mut store, &set, &extents).unwrap();
    assert_eq!(store.staged_change(), Some((set.tip, 0)));
}
