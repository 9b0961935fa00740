use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use landfall_proto::message::rewind::{JournalFigures, ROWS_MAX, Window};
use proptest::prelude::*;

use super::rewind_point::RECORD_BYTES;
use super::*;
use crate::folder::chains::chain;
use crate::folder::pins::Wants;
use crate::folder::test_primary::{Primary, VM, check_points, epochs, listed, stage};
use crate::folder::{Import, ReplicaStore};
use crate::image::durable::faults;

/// The setting `rewind`, in seconds.
#[derive(Debug)]
struct Rewind(u64);

impl Wants for Rewind {
    fn rewind(&self) -> Option<Duration> {
        Some(Duration::from_secs(self.0))
    }
}

/// A replica host that receives one change set per second.
pub(super) struct ReplicaHost {
    pub(super) root: tempfile::TempDir,
    pub(super) primary: Primary,
    pub(super) store: ReplicaStore,
    pub(super) now: u64,
    rewind: u64,
}

impl ReplicaHost {
    pub(super) fn new(rewind: u64, seed: u64) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut primary = Primary::new(&root.path().join("scratch"), &[400_000, 70_001], seed);
        primary.stays_every = u64::MAX;
        let store = ReplicaStore::open_wanted(&root.path().join("a"), VM, Arc::new(Rewind(rewind))).unwrap();
        Self { root, primary, store, now: 0, rewind }
    }

    pub(super) fn send(&mut self) -> Result<(), Refusal> {
        let state = self.store.admit(&epochs(), &self.primary.specs(), &[])?;
        let (set, extents) = faults::outside(|| self.primary.next_set(state.newest));
        self.now += 1000;
        self.store.date(set.tip, UnixMillis(self.now));
        stage(&mut self.store, &set, &extents)?;
        self.store.commit().map(drop)
    }

    pub(super) fn cycles(&mut self, count: usize) {
        for _ in 0..count {
            self.primary.write();
            self.primary.disks[0].1[self.primary.sequence as usize] ^= 1;
            self.send().unwrap();
            assert_eq!(self.store.fault(), None);
        }
    }

    pub(super) fn open(&mut self, folder: &Path) {
        self.store = ReplicaStore::open(&self.root.path().join("none"), VM).unwrap();
        self.store = ReplicaStore::open_wanted(folder, VM, Arc::new(Rewind(self.rewind))).unwrap();
    }

    pub(super) fn reopen(&mut self) {
        self.open(&PathBuf::from(self.store.folder()));
    }

    pub(super) fn figures(&self, rows: u16) -> JournalFigures {
        let all = Window { from: UnixMillis(0), to: UnixMillis(u64::MAX), rows };
        self.store.journal().unwrap().figures(all, &self.store.sound_points(), 3000)
    }

    pub(super) fn rewind_points(&self) -> Vec<u64> {
        self.figures(ROWS_MAX).rows.iter().map(|row| row.sequence).collect()
    }

    fn gaps(&self) -> Vec<(u64, u64, bool)> {
        self.figures(0).gaps.iter().map(|gap| (gap.from.0 / 1000, gap.to.0 / 1000, gap.is_damage)).collect()
    }

    pub(super) fn make(&mut self, sequence: u64) -> Result<(), Refusal> {
        let Some(replay) = self.store.begin_replay(sequence)? else { return Ok(()) };
        self.store.list_replayed(replay.run()?)
    }

    /// Replays each of `rewind_points`, and compares it and all other points with the data that was sent.
    pub(super) fn check(&mut self, rewind_points: impl IntoIterator<Item = u64>) {
        for rewind_point in rewind_points {
            self.make(rewind_point).unwrap();
            assert!(listed(&self.store).contains(&rewind_point));
            check_points(&self.store, &self.primary.history);
        }
    }

    /// Moves the replica to the other of two folders while `cycles` cycles run. Returns the requested logs.
    pub(super) fn move_away(&mut self, cycles: usize) -> usize {
        let to = self.root.path().join(if self.store.folder().ends_with("a") { "b" } else { "a" });
        let (mut source, mut logs) = (self.store.copy_source(false).unwrap(), 0);
        let mut import = Import::begin(&to, VM, source.listing().clone()).unwrap();
        self.cycles(cycles);
        for is_last in [false, true] {
            if is_last {
                source = self.store.copy_source(true).unwrap();
                import.again(source.listing().clone()).unwrap();
            }
            let mut has_more = true;
            while has_more {
                while let Some(step) = import.next_step() {
                    logs += usize::from(transfer::is_log(&step.file) && step.offset == 0);
                    import.feed(&source.read(&step.file, step.offset, step.length).unwrap()).unwrap();
                }
                has_more = import.next_logs().unwrap();
            }
        }
        assert_eq!(import.finish().unwrap(), [0; 0]);
        let before = self.figures(ROWS_MAX).rows;
        drop(source);
        self.open(&to);
        assert_eq!(self.figures(ROWS_MAX).rows, before, "the copy has the same ticks, with the same dates");
        logs
    }

    fn spoil(&self, file: &str, from_end: u64) {
        let path = self.store.folder().join(file);
        durable::set_read_only(&path, false).unwrap();
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(b"rot", file.metadata().unwrap().len() - from_end).unwrap();
    }

    fn read_back(&mut self) {
        while self.store.read_back_at() != Some(UnixMillis(self.now)) {
            self.store.read_back_slice(UnixMillis(self.now), 20_000).unwrap();
        }
    }
}

