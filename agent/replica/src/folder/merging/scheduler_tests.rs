//! The cost of merges and folds, and the integrity of every point when they are interrupted.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use landfall_kit::content::{random_bytes, with_qemu_img};
use landfall_kit::{rounds, seed};
use landfall_proto::model::{FailoverId, Hold, HoldReason, PointName};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::planner::BACKING_FILES_MAX;
use crate::folder::chains::chain_tests::{check_with_qemu, qemu};
use crate::folder::chains::fold_counter::{BUSY_FOLDS, FoldCounter};
use crate::folder::pins::Wants;
use crate::folder::reclaim::count_folds;
use crate::folder::test_primary::{Primary, VM, check_points, listed};
use crate::folder::*;
use crate::image::Readable;
use crate::image::durable::faults;

const EIO: i32 = 5;

#[derive(Debug)]
struct Sliced(Option<u64>);

impl Wants for Sliced {
    fn slice_bytes(&self) -> Option<u64> {
        self.0
    }
}

struct ReplicaHost {
    store: ReplicaStore,
    vm: Primary,
    root: tempfile::TempDir,
}

impl ReplicaHost {
    fn new(sizes: &[usize], points: u8, slice: Option<u64>, seed: u64) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut vm = Primary::new(&root.path().join("scratch"), sizes, seed);
        let mut store = ReplicaStore::open_wanted(&root.path().join("r"), VM, Arc::new(Sliced(slice))).unwrap();
        store.set_recovery_points(points).unwrap();
        vm.replicate(&mut store).unwrap();
        Self { store, vm, root }
    }

    /// Runs a cycle in which the guest has written `bytes` bytes.
    fn cycle(&mut self, bytes: usize) {
        self.vm.disks[0].1[..bytes].copy_from_slice(&random_bytes(bytes, 1000 + self.vm.sequence));
        self.vm.replicate(&mut self.store).unwrap();
        assert_eq!(self.store.fault(), None);
    }

    fn chain(&self, point: u64) -> Vec<String> {
        chain::chain(self.store.layout(), &self.store.manifest().point(point).unwrap().disks[0].file).unwrap()
    }

    fn name(&self, sequence: u64) -> PointName {
        PointName { sequence, root: self.store.manifest().point(sequence).unwrap().root }
    }

    fn slice(&mut self) -> Merges {
        self.store.merge_some(&|| false).unwrap()
    }

    fn reopen(&mut self) {
        let wants = Arc::new(Sliced(self.store.core.shared.slice_bytes()));
        self.store = ReplicaStore::open(&self.root.path().join("none"), VM).unwrap();
        self.store = ReplicaStore::open_wanted(&self.root.path().join("r"), VM, wants).unwrap();
    }

    fn check(&self) {
        check_points(&self.store, &self.vm.history);
        assert_eq!(self.store.doubt(), None);
    }

    /// Copies the folder as another host does, while merges are attempted.
    fn check_copy(&mut self) {
        let there = tempfile::tempdir().unwrap();
        let mut source = self.store.copy_source(false).unwrap();
        let mut import = Import::begin(&there.path().join("r"), VM, source.listing().clone()).unwrap();
        self.store.merge_some(&|| true).unwrap();
        while let Some(step) = import.next_step() {
            import.feed(&source.read(&step.file, step.offset, step.length).unwrap()).unwrap();
        }
        assert_eq!(import.finish().unwrap(), [0_u64; 0], "damaged points");
        check_points(&ReplicaStore::open(&there.path().join("r"), VM).unwrap(), &self.vm.history);
    }
}

/// The bytes that this thread writes in `work`.
fn written_by(work: impl FnOnce()) -> u64 {
    let written = || {
        let figures = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        figures.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse::<u64>().unwrap()
    };
    let before = written();
    work();
    written() - before
}

/// Merges the overlay of a grown disk, with I/O failing from step `fails_at` on. Returns whether a step failed.
fn grow_base(from: u64, to: u64, fails_at: Option<u64>) -> bool {
    let folder = tempfile::tempdir().unwrap();
    let layout = layout::Layout::new(folder.path());
    let path = layout.path("base");
    chain::create_base(&path, from).unwrap();
    base::Base::open(&path, from).unwrap().write(from - 512, &[1; 512]).unwrap();
    let overlay = chain::Overlay::create(&layout, "overlay", "base", to).unwrap();
    overlay.write(to - 512, &[2; 512]).unwrap();
    overlay.finish().unwrap();
    let check = |name: &str| {
        let disk = chain::PointDisk::open(&layout, name, to).unwrap();
        for (at, wanted) in [(from - 512, 1), (from, 0), (to - 1024, 0), (to - 512, 2)] {
            let mut found = [9; 512];
            disk.read_at(at, &mut found).unwrap();
            assert_eq!(found, [wanted; 512], "{name} of {from} to {to}, at {at}, failing at {fails_at:?}");
        }
        with_qemu_img("a grown base", |qemu_img| qemu(qemu_img, &["check", "-f", "qcow2", path.to_str().unwrap()]));
    };
    faults::fail_from(fails_at, EIO);
    let has_failed = chain::merge(&layout, "base", "overlay").is_err();
    faults::fail_from(None, 0);
    check("overlay");
    assert_eq!(chain::merge(&layout, "base", "overlay").unwrap(), path);
    check("base");
    assert!(512 * path.metadata().unwrap().blocks() < 64 << 20, "the new clusters use disk space");
    has_failed
}

