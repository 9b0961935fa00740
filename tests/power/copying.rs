//! Power cuts at each disk write and sync while a node copies a replica from another, into an empty location or over an
//! older copy. The installed replica is always complete, nothing that existed before is lost, the next copy is correct,
//! and change sets apply to it.

use std::fs;
use std::path::Path;

use landfall_kit::power::{PowerDisk, Workload};
use landfall_proto::Refusal;
use landfall_proto::model::{FailoverId, PointName};
use landfall_replica::folder::branch::described;
use landfall_replica::folder::{Import, ReplicaStore};

use crate::matrix::{Fault, every, put};
use crate::replica::{Acked, KEEP, ReplicaHost, vm};

/// The source's points, and the destination's initial content: nothing, points that the source also has, or points that
/// it no longer has, with or without a branch.
const CASES: [(&str, u64, u64); 4] = [
    ("into an empty place", 7, 0),
    ("over points that are the same", 8, 7),
    ("over points that are gone", 14, 4),
    (WITH_BRANCH, 5, 4),
];
const WITH_BRANCH: &str = "over a branch";

/// The short form tries every nth disk change. Syncs are fewer, and have their own step.
const CHANGES_SHORT: u64 = 7;
const SYNCS_SHORT: u64 = 2;

/// The last changes and syncs include the renames of both folders, and are all tried.
const LAST_CHANGES: u64 = 36;
const LAST_SYNCS: u64 = 5;

struct Copies {
    disk: PowerDisk,
    host: ReplicaHost,
    /// The other node's folder.
    from: tempfile::TempDir,
    /// The destination's initial content.
    before: tempfile::TempDir,
    broken_off: u64,
    faults: u64,
    /// The faults that came between the two renames.
    without_folder: u64,
    /// The images of the destination's branch.
    branch: Vec<Vec<u8>>,
}

/// Copies the other node's replica to `disk` as an agent does, first removing the leftovers of an earlier attempt.
fn copy(from: &Path, disk: &Path) -> Result<(), Refusal> {
    let mut store = ReplicaStore::open(&from.join("replica"), vm())?;
    let mut source = store.copy_source(true)?;
    let to = disk.join("replica");
    Import::discard(&to, vm())?;
    let mut import = Import::begin(&to, vm(), source.listing().clone())?;
    import.reuse(store.manifest())?;
    for similar in import.similar(store.manifest()) {
        let digests = source.digests(&similar.name, 0, u32::from(u8::MAX))?;
        import.compare(&similar, 0, &digests)?;
    }
    for _ in 0..2 {
        while let Some(step) = import.next_step() {
            import.feed(&source.read(&step.file, step.offset, step.length)?)?;
        }
        assert!(import.check()?.is_empty());
        import.again(source.listing().clone())?;
    }
    while let Some(step) = import.next_step() {
        import.feed(&source.read(&step.file, step.offset, step.length)?)?;
    }
    assert!(import.finish()?.is_empty());
    Ok(())
}

fn branch_images(folder: &Path) -> Vec<Vec<u8>> {
    described(folder).iter().flat_map(|branch| &branch.files).map(|file| fs::read(file).unwrap()).collect()
}