#[test]
fn every_journal_recovery_point_restores_and_cycles_without_writes_create_no_log_file() {
    let mut host = ReplicaHost::new(3600, 1);
    host.cycles(5);
    (0..4).for_each(|_| host.send().unwrap());
    host.cycles(2);
    assert_eq!((listed(&host.store), host.rewind_points()), (vec![1, 11], Vec::from_iter(1..=11)));
    assert_eq!(
        fs::read_dir(host.store.journal().unwrap().segments[0].path(segment::LOGS_EXTENSION)).unwrap().count(),
        6
    );
    let before = |ms| host.store.journal().unwrap().before(UnixMillis(ms), &host.store.sound_points(), |_| true);
    assert_eq!([999, 3999, 4000].map(|ms| before(ms).map(|point| point.tip.sequence)), [None, Some(3), Some(4)]);
    let grouped = host.figures(3).rows;
    assert_eq!(Vec::from_iter(grouped.iter().map(|row| (row.sequence, row.rewind_points))), [(4, 4), (8, 4), (11, 3)]);
    assert_eq!(grouped[1].bytes, host.figures(11).rows[4].bytes);

    let depth = |store: &ReplicaStore| {
        chain::chain(store.layout(), &store.manifest().newest().unwrap().disks[0].file).unwrap().len()
    };
    let before = depth(&host.store);
    host.check(1..=11);
    assert!(depth(&host.store) <= before && listed(&host.store).len() <= 6);
    host.cycles(1);
    assert_eq!(listed(&host.store), [1, 12]);
    assert!(!fs::read_dir(host.store.folder()).unwrap().any(|file| format!("{file:?}").contains(REPLAY_INFIX)));
}

#[test]
fn clock_jumps_neither_remove_journal_recovery_points_nor_break_lookup_by_time() {
    const HOUR: u64 = 3_600_000;
    let mut host = ReplicaHost::new(24 * 3600, 1);
    for now in [HOUR, HOUR + 600_000, HOUR + 100_000, 9000 * HOUR, HOUR + 700_000] {
        host.now = now;
        host.cycles(2);
    }
    assert_eq!(host.rewind_points(), Vec::from_iter(1..=10));
    let journal = host.store.journal().unwrap();
    let before = |ms| journal.before(UnixMillis(HOUR + ms), &host.store.sound_points(), |_| true).unwrap().tip.sequence;
    assert_eq!([300_000, 650_000, 800_000].map(before), [2, 4, 10]);
    let is_twice = |ms| journal.has_shown_twice(UnixMillis(HOUR + ms), 3000);
    assert_eq!([2000, 103_000, 300_000, 702_000].map(is_twice), [false, true, false, false]);
}

/// A rewind period of a day, and a retention time that the test sets.
#[derive(Debug, Default)]
struct SteadyDay(AtomicU64);

impl Wants for SteadyDay {
    fn rewind(&self) -> Option<Duration> {
        Some(Duration::from_secs(24 * 3600))
    }

    fn retention_time(&self) -> UnixMillis {
        UnixMillis(self.0.load(Ordering::Relaxed))
    }
}

