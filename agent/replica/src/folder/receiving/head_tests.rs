//! Change sets that are not retained as points: the listed points, their content, and the number of files.

use std::sync::Arc;

use landfall_proto::model::{Hold, HoldReason};

use crate::folder::chains::chain_tests;
use crate::folder::pins::Wants;
use crate::folder::test_primary::{Primary, VM, check_points, listed};
use crate::folder::*;
use landfall_kit::content::random_bytes;

fn depth(store: &ReplicaStore) -> usize {
    let newest = store.manifest().newest().unwrap();
    let layout = layout::Layout::new(store.folder());
    newest.disks.iter().map(|disk| chain::chain(&layout, &disk.file).unwrap().len()).max().unwrap()
}

fn expected(now: u64, every: u64, keep: u64) -> Vec<u64> {
    let older: Vec<u64> = (1..now).filter(|number| number % every == 0).collect();
    older.iter().copied().skip(older.len().saturating_sub(keep as usize)).chain([now]).collect()
}

#[test]
fn newest_and_retained_recovery_points_are_listed_and_intermediate_overlays_are_merged() {
    let folder = tempfile::tempdir().unwrap();
    let long = std::env::var_os("LANDFALL_LONG").is_some();
    for (keep, every, rounds) in [(2, 40, if long { 400 } else { 130 }), (3, 5, 40), (0, 4, 12)] {
        let mut primary = Primary::new(&folder.path().join("scratch"), &[1_500_000, 100_001], every);
        primary.stays_every = every;
        let mut store = ReplicaStore::open(&folder.path().join(every.to_string()), VM).unwrap();
        store.set_recovery_points(keep).unwrap();
        let (mut deepest, mut sent) = (0, 0);
        for now in 1..=rounds {
            primary.write();
            primary.replicate(&mut store).unwrap();
            assert!(store.fault().is_none(), "{:?}", store.fault());
            assert_eq!(listed(&store), expected(now, every, keep.into()));
            deepest = deepest.max(depth(&store));
            let head = store.manifest().newest().unwrap().bytes;
            assert!(
                now % every == 1 || now == 1 || head >= sent,
                "the newest point must include the unretained change sets' bytes"
            );
            sent = head;
            if now % 17 == 0 || now == rounds {
                check_points(&store, &primary.history);
            }
        }
        // One base, the points, and the overlays between the last two points.
        assert!(deepest <= usize::from(keep) + 2 + 16, "{deepest} files deep");
        chain_tests::check_with_qemu(&store);
        let files = open_check::list_folder(&layout::Layout::new(store.folder())).unwrap();
        assert!(files.len() < 4 * (usize::from(keep) + 2 + 16), "{files:?}");
        drop(store);
        check_points(&ReplicaStore::open(&folder.path().join(every.to_string()), VM).unwrap(), &primary.history);
    }
}

#[test]
fn files_of_newest_recovery_point_stay_unchanged_while_it_is_being_read() {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[1_500_000], 8);
    primary.stays_every = 100;
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    store.set_recovery_points(2).unwrap();
    let grow = |primary: &mut Primary, store: &mut ReplicaStore, count: u64| {
        for _ in 0..count {
            let at = (primary.sequence as usize % 20) * 65_536;
            primary.disks[0].1[at..at + 4096].copy_from_slice(&random_bytes(4096, primary.sequence));
            primary.replicate(store).unwrap();
        }
    };
    grow(&mut primary, &mut store, 7);
    let pinned = store.pin(None).unwrap();
    let layout = layout::Layout::new(store.folder());
    let files = chain::chain(&layout, &pinned.entry().disks[0].file).unwrap();
    let state = || -> Vec<_> {
        use std::os::unix::fs::MetadataExt;
        let meta = |name: &String| std::fs::metadata(layout.path(name)).unwrap();
        files.iter().map(|name| (meta(name).ino(), meta(name).mtime_nsec(), meta(name).len())).collect()
    };
    let before = state();
    grow(&mut primary, &mut store, 30);
    assert_eq!(listed(&store), [7, 37], "a point that is being read must stay listed");
    assert_eq!(state(), before, "none of its files is touched");
    assert!(depth(&store) <= files.len() + 8, "later overlays must be folded");
    check_points(&store, &primary.history);
    let to = folder.path().join("out");
    let raw = pinned.export(&to, &mut |_| Ok(())).unwrap();
    assert!(std::fs::read(&raw.files[0]).unwrap() == primary.history[&7][0].1);
    drop(pinned);
    grow(&mut primary, &mut store, 6);
    assert_eq!(listed(&store), [43]);
    assert!(depth(&store) <= 16, "{}", depth(&store));
    check_points(&store, &primary.history);
}

