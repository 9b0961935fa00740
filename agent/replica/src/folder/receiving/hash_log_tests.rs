//! Points whose hashes are in a hash log.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::model::PointName;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::folder::layout::hash_log_name;
use crate::folder::pins::Wants;
use crate::folder::reading::read_back::open_valid_leaves;
use crate::folder::test_primary::{Primary, VM, check_points, listed, stage};
use crate::folder::*;
use crate::image::durable::faults;

struct Replica {
    primary: Primary,
    store: ReplicaStore,
    folder: tempfile::TempDir,
}

impl Replica {
    /// Creates a replica with a first point. Later points are not retained.
    fn of(sizes: &[usize], seed: u64, keep: u8) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let primary = Primary::new(&folder.path().join("scratch"), sizes, seed);
        let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
        store.set_recovery_points(keep).unwrap();
        let mut this = Self { primary, store, folder };
        this.cycle();
        this.primary.stays_every = u64::MAX;
        this
    }

    /// Replicates some writes, and returns the names of the steps that the store took.
    fn cycle(&mut self) -> Vec<String> {
        self.primary.write();
        self.primary.disks[0].1[0] ^= 1;
        let base = self.store.admit(&test_primary::epochs(), &self.primary.specs(), &[]).unwrap().newest;
        let (set, extents) = self.primary.next_set(base);
        faults::fail_from(None, 0);
        stage(&mut self.store, &set, &extents).unwrap();
        self.store.commit().unwrap();
        let steps = faults::names();
        let listed = listed(&self.store);
        self.primary.history.retain(|sequence, _| listed.contains(sequence));
        steps
    }

    fn reopen(self, wants: Arc<dyn Wants>) -> Self {
        let Self { primary, store, folder } = self;
        let path = store.folder().to_owned();
        drop(store);
        Self { primary, store: ReplicaStore::open_wanted(&path, VM, wants).unwrap(), folder }
    }

    /// Switches to a copy of the folder. A cycle runs between the two passes of the copy.
    fn move_to(&mut self, name: &str) {
        let to = self.folder.path().join(name);
        // As after a crash during an append: the next record fits into the log without enlarging it.
        if let Ok(log) = fs::OpenOptions::new().write(true).open(self.log()) {
            log.set_len(log.metadata().unwrap().len() + 50_000).unwrap();
        }
        let mut first = self.store.copy_source(false).unwrap();
        let mut import = Import::begin(&to, VM, first.listing().clone()).unwrap();
        fetch(&mut import, &mut first);
        self.cycle();
        let mut last = self.store.copy_source(true).unwrap();
        import.again(last.listing().clone()).unwrap();
        fetch(&mut import, &mut last);
        import.finish().unwrap();
        self.store = ReplicaStore::open(&to, VM).unwrap();
    }

    fn fork(&mut self, from: u64) {
        let root = self.store.manifest().point(from).unwrap().root;
        let number = self.store.fork_number().unwrap().max(self.primary.sequence + 1);
        self.store.fork(PointName { sequence: from, root }, number).unwrap();
        self.primary.disks = self.primary.history[&from].clone();
        self.primary.history.insert(number, self.primary.disks.clone());
        self.primary.sequence = number;
    }

    fn log(&self) -> PathBuf {
        self.store.folder().join(hash_log_name(&self.store.manifest().newest().unwrap().disks[0].leaves))
    }

    /// Every point has its leaf hashes, and the index describes the newest.
    #[track_caller]
    fn check_hashes(&mut self) {
        let points = self.store.manifest().points.clone();
        for (point, disk) in points.iter().flat_map(|point| point.disks.iter().map(move |disk| (point, disk))) {
            assert!(open_valid_leaves(self.store.layout(), disk).is_some(), "point {}: {disk:?}", point.sequence);
        }
        for disk in &points.last().unwrap().disks {
            assert_eq!(self.store.content_index(&disk.target).unwrap().compute_root().unwrap(), Some(disk.root));
        }
    }
}

fn fetch(import: &mut Import, source: &mut CopySource) {
    while let Some(step) = import.next_step() {
        import.feed(&source.read(&step.file, step.offset, step.length).unwrap()).unwrap();
    }
    assert!(import.check().unwrap().is_empty());
}

fn writes_hash_files(steps: &[String]) -> bool {
    steps.iter().any(|step| ["write hashes", "patch index", "set root"].contains(&step.as_str()))
}