#[test]
fn clock_jump_does_not_age_a_full_rewind_journal() {
    const HOUR: u64 = 3_600_000;
    const START: u64 = 20_000 * HOUR;
    for error_hours in [9000, 5, -9000] {
        let (mut host, policy) = (ReplicaHost::new(24 * 3600, 1), Arc::new(SteadyDay::default()));
        host.store = ReplicaStore::open_wanted(&host.root.path().join("b"), VM, policy.clone()).unwrap();
        host.primary.stays_every = 1;
        let mut cycle_at = |time: u64, error_hours: i64| {
            policy.0.store(time, Ordering::Relaxed);
            host.now = time.saturating_add_signed(error_hours * HOUR as i64);
            host.cycles(1);
            host.rewind_points()[0]
        };
        let oldest = (0..=28).map(|hour| cycle_at(START + hour * HOUR, 0)).last().unwrap();
        assert!(oldest > 1, "the journal is not full");
        let later = [(10_000, error_hours), (20_000, error_hours), (30_000, 0), (40_000, 0)];
        assert_eq!(later.map(|(ms, error)| cycle_at(START + 28 * HOUR + ms, error)), [oldest; 4], "{error_hours} h");
    }
}

#[test]
fn point_in_time_journal_covers_configured_period_and_is_removed_when_disabled() {
    let mut host = ReplicaHost::new(16, 2);
    host.primary.stays_every = 1;
    for sent in 1..=40_u64 {
        host.cycles(1);
        let first = host.rewind_points()[0];
        assert!((sent.saturating_sub(18)..=sent.saturating_sub(16).max(1)).contains(&first), "{first} after {sent}");
        assert!(listed(&host.store).len() <= 10);
    }
    assert_eq!((host.gaps(), host.store.journal().unwrap().cut_at()), (Vec::new(), None));
    host.rewind = 0;
    host.reopen();
    host.cycles(1);
    assert_eq!((host.rewind_points(), listed(&host.store)), (Vec::new(), vec![41]));
}

#[test]
fn point_in_time_journal_reports_gaps_and_stays_bounded_when_gaps_are_frequent() {
    let mut host = ReplicaHost::new(3600, 3);
    host.cycles(3);
    host.now += 60_000;
    host.cycles(2);
    for round in 0..15 {
        host.primary.disks.truncate(2);
        host.primary.disks.push((format!("x{round}").parse().unwrap(), vec![7; 65_536 + 512 * round]));
        host.cycles(1);
    }
    assert_eq!(host.gaps()[..2], [(3, 64, false), (65, 66, false)]);
    assert!(listed(&host.store).len() <= 12 && host.store.journal().unwrap().cut_at().is_some());
    host.check([2, 5]);
}

#[test]
fn journal_damage_prevents_point_in_time_recovery_only_up_to_the_next_stored_recovery_point() {
    let (log, records) = (
        format!("{}/3", segment::file_name(1, segment::LOGS_EXTENSION)),
        segment::file_name(1, segment::RECORDS_EXTENSION),
    );
    for finder in ["replay", "read back", "record"] {
        let mut host = ReplicaHost::new(3600, 4);
        host.store.set_recovery_points(4).unwrap();
        host.primary.stays_every = 5;
        host.cycles(8);
        match finder {
            "record" => host.spoil(&records, 6 * RECORD_BYTES as u64),
            _ => host.spoil(&log, 70),
        }
        match finder {
            "replay" => assert!(host.make(4).unwrap_err().message.contains("logs/3")),
            _ => host.read_back(),
        }
        assert_eq!((host.rewind_points(), host.gaps()), (vec![1, 2, 5, 6, 7, 8], vec![(2, 5, true)]), "{finder}");
        assert_eq!(host.store.journal().unwrap().segments[0].damaged().len(), 1, "{finder}");
        assert_eq!(host.make(4).unwrap_err().code, "damaged");
        host.move_away(0);
        host.check([2, 6]);
    }
}

#[test]
fn journal_recovery_point_with_wrong_root_hash_is_refused_as_damaged() {
    let mut host = ReplicaHost::new(3600, 5);
    for _ in 0..3 {
        host.primary.disks[0].1[0] ^= 1;
        host.send().unwrap();
    }
    let path = host.store.folder().join(&host.store.manifest().points[0].disks[0].file);
    durable::set_read_only(&path, false).unwrap();
    crate::folder::chains::base::Base::open(&path, 400_000).unwrap().write(9000, b"rot").unwrap();
    assert_eq!(host.make(2).expect_err("it is listed").code, "damaged");
}

