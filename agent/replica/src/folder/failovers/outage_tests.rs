//! Random outages of a replica: every point is what was sent, and no file below a running VM changes.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use landfall_kit::{rounds, seed};
use landfall_proto::id::UnixMillis;
use landfall_proto::model::{FailoverId, Hold, HoldReason, PointName};
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::closing::{End, Host};
use crate::folder::chains::chain::chain;
use crate::folder::chains::chain_tests::check_with_qemu;
use crate::folder::merging::planner::BACKING_FILES_MAX;
use crate::folder::pins::Wants;
use crate::folder::test_primary::{Primary, VM, check_points, epochs, listed, stage};
use crate::folder::{Import, InstanceDir, OwnPoints, ReplicaStore};
use crate::image::durable::faults;
use crate::image::test_disk::read_all;
use crate::image::{Image, ImageFormat, Source};

/// The failover state of the VM that a site has committed.
#[derive(Clone, Debug, Default)]
struct Committed {
    start: Option<u64>,
    first_own: Option<u64>,
    is_completed: bool,
    cancelled: Vec<Range<u64>>,
    fork: u64,
    labelled: Vec<u64>,
}

#[derive(Debug)]
struct Site {
    committed: Mutex<Committed>,
    rewind: Duration,
    builds_long_chains: Mutex<bool>,
}

impl Wants for Site {
    fn holds(&self, point: u64) -> Vec<Hold> {
        let Committed { start, first_own, is_completed, cancelled, labelled, .. } = self.committed.lock().clone();
        let is_cancelled = cancelled.iter().any(|points| points.contains(&point));
        let is_earlier = first_own.is_some_and(|first| point < first) && !is_cancelled;
        let reasons = [
            (start == Some(point)).then_some(HoldReason::Failover),
            (start == Some(point) && first_own.is_some()).then_some(HoldReason::Start),
            (is_earlier && !is_completed).then_some(HoldReason::BeforeFailover),
            labelled.contains(&point).then_some(HoldReason::Label),
            is_cancelled.then_some(HoldReason::Cancelled),
        ];
        reasons.into_iter().flatten().map(HoldReason::undated).collect()
    }

    fn rewind(&self) -> Option<Duration> {
        Some(self.rewind)
    }

    fn builds_long_chains(&self) -> bool {
        *self.builds_long_chains.lock()
    }
}

/// A replica that receives one change set per second, from its primary or from its failed-over VM.
struct Outage {
    root: tempfile::TempDir,
    vm: Primary,
    store: ReplicaStore,
    site: Arc<Site>,
    now: u64,
    /// The files below the running VM, with their content at its start. Removing earlier points merges them.
    below: BTreeMap<String, Vec<u8>>,
    /// The first disk as the running VM has it open, and its expected content.
    open: Option<(Source, Vec<u8>)>,
    /// The points that must be retained until the failover is completed.
    earlier: Vec<u64>,
}

const RUN: FailoverId = FailoverId(0xabc);

impl Outage {
    fn new(seed: u64, rewind_seconds: u64, recovery_points: u8) -> Self {
        let root = tempfile::tempdir().unwrap();
        let vm = Primary::new(&root.path().join("scratch"), &[512 * 781, 512 * 128], seed);
        let site = Arc::new(Site {
            committed: Mutex::default(),
            rewind: Duration::from_secs(rewind_seconds),
            builds_long_chains: Mutex::default(),
        });
        let mut store = ReplicaStore::open_wanted(&root.path().join("replica"), VM, site.clone()).unwrap();
        store.set_recovery_points(recovery_points).unwrap();
        Self { root, vm, store, site, now: 0, below: BTreeMap::new(), open: None, earlier: Vec::new() }
    }

    fn committed(&self) -> Committed {
        self.site.committed.lock().clone()
    }

    fn cycles(&mut self, count: usize) {
        for _ in 0..count {
            self.vm.write();
            self.vm.disks[0].1[self.vm.sequence as usize] ^= 1;
            let state = self.store.admit(&epochs(), &self.vm.specs(), &[]).unwrap();
            let (set, extents) = self.vm.next_set(state.newest);
            self.now += 1000;
            self.store.date(set.tip, UnixMillis(self.now));
            stage(&mut self.store, &set, &extents).unwrap();
            self.store.commit().unwrap();
            assert_eq!(self.store.fault(), None);
        }
    }

