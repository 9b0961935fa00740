//! The crash matrix under power loss. A commit is repeated on the same folder; each time the power is cut at a
//! different disk write, or a different sync fails and loses its data. After a further cut, every listed point is
//! restored and compared, nothing that was reported as staged or listed may be lost, and the next change set must
//! apply.
//!
//! The matrix in `agent/replica/src/folder` does the same for full disks, persistent errors and kills. The short form
//! tries a sample of the disk changes, and `LANDFALL_LONG=1` tries all.

use std::fs::{self, File};
use std::path::Path;

use landfall_kit::power::{PowerDisk, Workload};

use crate::replica::{Acked, ReplicaHost};

/// The commits under test, by point number. Every third point is retained and two older ones are kept, so the number
/// determines the work that the commit does, which each name describes.
const CASES: [(&str, u64); 5] = [
    ("first content", 1),
    ("a point on a head", 3),
    ("a head on a point, what was between is folded", 4),
    ("a head on a head", 8),
    ("a head, the oldest merged with all between", 10),
];

/// The short form tries every nth disk change. Syncs are fewer, and have their own step.
const CHANGES_SHORT: u64 = 11;
const SYNCS_SHORT: u64 = 3;

pub fn every(short: u64) -> usize {
    if std::env::var_os("LANDFALL_LONG").is_some() { 1 } else { short as usize }
}

/// Puts the folder of a replica onto the disk, durably.
pub fn put(template: &Path, disk: &Path) {
    let folder = disk.join("replica");
    if folder.exists() {
        fs::remove_dir_all(&folder).unwrap();
    }
    fs::create_dir(&folder).unwrap();
    for entry in fs::read_dir(template).into_iter().flatten() {
        let entry = entry.unwrap();
        let to = folder.join(entry.file_name());
        fs::copy(entry.path(), &to).unwrap();
        File::open(&to).unwrap().sync_all().unwrap();
    }
    File::open(&folder).unwrap().sync_all().unwrap();
    File::open(disk).unwrap().sync_all().unwrap();
}

/// The fault injected during a commit.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Power(u64),
    Sync(u64),
}

/// What was counted.
#[derive(Debug, Default)]
struct Counts {
    changes: u64,
    syncs: u64,
    cuts: u64,
    failed_syncs: u64,
    refused: u64,
}

struct Matrix {
    disk: PowerDisk,
    host: ReplicaHost,
    template: tempfile::TempDir,
    counts: Counts,
}

impl Matrix {
    /// Commits point `last` with a fault, and checks all invariants afterwards.
    fn one(&mut self, name: &str, last: u64, fault: Fault) {
        let shown = format!("{name}, {fault:?}");
        put(&self.template.path().join("replica"), self.disk.path());
        let seed = last * 100_000 + self.counts.cuts + self.counts.failed_syncs;
        match fault {
            Fault::Power(at) => self.disk.cut_after(at, seed),
            Fault::Sync(nth) => self.disk.fail_sync(nth),
        }
        let mut said = Acked { staged: last - 1, listed: last - 1 };
        let done = self.host.receive(self.disk.path(), last, &mut said);
        self.counts.refused += u64::from(done.is_err());
        match fault {
            Fault::Power(_) => self.counts.cuts += 1,
            Fault::Sync(_) => self.counts.failed_syncs += 1,
        }
        // Only the disk's content counts, whatever the commit returned.
        self.disk.cut(seed + 1);
        self.disk.restore().unwrap();
        let folder = self.disk.path();
        self.host.check(folder, &said).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
        let next = self.host.receive(folder, last + 1, &mut said);
        next.unwrap_or_else(|refusal| panic!("{shown}, next: {refusal}"));
        assert_eq!(said.listed, last + 1, "{shown}");
        self.host.check(folder, &said).unwrap_or_else(|fault| panic!("{shown}, next: {fault}"));
    }

    fn case(&mut self, name: &str, last: u64) {
        self.template = tempfile::tempdir().unwrap();
        fs::create_dir(self.template.path().join("replica")).unwrap();
        self.host.receive(self.template.path(), last - 1, &mut Acked::default()).unwrap();
        put(&self.template.path().join("replica"), self.disk.path());
        let (changes, syncs) = (self.disk.operations(), self.disk.syncs());
        self.host.receive(self.disk.path(), last, &mut Acked::default()).unwrap();
        let (changes, syncs) = (self.disk.operations() - changes, self.disk.syncs() - syncs);
        println!("{name}: {changes} changes of the disk, {syncs} syncs among them");
        assert!(syncs > 5 && changes > syncs, "{name}");
        (self.counts.changes, self.counts.syncs) = (self.counts.changes + changes, self.counts.syncs + syncs);
        // Each part of a transfer goes through the same steps as a commit.
        let commits = 1 + self.host.parts;
        (1..=changes).step_by(every(CHANGES_SHORT * commits)).for_each(|at| self.one(name, last, Fault::Power(at)));
        (1..=syncs).step_by(every(SYNCS_SHORT)).for_each(|nth| self.one(name, last, Fault::Sync(nth)));
    }
}

#[test]
fn recovery_points_stay_restorable_after_power_cut_or_failed_fsync_while_applying_changes() {
    run(&CASES, 0);
}

#[test]
fn recovery_points_stay_restorable_after_power_cut_or_failed_fsync_in_a_batched_transfer() {
    run(&[("first content in parts", 1), ("parts above a point", 4)], 2);
}

fn run(cases: &[(&str, u64)], parts: u64) {
    let Some(disk) = PowerDisk::mount_or_skip("the crash matrix") else { return };
    let template = tempfile::tempdir().unwrap();
    let mut matrix = Matrix { disk, host: ReplicaHost::new(), template, counts: Counts::default() };
    matrix.host.parts = parts;
    for (name, last) in cases {
        matrix.case(name, *last);
    }
    let (Counts { changes, syncs, cuts, failed_syncs, refused }, toll) = (&matrix.counts, matrix.disk.toll());
    println!(
        "crash matrix: {changes} changes and {syncs} syncs in {} cases; {cuts} power cuts and {failed_syncs} failed \
         syncs, {refused} commits broken off, {} points restored and compared; {toll:?}",
        cases.len(),
        matrix.host.compared
    );
    assert!(*refused > 0 && toll.pages_dropped > 0 && toll.pages_torn > 0 && toll.names_dropped > 0, "{toll:?}");
}