#[test]
fn journal_recovery_point_in_use_survives_journal_pruning_without_harming_later_ones() {
    let mut host = ReplicaHost::new(3600, 6);
    host.cycles(5);
    host.make(3).unwrap();
    let tested = host.store.pin(Some(3)).unwrap();
    host.store.journal().unwrap().segments[0].give_way(UnixMillis(host.now)).unwrap();
    host.send().unwrap();
    assert_eq!(host.store.fault(), None, "later points have lost their base");
    host.cycles(6);
    assert_eq!(listed(&host.store), [3, 6, 12]);
    host.check([3]);
    drop(tested);
    host.cycles(1);
    let oldest = &host.store.manifest().points[0];
    assert_eq!((oldest.sequence, chain::chain(host.store.layout(), &oldest.disks[0].file).unwrap().len()), (6, 1));
    host.check([8]);
}

#[test]
fn pruning_of_journal_segment_is_recorded_despite_failure_at_any_step() {
    for step in 0.. {
        let mut host = ReplicaHost::new(3600, 6);
        host.cycles(3);
        let segment = host.store.journal().unwrap().segments.remove(0);
        faults::fail_from(Some(step), rustix::io::Errno::IO.raw_os_error());
        let outcome = segment.give_way(UnixMillis(7));
        let has_failed = faults::taken() > step;
        faults::fail_from(None, 0);
        let journal = host.store.journal().unwrap();
        assert_eq!(outcome.is_ok(), journal.segments.is_empty(), "step {step}: {outcome:?}");
        assert!(outcome.is_err() || journal.cut_at() == Some(UnixMillis(7)), "step {step}");
        host.cycles(2);
        assert_eq!(segment.path(segment::LOGS_EXTENSION).exists(), outcome.is_err(), "step {step}");
        host.check([5]);
        if !has_failed {
            break;
        }
    }
}

#[test]
fn pruning_a_journal_segment_succeeds_during_concurrent_file_cleanup() {
    let mut host = ReplicaHost::new(3600, 6);
    // The clock goes back, so that a shorter date replaces a longer one.
    for now in (5..25).rev().map(UnixMillis) {
        host.cycles(2);
        let segment = host.store.journal().unwrap().segments.remove(0);
        let logs = segment.path(segment::LOGS_EXTENSION);
        (1000..1200).for_each(|point| fs::write(logs.join(point.to_string()), "").unwrap());
        std::thread::scope(|scope| {
            let pruning = scope.spawn(|| segment.give_way(now).map(|()| logs.exists()));
            while !pruning.is_finished() {
                recording::reconcile_journal(&host.store.core).unwrap();
                host.store.remove_unused_files().unwrap();
            }
            assert_eq!(pruning.join().unwrap(), Ok(false), "the space must be free when the call returns");
        });
        assert_eq!(host.store.journal().unwrap().cut_at(), Some(now));
    }
}

#[test]
fn point_in_time_journal_keeps_its_last_pruning_time_after_replica_move() {
    let mut host = ReplicaHost::new(3600, 6);
    for now in [7, 8, 9].map(UnixMillis) {
        host.cycles(3);
        host.store.journal().unwrap().segments[0].give_way(now).unwrap();
        host.move_away(2);
        assert_eq!(host.store.journal().unwrap().cut_at(), Some(now));
    }
}

#[test]
fn journal_segment_without_disk_writes_becomes_prunable_once_closed() {
    let mut host = ReplicaHost::new(3600, 6);
    host.cycles(1);
    host.send().unwrap();
    assert!(host.store.journal().unwrap().segments_using_space().is_empty());
    // A long pause closes the journal segment.
    host.now += 7_200_000;
    host.cycles(1);
    assert_eq!(listed(&host.store), [1, 3]);
    host.store
        .journal()
        .unwrap()
        .segments_using_space()
        .iter()
        .for_each(|segment| segment.give_way(UnixMillis(host.now)).unwrap());
    // Each session starts with this call, even if it is then refused for lack of disk space.
    host.store.set_recovery_points(0).unwrap();
    assert_eq!(listed(&host.store), [3]);
    assert_eq!(host.rewind_points(), [3]);
}

#[test]
fn journal_replay_evicts_no_recovery_point_and_later_journal_entries_survive_completed_failover() {
    let mut host = ReplicaHost::new(3600, 7);
    host.store.set_recovery_points(2).unwrap();
    host.primary.stays_every = 3;
    host.cycles(7);
    host.make(5).unwrap();
    let _run = host.store.pin(Some(5)).unwrap();
    host.cycles(1);
    assert_eq!(listed(&host.store), [1, 3, 5, 6, 8]);
    host.store.retain_only_and_from(5, u64::MAX).unwrap();
    host.check([2, 7]);
}