fn reads_a_whole_disk(steps: &[String]) -> bool {
    steps.iter().any(|step| step == "create index.tmp")
}

#[test]
fn small_change_sets_append_to_hash_log_and_hash_files_are_written_only_for_kept_recovery_points() {
    for keep in [0, 2] {
        let mut replica = Replica::of(&[20 << 20, 70_001], 1, keep);
        for _ in 0..2 {
            let steps = replica.cycle();
            assert!(!writes_hash_files(&steps) && steps.contains(&"sync leaves.hashlog".to_owned()), "{steps:?}");
            replica = replica.reopen(Arc::new(pins::Nothing));
        }
        replica.primary.stays_every = 1;
        let steps = replica.cycle();
        assert!(writes_hash_files(&steps) && !reads_a_whole_disk(&steps), "{steps:?}");
        assert!(!replica.log().exists());
        replica.check_hashes();
    }
}

fn replica_with_damaged_log() -> Replica {
    let mut replica = Replica::of(&[300_000], 3, 1);
    replica.cycle();
    replica.cycle();
    let mut log = fs::read(replica.log()).unwrap();
    log[100] ^= 1;
    fs::write(replica.log(), log).unwrap();
    replica
}

#[test]
fn copy_of_a_replica_rebuilds_the_hashes_of_a_damaged_hash_log() {
    let mut replica = replica_with_damaged_log();
    let (to, mut source) = (replica.folder.path().join("copy"), replica.store.copy_source(true).unwrap());
    let mut import = Import::begin(&to, VM, source.listing().clone()).unwrap();
    fetch(&mut import, &mut source);
    import.finish().unwrap();
    replica.store = ReplicaStore::open(&to, VM).unwrap();
    replica.check_hashes();
    replica.cycle();
    replica.check_hashes();
}

#[test]
fn verification_rebuilds_the_hashes_of_a_damaged_hash_log() {
    let mut replica = replica_with_damaged_log();
    assert_eq!(replica.store.pin(None).unwrap().examine(true, &mut |_, _| Ok(())).unwrap(), []);
    replica.check_hashes();
    replica.cycle();
    replica.check_hashes();
}

#[test]
fn damaged_hash_update_log_loses_no_recovery_point_and_is_replaced_by_next_replication_cycle() {
    let mut replica = replica_with_damaged_log();
    check_points(&replica.store, &replica.primary.history);
    assert!(reads_a_whole_disk(&replica.cycle()));
    replica.check_hashes();
    check_points(&replica.store, &replica.primary.history);
}

#[test]
fn every_recovery_point_has_valid_hashes_after_random_operations() {
    let seeds = if std::env::var_os("LANDFALL_LONG").is_some() { 300 } else { 6 };
    for seed in 0..seeds {
        let mut random = StdRng::seed_from_u64(seed);
        let first_bytes = if seed % 3 == 0 { (16 << 20) + 70_001 } else { 900_000 };
        let mut replica = Replica::of(&[first_bytes, 65_536], seed, random.random_range(0..4));
        for step in 0..18 {
            let drawn = random.random_range(0..12);
            println!("seed {seed}, step {step}: {drawn} with {:?}", listed(&replica.store));
            replica.primary.stays_every = random.random_range(2..9);
            match drawn {
                0 => replica.fork(*listed(&replica.store).choose(&mut random).unwrap()),
                1 => replica.move_to(&format!("copy-{step}")),
                2 => replica = replica.reopen(Arc::new(pins::Nothing)),
                3 => {
                    let before = replica.primary.disks.clone();
                    replica.primary.write();
                    replica.store.admit(&test_primary::epochs(), &replica.primary.specs(), &[]).unwrap();
                    let (set, extents) = replica.primary.next_set(replica.store.state().newest);
                    faults::fail_from(Some(random.random_range(0..25)), 5);
                    _ = stage(&mut replica.store, &set, &extents);
                    faults::fail_from(None, 0);
                    replica.store.drop_staged().unwrap();
                    replica.primary.disks = before;
                }
                4 => {
                    let _reader = replica.store.pin(None).unwrap();
                    replica.cycle();
                    replica.check_hashes();
                }
                _ => assert!(!reads_a_whole_disk(&replica.cycle())),
            }
            if random.random() {
                replica.check_hashes();
            }
        }
        replica.check_hashes();
        check_points(&replica.store, &replica.primary.history);
    }
}