    /// Cycles before an upgrade, which leave a long chain.
    fn old_cycles(&mut self, count: usize) {
        *self.site.builds_long_chains.lock() = true;
        self.cycles(count);
        *self.site.builds_long_chains.lock() = false;
    }

    fn reopen(&mut self) {
        self.store = ReplicaStore::open(&self.root.path().join("none"), VM).unwrap();
        self.store = ReplicaStore::open_wanted(&self.root.path().join("replica"), VM, self.site.clone()).unwrap();
    }

    fn name(&self, sequence: u64) -> PointName {
        PointName { sequence, root: self.store.manifest().point(sequence).unwrap().root }
    }

    /// Forks from the point `from`. I/O fails from step `fails_at` on, until the replica is reopened.
    fn fork(&mut self, from: u64, number: u64, fails_at: Option<u64>) {
        let name = self.name(from);
        faults::fail_from(fails_at, rustix::io::Errno::IO.raw_os_error());
        let first_try = self.store.fork(name, number);
        faults::fail_from(None, 0);
        if fails_at.is_some() {
            self.reopen();
            self.store.fork(name, number).unwrap();
        } else {
            first_try.unwrap();
        }
        self.vm.disks = self.vm.history[&from].clone();
        self.vm.history.insert(number, self.vm.disks.clone());
        self.vm.sequence = number;
        assert_eq!(listed(&self.store).last(), Some(&number));
    }

    fn end_run(&mut self) {
        self.below.clear();
        self.open = None;
        let host = Host { uses: Ok(Vec::new()), own_disks: &[] };
        self.store.close_instance(RUN, &End::Test(UnixMillis(0)), &host).unwrap();
    }

    fn run(&mut self, point: u64) -> InstanceDir {
        let run = self.store.begin_instance(RUN, self.name(point), true).unwrap();
        run.make(&|_| false, &mut |_| Ok(())).unwrap();
        run
    }

    /// Returns the length of the longest backing chain of `point`.
    fn depth(&self, point: u64) -> usize {
        let disks = self.store.manifest().point(point).unwrap().disks.iter();
        disks.map(|disk| chain(self.store.layout(), &disk.file).unwrap().len()).max().unwrap()
    }

    fn shortened_run(&mut self, point: u64, fails_at: Option<u64>) -> InstanceDir {
        let mut run = self.run(point);
        faults::fail_from(fails_at.map(|step| step * step), rustix::io::Errno::IO.raw_os_error());
        let first_try = self.store.shorten_below(&run, &mut |_| Ok(()));
        faults::fail_from(None, 0);
        if first_try.is_err() && fails_at.is_some() {
            drop(run);
            self.reopen();
            run = self.run(point);
            self.store.shorten_below(&run, &mut |_| Ok(())).unwrap();
        } else {
            first_try.unwrap();
        }
        assert!(self.depth(point) <= BACKING_FILES_MAX, "{} files", self.depth(point));
        run
    }

    /// Starts the VM from `point`, as a failover does, or a restore or a restart after it.
    fn start_from(&mut self, point: u64, fails_at: Option<u64>) {
        self.site.committed.lock().start = Some(point);
        if self.committed().first_own.is_some() {
            self.end_run();
        }
        let run = self.shortened_run(point, fails_at);
        let files = run.point().entry().disks.iter().flat_map(|disk| chain(self.store.layout(), &disk.file).unwrap());
        self.below = files.map(|file| (file.clone(), fs::read(self.store.folder().join(file)).unwrap())).collect();
        let (target, content) = self.vm.history[&point][0].clone();
        let (path, bytes) = (run.image(&target, false), content.len() as u64);
        self.open = Some((Source::open(&Image { target, path, format: ImageFormat::Qcow2, bytes }).unwrap(), content));
        drop(run);
        let number = self.store.fork_number().unwrap();
        let committed = self.committed();
        if committed.is_completed {
            self.below.clear();
        }
        if committed.first_own.is_none() {
            let is_cancelled = |point: &u64| committed.cancelled.iter().any(|points| points.contains(point));
            self.earlier = listed(&self.store).into_iter().filter(|point| !is_cancelled(point)).collect();
            self.site.committed.lock().first_own = Some(number);
        }
        self.site.committed.lock().fork = number;
        self.fork(point, number, fails_at);
    }