#[test]
fn replica_move_copies_the_journal_and_moving_back_fetches_only_missing_journal_files() {
    let mut host = ReplicaHost::new(3600, 8);
    host.cycles(6);
    assert_eq!(host.move_away(2), 7);
    host.cycles(3);
    assert_eq!(host.move_away(0), 3);
    host.check(1..=11);
}

#[test]
fn every_journal_recovery_point_restores_after_io_failure_at_any_step() {
    let prepared = || {
        let mut host = ReplicaHost::new(u64::from(u32::MAX) << 8, 9);
        host.cycles(3);
        host.primary.write();
        host
    };
    let act = |host: &mut ReplicaHost, at| {
        faults::fail_from(at, 28);
        _ = host.send();
        _ = host.make(2);
        faults::names()
    };
    let steps = act(&mut prepared(), None);
    let first = steps.iter().position(|step| step == "link log").unwrap() - 2;
    let is_long = std::env::var_os("LANDFALL_LONG").is_some();
    for at in (first..steps.len()).filter(|at| is_long || *at < first + 8 || !steps[first..*at].contains(&steps[*at])) {
        let mut host = prepared();
        act(&mut host, Some(at as u64));
        faults::fail_from(None, 0);
        host.reopen();
        host.cycles(1);
        assert_eq!(host.rewind_points(), [1, 2, 3, 4, 5], "{}", steps[at]);
        host.check([2, 4]);
    }
}

#[test]
fn temporarily_unreadable_journal_segment_keeps_its_recovery_points() {
    let mut host = ReplicaHost::new(3600, 1);
    host.cycles(5);
    let (records, aside) =
        (host.store.journal().unwrap().segments[0].path(segment::RECORDS_EXTENSION), host.root.path().join("aside"));
    fs::rename(&records, &aside).unwrap();
    // A link to itself cannot be opened, even by root.
    std::os::unix::fs::symlink(&records, &records).unwrap();
    host.cycles(2);
    fs::rename(&aside, &records).unwrap();
    host.cycles(1);
    host.check([2, 4]);
}

#[test]
fn journal_that_cannot_be_listed_is_neither_left_out_of_a_copy_nor_reported_as_missing() {
    let mut host = ReplicaHost::new(3600, 1);
    host.cycles(5);
    let copy = faults::without_listings(|| host.store.copy_source(false).map(drop));
    assert_eq!(copy.unwrap_err().code, "io_error");
    assert_eq!(faults::without_listings(|| host.make(3)).unwrap_err().code, "io_error");
    host.check([3]);
}

proptest! {
    #[test]
    fn arbitrary_journal_records_are_listed_without_panic(
        records in prop::collection::vec((prop::array::uniform7(prop_oneof![0_u64..3, any::<u64>()]), any::<bool>()), 0..6),
        torn in 0..RECORD_BYTES,
    ) {
        let (folder, mut bytes, mut sound) = (tempfile::tempdir().unwrap(), Vec::new(), Vec::new());
        for (mut numbers, is_checked) in records {
            numbers[3] %= 4;
            let mut record = [numbers.map(u64::to_le_bytes).as_flattened(), &[0; 32]].concat();
            record.extend((u64::from(crc32fast::hash(&record)) + u64::from(!is_checked)).to_le_bytes());
            if let Some(point) = RewindPoint::decode(record.first_chunk().unwrap()) {
                prop_assert!(is_checked && point.encode() == record[..]);
                sound.push(point.tip);
            }
            bytes.extend(record);
        }
        fs::write(folder.path().join(segment::file_name(1, segment::RECORDS_EXTENSION)), [bytes, vec![1; torn]].concat()).unwrap();
        let all = Window { from: UnixMillis(0), to: UnixMillis(u64::MAX), rows: 2 };
        let figures = Journal::of(folder.path()).unwrap().figures(all, &sound, 1);
        sound.dedup();
        prop_assert_eq!(figures.rewind_points, sound.len() as u64);
    }
}

#[test]
fn journal_replay_on_full_storage_reports_required_space_and_can_be_retried() {
    let mut host = ReplicaHost::new(3600, 1);
    host.cycles(4);
    let replay = host.store.begin_replay(3).unwrap().unwrap();
    faults::fail_from(Some(0), rustix::io::Errno::NOSPC.raw_os_error());
    let refusal = replay.run().unwrap_err();
    faults::fail_from(None, 0);
    assert_eq!(refusal.code, "disk_full");
    assert!(refusal.message.ends_with("to prepare rewind point 3, which needs about 1.0 MiB"), "{refusal}");
    assert!(refusal.remedy.unwrap().contains("repeat the command"));
    host.check([3]);
}