#[test]
fn base_image_grows_in_place_despite_failure_at_any_step() {
    for (from, to) in [(1024, 4096), (512 << 20, 513 << 20), (1 << 20, 40 << 30), (2 << 40, 3 << 40)] {
        assert!(!grow_base(from, to, None));
    }
    let steps = (0..).take_while(|step| grow_base((600 << 20) + 512, 3 << 30, Some(*step))).count();
    assert!(steps > 10, "{steps} steps");
}

#[test]
fn merging_overlay_of_a_grown_disk_does_not_rewrite_the_base_image_data() {
    let mut host = ReplicaHost::new(&[16 << 20], 1, None, 1);
    host.vm.disks[0].1.resize(20 << 20, 0);
    host.cycle(4096);
    let written = written_by(|| host.store.set_recovery_points(0).unwrap());
    assert!(written < 1 << 20 && host.chain(2).len() == 1, "{written} bytes");
    host.check();
}

#[test]
fn pruning_recovery_points_newer_than_one_in_use_writes_only_their_changes() {
    let mut host = ReplicaHost::new(&[8 << 20], 2, None, 1);
    let _start = host.store.pin(None).unwrap();
    host.cycle(8 << 20);
    let written = written_by(|| (0..12).for_each(|_| host.cycle(4096)));
    assert!(written < 8 << 20, "{written} bytes");
    assert_eq!(listed(&host.store), [1, 12, 13, 14]);
    host.check();
}

#[test]
fn backing_chain_stays_within_libvirt_limit_while_replica_is_being_copied() {
    let mut host = ReplicaHost::new(&[300_032], 24, None, 1);
    host.vm.stays_every = 2;
    let mut copy = None;
    for cycle in 0..200 {
        host.vm.write();
        host.cycle(4096);
        match cycle {
            60 => copy = Some(host.store.copy_source(false).unwrap()),
            150 => drop(copy.take()),
            _ => {}
        }
        let deepest = listed(&host.store).into_iter().map(|point| host.chain(point).len()).max().unwrap();
        assert!(deepest <= BACKING_FILES_MAX, "{deepest} files in cycle {cycle}");
    }
    assert_eq!(listed(&host.store).len(), 25);
    let files = open_check::list_folder(host.store.layout()).unwrap();
    assert!(files.iter().filter(|name| name.ends_with(".qcow2")).count() < 40, "{files:?}");
    host.check();
    host.check_copy();
}

/// Holds every point, on storage that has no space outside the failover reserve.
#[derive(Debug)]
struct FullAndHeld;

impl Wants for FullAndHeld {
    fn holds(&self, _: u64) -> Vec<Hold> {
        vec![HoldReason::Kept.undated()]
    }

    fn failover_reserve(&self, total: u64) -> u64 {
        total
    }
}

#[test]
fn every_point_is_within_libvirt_limit_with_every_hold_taken_on_full_storage() {
    // Kept, labelled, replaced, after an unusual change, before an untracked change, journal bases, rewound, newest.
    let points = 24 + 8 + 4 + 4 + 12 + 12 + 4 + 1;
    let mut host = ReplicaHost::new(&[300_032], 24, None, 1);
    host.store = ReplicaStore::open(&host.root.path().join("none"), VM).unwrap();
    host.store = ReplicaStore::open_wanted(&host.root.path().join("r"), VM, Arc::new(FullAndHeld)).unwrap();
    for _ in 1..points {
        host.vm.write();
        host.cycle(4096);
    }
    assert_eq!(listed(&host.store).len(), points);
    let deepest = listed(&host.store).into_iter().map(|point| host.chain(point).len()).max().unwrap();
    assert!(deepest <= BACKING_FILES_MAX, "{deepest} files");
    host.check();
    host.check_copy();
}