    /// Prunes points as when disk space is low. The VM's disks are unchanged, and it later sends what the newest point
    /// lacks.
    fn give_way(&mut self, fails_at: Option<u64>) {
        let Committed { start, first_own, fork, .. } = self.committed();
        let own = OwnPoints { first: first_own.unwrap(), fork, start: self.name(start.unwrap()) };
        let before = self.store.manifest().points.clone();
        let surplus = self.store.surplus(own).unwrap();
        let used_before = self.usage().bytes;
        faults::fail_from(fails_at, rustix::io::Errno::IO.raw_os_error());
        let first_try = self.store.give_way(own);
        faults::fail_from(None, 0);
        if fails_at.is_some() {
            self.reopen();
            assert!(self.store.has_fork(self.vm.sequence), "a number could be used twice");
            self.store.give_way(own).unwrap();
        } else {
            assert_eq!(first_try.unwrap(), surplus);
        }
        let after = listed(&self.store);
        let mut held = before.iter().filter(|point| !self.site.holds(point.sequence).is_empty());
        assert!(held.all(|point| after.contains(&point.sequence)), "a held point is not among {after:?}");
        assert!(surplus.points.iter().all(|point| !after.contains(point)));
        assert!(self.usage().bytes + surplus.bytes <= used_before + 16_384, "{surplus:?} has not become free");
        let newest = self.store.manifest().newest().unwrap();
        let is_ancestor = |point: u64| point >= fork || Some(point) == start;
        let same = before.iter().rfind(|point| point.root == newest.root && is_ancestor(point.sequence)).unwrap();
        assert_eq!(newest.taken_at, same.taken_at, "the point must keep its original timestamp");
        self.vm.history.insert(newest.sequence, self.vm.history[&same.sequence].clone());
        self.vm.sequence = newest.sequence;
    }

    fn complete(&mut self) {
        self.site.committed.lock().is_completed = true;
        self.earlier.clear();
        self.below.clear();
        let (before, Committed { start, first_own, .. }) = (listed(&self.store), self.committed());
        self.store.retain_only_and_from(start.unwrap(), first_own.unwrap()).unwrap();
        assert_eq!(listed(&self.store).last(), before.last(), "the failed-over VM's points must be retained");
    }

    fn cancel(&mut self, fails_at: Option<u64>) {
        self.end_run();
        let (number, last) = (self.store.fork_number().unwrap(), *self.earlier.last().unwrap());
        self.fork(last, number, fails_at);
        let mut committed = self.site.committed.lock();
        let first = committed.first_own.take().unwrap();
        committed.cancelled.push(first..number);
        committed.start = None;
        self.earlier.clear();
    }

    fn check(&self) {
        check_points(&self.store, &self.vm.history);
        let points = listed(&self.store);
        assert!(self.earlier.iter().all(|point| points.contains(point)), "{:?} became {points:?}", self.earlier);
        assert!(self.open.iter().all(|(disk, content)| read_all(disk) == *content), "the running VM reads other data");
        for (file, content) in &self.below {
            let now = fs::read(self.store.folder().join(file));
            assert!(now.is_ok_and(|now| now == *content), "{file} has changed below the running VM");
        }
    }

    fn usage(&self) -> Usage {
        let files = fs::read_dir(self.store.folder()).unwrap().map(|file| file.unwrap().metadata().unwrap());
        let sizes: Vec<u64> = files.map(|file| 512 * file.blocks()).collect();
        Usage { files: sizes.len(), bytes: sizes.iter().sum() }
    }
}

#[derive(Clone, Copy, Debug)]
struct Usage {
    files: usize,
    bytes: u64,
}

/// A history of a replica that keeps a number of older points out of `recovery_points`.
fn history(seed: u64, recovery_points: Range<u8>) {
    let mut random = StdRng::seed_from_u64(seed);
    let cycles = 3 + usize::from(recovery_points.start);
    let mut outage = Outage::new(seed, [0, 8, 3600][seed as usize % 3], random.random_range(recovery_points));
    outage.old_cycles(cycles);
    if outage.depth(outage.vm.sequence) > BACKING_FILES_MAX {
        outage.start_from(outage.vm.sequence - seed % 3, None);
    }
    for step in 0..40 {
        let (kind, points, committed) = (random.random_range(0..16), listed(&outage.store), outage.committed());
        println!("LANDFALL_SEED={seed}, step {step}: {kind} with {points:?} and {committed:?}");
        let fails_at = random.random_bool(0.4).then(|| random.random_range(0..12));
        let is_open = committed.first_own.is_some() && !committed.is_completed;
        outage.vm.stays_every = random.random_range(1..5);
        match kind {
            0..=2 => outage.start_from(*points.choose(&mut random).unwrap(), fails_at),
            3 | 4 if is_open => outage.cancel(fails_at),
            5 if is_open && step > 20 => outage.complete(),
            6 => outage.reopen(),
            7 => outage.vm.disks[step % 2].1.extend(vec![step as u8 % 3; 512 * random.random_range(1..300)]),
            8 if outage.vm.disks.len() > 2 => drop(outage.vm.disks.pop()),
            8 => outage.vm.disks.push(("vdc".parse().unwrap(), vec![3; 65_536])),
            9 => outage.site.committed.lock().labelled = points.sample(&mut random, 2).copied().collect(),
            10 | 11 if committed.first_own.is_some() => outage.give_way(fails_at),
            _ => outage.cycles(random.random_range(1..8)),
        }
        outage.check();
    }
}

