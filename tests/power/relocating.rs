//! Power cuts and failed syncs while a replica moves to another storage location, under its old disk or its new one.
//! After each, one of the two folders is the replica and has every point and the branch, and the move can finish.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use landfall_kit::power::{PowerDisk, Workload};
use landfall_proto::Refusal;
use landfall_proto::model::{FailoverId, PointName};
use landfall_replica::folder::branch::described;
use landfall_replica::folder::relocation::{Relocation, RelocationStep, clean_up, has_arrived};
use landfall_replica::folder::{ReplicaStore, leftover};

use crate::matrix::{Fault, every};
use crate::replica::{Acked, ReplicaHost, vm};

/// The newest point before the move, and the older one on which the branch is based.
const NEWEST: u64 = 4;
const BRANCH_BASE: u64 = 3;

/// The short form tries every nth disk change, and every nth sync.
const CHANGES_SHORT: u64 = 7;
const SYNCS_SHORT: u64 = 2;

/// The last changes of the disk, which include the clean-up, are all tried.
const LAST_CHANGES: u64 = 40;

struct Moves {
    disk: PowerDisk,
    host: ReplicaHost,
    old: PathBuf,
    new: PathBuf,
    /// The faults after which the replica was in the old folder, and in the new one.
    stayed: u64,
    arrived: u64,
}

fn branch_images(folder: &Path) -> Vec<Vec<u8>> {
    described(folder).iter().flat_map(|branch| &branch.files).map(|file| fs::read(file).unwrap()).collect()
}

impl Moves {
    /// Empties both locations, creates the replica in the old one, and returns the images of its branch.
    fn prepare(&mut self) -> Vec<Vec<u8>> {
        for location in [&self.old, &self.new] {
            if location.exists() {
                fs::remove_dir_all(location).unwrap();
            }
            fs::create_dir(location).unwrap();
            File::open(location.parent().unwrap()).unwrap().sync_all().unwrap();
        }
        self.host.receive(&self.old, NEWEST, &mut Acked::default()).unwrap();
        let mut store = ReplicaStore::open(&self.old.join("replica"), vm()).unwrap();
        let root = store.manifest().point(BRANCH_BASE).unwrap().root;
        store.hold_point(FailoverId(7), PointName { sequence: BRANCH_BASE, root }).unwrap();
        branch_images(store.folder())
    }

    fn has_arrived(&self) -> bool {
        has_arrived(Some(&self.old.join("replica")), &self.new.join("replica"), vm())
    }

    /// Moves the replica as the agent does. A change set arrives just after the switch, before the clean-up.
    fn relocate(&mut self, said: &mut Acked) -> Result<(), Refusal> {
        let from = self.old.join("replica");
        let to = self.new.join("replica");
        leftover::clear(&self.new, leftover::REMOVED)?;
        if !self.has_arrived() {
            clean_up(&from, &to, vm())?;
            let mut store = ReplicaStore::open(&from, vm())?;
            let mut relocation = Relocation::begin(&mut store, &to)?;
            while relocation.copy_some()?.is_some() {}
            assert_eq!(relocation.next_step(&store)?, RelocationStep::Switch);
            relocation.switch(&mut store)?;
            self.host.receive_into(&mut store, NEWEST + 1, said)?;
        }
        clean_up(&to, &from, vm())
    }

    fn check(&mut self, said: &Acked, images: &[Vec<u8>], shown: &str) {
        let location = if self.has_arrived() { self.new.clone() } else { self.old.clone() };
        self.host.check(&location, said).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
        assert!(branch_images(&location.join("replica")) == images, "{shown}: the branch has changed");
    }

    fn survive(&mut self, fault: Fault) {
        let images = self.prepare();
        let seed = self.stayed + self.arrived;
        match fault {
            Fault::Power(at) => self.disk.cut_after(at, seed),
            Fault::Sync(nth) => self.disk.fail_sync(nth),
        }
        let mut said = Acked { staged: NEWEST, listed: NEWEST };
        drop(self.relocate(&mut said));
        self.disk.cut(seed + 1);
        self.disk.restore().unwrap();
        if self.has_arrived() {
            self.arrived += 1;
        } else {
            self.stayed += 1;
        }
        self.check(&said, &images, &format!("{fault:?}"));
        self.relocate(&mut said).unwrap_or_else(|refusal| panic!("{fault:?}, again: {refusal}"));
        assert!(self.has_arrived(), "{fault:?}");
        assert_eq!(fs::read_dir(&self.old).unwrap().count(), 0, "{fault:?}: the old location is not empty");
        self.check(&said, &images, &format!("{fault:?}, again"));
    }
}

fn cut_every_step(test: &str, is_destination: bool) {
    let Some(disk) = PowerDisk::mount_or_skip(test) else { return };
    let other = tempfile::tempdir().unwrap();
    let mut locations = [disk.path().join("storage"), other.path().join("storage")];
    locations.rotate_left(usize::from(is_destination));
    let [old, new] = locations;
    let mut moves = Moves { disk, host: ReplicaHost::new(), old, new, stayed: 0, arrived: 0 };
    assert!(!moves.prepare().is_empty());
    let (changes, syncs) = (moves.disk.operations(), moves.disk.syncs());
    moves.relocate(&mut Acked::default()).unwrap();
    let (changes, syncs) = (moves.disk.operations() - changes, moves.disk.syncs() - syncs);
    let is_tried = |at: &u64| at.is_multiple_of(every(CHANGES_SHORT) as u64) || *at == 1 || at + LAST_CHANGES > changes;
    (1..=changes).filter(is_tried).for_each(|at| moves.survive(Fault::Power(at)));
    (1..=syncs).step_by(every(SYNCS_SHORT)).for_each(|nth| moves.survive(Fault::Sync(nth)));
    assert!(moves.stayed > 0 && moves.arrived > 0, "{} stayed, {} arrived", moves.stayed, moves.arrived);
}

#[test]
fn storage_move_survives_power_cuts_of_the_destination_disk() {
    cut_every_step("moves under power cuts of the new disk", true);
}

#[test]
fn storage_move_survives_power_cuts_of_the_source_disk() {
    cut_every_step("moves under power cuts of the old disk", false);
}