#[test]
fn overlays_merge_correctly_when_disk_grows_between_recovery_points() {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[300_001], 9);
    primary.stays_every = 9;
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    store.set_recovery_points(1).unwrap();
    for round in 0..30_usize {
        let size = primary.disks[0].1.len();
        primary.disks[0].1.resize(size + [0, 5000, 0, 70_001][round % 4], 0xa5);
        primary.write();
        primary.replicate(&mut store).unwrap();
        check_points(&store, &primary.history);
    }
    assert_eq!(listed(&store), [27, 30]);
    chain_tests::check_with_qemu(&store);
}

/// A reservation of a point by a reader that has not started yet.
#[derive(Debug)]
struct Wanted(u64);

impl Wants for Wanted {
    fn holds(&self, sequence: u64) -> Vec<Hold> {
        Vec::from_iter((sequence == self.0).then_some(HoldReason::Chosen.undated()))
    }
}

#[test]
fn reserved_recovery_point_survives_restart_and_is_pruned_once_released() {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[300_001], 4);
    primary.stays_every = 100;
    let path = folder.path().join("r");
    let wanted = || ReplicaStore::open_wanted(&path, VM, Arc::new(Wanted(2))).unwrap();
    let grow = |primary: &mut Primary, mut store: ReplicaStore| {
        for _ in 0..4 {
            primary.write();
            primary.replicate(&mut store).unwrap();
        }
        check_points(&store, &primary.history);
        listed(&store)
    };
    let mut store = wanted();
    store.set_recovery_points(0).unwrap();
    assert_eq!(grow(&mut primary, store), [2, 4]);
    assert_eq!(grow(&mut primary, wanted()), [2, 8]);
    assert_eq!(grow(&mut primary, ReplicaStore::open(&path, VM).unwrap()), [12]);
}

/// The point of a primary that was replaced.
#[derive(Debug)]
struct Retained(u64);

impl Wants for Retained {
    fn holds(&self, sequence: u64) -> Vec<Hold> {
        Vec::from_iter((sequence == self.0).then_some(HoldReason::Replaced.undated()))
    }
}

#[test]
fn recovery_point_exempt_from_retention_is_kept_while_newer_ones_are_pruned() {
    let folder = tempfile::tempdir().unwrap();
    for (keep, retained, end) in [(0, 1, vec![1, 13]), (0, 3, vec![3, 13]), (2, 4, vec![4, 10, 12, 13])] {
        let mut primary = Primary::new(&folder.path().join("scratch"), &[300_001], retained);
        primary.stays_every = 2;
        let path = folder.path().join(retained.to_string());
        let mut store = ReplicaStore::open_wanted(&path, VM, Arc::new(Retained(retained))).unwrap();
        store.set_recovery_points(keep).unwrap();
        for _ in 0..13 {
            primary.write();
            primary.replicate(&mut store).unwrap();
            check_points(&store, &primary.history);
        }
        assert_eq!(listed(&store), end);
        assert!(depth(&store) < 8, "{} files deep", depth(&store));
        drop(store);
        let store = ReplicaStore::open(&path, VM).unwrap();
        assert_eq!(listed(&store), end[1..]);
        check_points(&store, &primary.history);
    }
}

#[test]
fn merging_superseded_overlays_frees_space_unless_they_are_being_read() {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[1_500_000], 8);
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    store.set_recovery_points(2).unwrap();
    for round in 0..5 {
        primary.disks[0].1[..1 << 20].copy_from_slice(&random_bytes(1 << 20, round));
        primary.replicate(&mut store).unwrap();
        primary.stays_every = 100;
    }
    let stored = |store: &ReplicaStore| -> u64 {
        std::fs::read_dir(store.folder()).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
    };
    let (before, reader) = (stored(&store), store.pin(None).unwrap());
    store.fold_superseded().unwrap();
    assert_eq!(depth(&store), 5);
    drop(reader);
    store.fold_superseded().unwrap();
    assert_eq!((depth(&store), listed(&store)), (2, vec![1, 5]));
    assert!(stored(&store) + (3 << 20) < before, "{} of {before}", stored(&store));
    drop(store);
    let store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    assert!(store.fault().is_none() && store.doubt().is_none());
    check_points(&store, &primary.history);
}