#[test]
fn failover_during_a_merge_starts_without_copying_data() {
    let mut host = ReplicaHost::new(&[8 << 20], 1, Some(1 << 20), 1);
    host.cycle(8 << 20);
    assert!(written_by(|| host.cycle(4096)) < 1 << 20, "the commit has merged");
    assert!(written_by(|| assert_eq!(host.slice(), Merges::Unfinished)) < 3 << 20);
    let run = host.store.begin_instance(FailoverId(1), host.name(3), false).unwrap();
    let written = written_by(|| {
        run.make(&|_| false, &mut |_| Ok(())).unwrap();
        host.store.fork(host.name(3), 5).unwrap();
        assert_eq!(host.slice(), Merges::Waiting, "files change their names while libvirt opens them");
    });
    assert!(written < 1 << 20, "{written} bytes");
    assert!(!host.store.is_touched(3), "the merge is mistaken for an external change");
    run.record_start("boot").unwrap();
    let rest = written_by(|| assert_eq!(host.store.merge_some(&|| true).unwrap(), Merges::Done));
    assert!(rest < 15 << 19, "the merge has restarted: {rest} bytes");
    assert_eq!(host.chain(3).len(), 1);
    run.point().verify(&mut |_| Ok(())).unwrap();
}

#[test]
fn busy_host_queues_only_one_overlay_merge_per_replica_and_still_finishes_all_merges() {
    let open_folds = |folds_of_others: usize| {
        let counter = FoldCounter::default();
        let mut others: Vec<_> = (0..folds_of_others).map(|_| counter.ticket()).collect();
        let mut host = ReplicaHost::new(&[1 << 20], 24, Some(4096), 1);
        count_folds(&mut host.store, counter.clone());
        host.vm.stays_every = 2;
        (0..10).for_each(|_| host.cycle(4096));
        let folds = host.store.merge_queue.jobs.iter().filter(|job| !job.is_merge()).count();
        assert!(counter.is_busy(), "the replica's folds are not counted");
        assert_eq!(host.store.merge_some(&|| true).unwrap(), Merges::Done);
        host.check();
        others.truncate(BUSY_FOLDS - 1);
        assert!(!counter.is_busy(), "a finished fold is still counted");
        folds
    };
    assert_eq!([BUSY_FOLDS - 2, BUSY_FOLDS].map(open_folds), [2, 1]);
}

fn history(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let points = [0, 2, 24][seed as usize % 3];
    let mut host = ReplicaHost::new(&[512 * 1200, 512 * 130], points, Some(random.random_range(1..300_000)), seed);
    let mut readers = Vec::new();
    for step in 0..rounds(60, 120) as usize {
        let kind = random.random_range(0..20);
        let point = *listed(&host.store).choose(&mut random).unwrap();
        println!("LANDFALL_SEED={seed}, step {step}: {kind} with {:?}", host.store.merge_queue);
        match kind {
            0 => {
                readers.clear();
                host.reopen();
            }
            1 | 2 => {
                let pinned = host.store.pin(Some(point)).unwrap();
                readers.push((pinned.open_disk(&pinned.entry().disks[0]).unwrap(), pinned));
            }
            3 => drop(readers.pop()),
            4 => host.vm.disks[step % 2].1.extend(vec![step as u8 % 3; 512 * random.random_range(1..300)]),
            5 => drop(host.store.remove_points(&[host.name(point)])),
            6 => {
                faults::fail_from(Some(random.random_range(0..20)), EIO);
                drop(host.store.merge_some(&|| true));
                faults::fail_from(None, 0);
            }
            7 if step % 3 == 0 => host.check_copy(),
            8 if step % 3 == 0 => host.store.fold_superseded().unwrap(),
            _ => {
                host.vm.stays_every = random.random_range(1..3);
                host.vm.write();
                host.cycle(512);
            }
        }
        (0..random.random_range(0..8)).for_each(|_| drop(host.slice()));
        for (disk, pinned) in &readers {
            let mut content = vec![0; disk.bytes() as usize];
            disk.read_at(0, &mut content).unwrap();
            assert!(content == host.vm.history[&pinned.tip().sequence][0].1, "an open disk has changed");
        }
        if step % 5 == 0 {
            host.check();
        }
    }
    readers.clear();
    host.store.set_recovery_points(0).unwrap();
    assert_eq!(host.store.merge_some(&|| true).unwrap(), Merges::Done);
    host.check();
    check_with_qemu(&host.store);
    let files = open_check::list_folder(host.store.layout()).unwrap();
    assert_eq!(files.iter().filter(|name| name.contains(".qcow2")).count(), 2, "{files:?}");
}

#[test]
fn every_recovery_point_matches_sent_data_after_random_events_during_incremental_merges() {
    let first = seed();
    (first..first + rounds(3, 300)).for_each(history);
}