#[test]
fn every_recovery_point_matches_sent_data_after_random_failovers() {
    let first = seed();
    (first..first + rounds(5, 300)).for_each(|seed| history(seed, 0..5));
}

#[test]
fn every_recovery_point_of_long_backing_chain_matches_sent_data_after_random_failovers() {
    let first = seed();
    (first..first + rounds(2, 100)).for_each(|seed| history(seed, 24..25));
}

#[test]
fn shortened_backing_chain_can_be_copied_and_is_merged_as_recovery_points_expire() {
    let mut outage = Outage::new(1, 0, 24);
    outage.old_cycles(26);
    let reader = outage.store.pin(None).unwrap();
    let mut interrupted = outage.store.copy_source(false).unwrap();
    drop(reader);
    assert_eq!(outage.depth(26), 25);
    drop(outage.shortened_run(26, None));
    assert_eq!(interrupted.read("manifest", 0, 1).unwrap_err().code, "not_listed");
    assert!(!outage.store.is_touched(26), "the new file is mistaken for an external change");
    check_with_qemu(&outage.store);
    drop(interrupted);

    let (mut source, there) = (outage.store.copy_source(false).unwrap(), outage.root.path().join("there"));
    let mut import = Import::begin(&there, VM, source.listing().clone()).unwrap();
    while let Some(step) = import.next_step() {
        import.feed(&source.read(&step.file, step.offset, step.length).unwrap()).unwrap();
    }
    assert_eq!(import.finish().unwrap(), [0_u64; 0], "damaged points");
    check_points(&ReplicaStore::open(&there, VM).unwrap(), &outage.vm.history);
    drop(source);

    outage.end_run();
    while listed(&outage.store)[0] <= 26 {
        outage.old_cycles(1);
        outage.check();
    }
    let points = listed(&outage.store);
    assert_eq!((outage.depth(points[0]), outage.depth(points[24])), (1, 25), "the chain is whole again");
}

#[test]
fn cancelled_failover_stops_backing_chain_shortening_and_leaves_no_files() {
    let mut outage = Outage::new(1, 0, 24);
    outage.old_cycles(25);
    let run = outage.run(25);
    let before = outage.usage().files;
    let mut copy = outage.store.copy_source(false).unwrap();
    let mut ended = |_| Err(Refusal::new(Class::Failed, "ended", "it was cancelled"));
    assert_eq!(outage.store.shorten_below(&run, &mut ended).unwrap_err().code, "ended");
    assert_eq!((outage.depth(25), outage.usage().files), (25, before));
    assert!(copy.read("manifest", 0, 1).is_ok(), "a copy to another host was aborted needlessly");
    outage.check();
}

#[test]
fn failed_over_vm_uses_bounded_disk_space_over_500_replication_cycles() {
    for (points_back, rewind_seconds) in [(0, 0), (3, 20)] {
        let mut outage = Outage::new(points_back, rewind_seconds, 4);
        outage.vm.stays_every = 5;
        outage.cycles(30);
        let points = listed(&outage.store);
        outage.start_from(points[points.len() - 1 - points_back as usize], None);
        let mut usages = Vec::new();
        for _ in 0..100 {
            outage.cycles(5);
            usages.push(outage.usage());
        }
        outage.check();
        let (early, late) = usages.split_at(30);
        let files = early.iter().map(|usage| usage.files).max().unwrap();
        let bytes = early.iter().map(|usage| usage.bytes).max().unwrap();
        let is_bounded = |usage: &Usage| usage.files <= files + files / 4 && usage.bytes <= bytes + bytes / 2;
        assert!(late.iter().all(is_bounded), "{points_back} points back: {usages:?}");
    }
}