impl Copies {
    fn one(&mut self, name: &str, (last, before): (u64, u64), fault: Fault) {
        let shown = format!("{name}, {fault:?}");
        self.lay(name, before);
        let seed = last * 10_000 + self.faults;
        match fault {
            Fault::Power(at) => self.disk.cut_after(at, seed),
            Fault::Sync(nth) => self.disk.fail_sync(nth),
        }
        let done = copy(self.from.path(), self.disk.path());
        (self.faults, self.broken_off) = (self.faults + 1, self.broken_off + u64::from(done.is_err()));
        self.disk.cut(seed + 1);
        self.disk.restore().unwrap();
        let place = self.disk.path().join("replica");
        self.without_folder += u64::from(before > 0 && !place.exists());
        // As an agent does before it uses the folder.
        Import::discard(&place, vm()).unwrap();
        assert!(branch_images(&place) == self.branch, "{shown}: the branch has changed");
        // Either the old content or the copy is present, never a mixture.
        if before > 0 || done.is_ok() {
            let listed = if done.is_ok() { last } else { before };
            let said = Acked { staged: listed, listed };
            self.host.check(self.disk.path(), &said).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
        } else if place.exists() {
            let said = Acked { staged: last, listed: last };
            self.host.check(self.disk.path(), &said).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
        }
        copy(self.from.path(), self.disk.path()).unwrap_or_else(|refusal| panic!("{shown}, again: {refusal}"));
        let mut said = Acked { staged: last, listed: last };
        self.host.check(self.disk.path(), &said).unwrap_or_else(|fault| panic!("{shown}, again: {fault}"));
        let next = self.host.receive(self.disk.path(), last + 1, &mut said);
        next.unwrap_or_else(|refusal| panic!("{shown}, next: {refusal}"));
        self.host.check(self.disk.path(), &said).unwrap_or_else(|fault| panic!("{shown}, next: {fault}"));
    }

    /// Writes the disk's initial content: nothing, or an older copy.
    fn lay(&mut self, name: &str, before: u64) {
        fs::read_dir(self.disk.path()).unwrap().for_each(|entry| fs::remove_dir_all(entry.unwrap().path()).unwrap());
        put(&self.before.path().join("replica"), self.disk.path());
        if before == 0 {
            fs::remove_dir_all(self.disk.path().join("replica")).unwrap();
            fs::File::open(self.disk.path()).unwrap().sync_all().unwrap();
        }
        let place = self.disk.path().join("replica");
        if name == WITH_BRANCH {
            let mut store = ReplicaStore::open(&place, vm()).unwrap();
            let root = store.manifest().point(3).unwrap().root;
            store.hold_point(FailoverId(7), PointName { sequence: 3, root }).unwrap();
        }
        self.branch = branch_images(&place);
        assert_eq!(self.branch.is_empty(), name != WITH_BRANCH);
    }

    fn case(&mut self, name: &str, last: u64, before: u64) {
        (self.from, self.before) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        self.host.receive(self.from.path(), last, &mut Acked::default()).unwrap();
        if before > 0 {
            self.host.receive(self.before.path(), before, &mut Acked::default()).unwrap();
        }
        self.lay(name, before);
        let (changes, syncs) = (self.disk.operations(), self.disk.syncs());
        copy(self.from.path(), self.disk.path()).unwrap();
        let (changes, syncs) = (self.disk.operations() - changes, self.disk.syncs() - syncs);
        println!("{name}: {changes} changes of the disk, {syncs} syncs among them");
        assert!(syncs > 3 && changes > syncs, "{name}");
        let tried = |all: u64, last: u64, short| {
            (1..=all).filter(move |at| at + last > all || (at - 1).is_multiple_of(every(short) as u64))
        };
        tried(changes, LAST_CHANGES, CHANGES_SHORT).for_each(|at| self.one(name, (last, before), Fault::Power(at)));
        tried(syncs, LAST_SYNCS, SYNCS_SHORT).for_each(|nth| self.one(name, (last, before), Fault::Sync(nth)));
    }
}

#[test]
fn power_cut_during_a_replica_copy_leaves_the_old_content_or_the_complete_copy() {
    let Some(disk) = PowerDisk::mount_or_skip("copies under power cuts") else { return };
    let (from, before) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut copies = Copies {
        disk,
        host: ReplicaHost::new(),
        from,
        before,
        broken_off: 0,
        faults: 0,
        without_folder: 0,
        branch: Vec::new(),
    };
    for (name, last, before) in CASES {
        copies.case(name, last, before);
    }
    let toll = copies.disk.toll();
    let (faults, broken_off, compared) = (copies.faults, copies.broken_off, copies.host.compared);
    println!("{faults} faults, {broken_off} copies interrupted, {compared} points restored and compared; {toll:?}");
    assert!(broken_off > 0 && toll.pages_dropped > 0 && toll.names_dropped > 0, "{toll:?}");
    assert!(u64::from(KEEP) < compared);
    assert!(copies.without_folder > 0, "no cut came between the renames");
}
