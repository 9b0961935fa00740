//! Fails each I/O step in turn. The listed points must not change, and interrupted work must be completed or sent
//! again.

use super::test_primary::{Primary, VM, check_points, listed};
use super::*;
use crate::image::durable::faults;

/// The distance between two failing steps, which keeps the default run short.
fn stride() -> u64 {
    if std::env::var_os("LANDFALL_LONG").is_some() { 1 } else { 3 }
}

/// On a share that squashes root, a draft that is read-only already cannot be opened for writing. A second link shows
/// the difference on any file system.
#[test]
fn leftover_draft_of_an_image_is_replaced_and_not_written_to() {
    let folder = tempfile::tempdir().unwrap();
    let [image, link] = ["base.qcow2", "link"].map(|name| folder.path().join(name));
    std::fs::write(&link, "draft").unwrap();
    std::fs::hard_link(&link, crate::image::durable::temporary(&image)).unwrap();
    chain::create_base(&image, 1 << 20).unwrap();
    assert_eq!(std::fs::read(&link).unwrap(), b"draft");
}

/// Fails each step of one cycle in turn, and then either keeps the store open or reopens it.
fn fail_each_step(first_content: bool, reopen: bool, number: i32) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("r");
    let mut primary = Primary::new(&folder.path().join("scratch"), &[400_000, 70_001], 11);
    let mut store = ReplicaStore::open(&path, VM).unwrap();
    store.set_recovery_points(1).unwrap();
    if !first_content {
        for _ in 0..2 {
            primary.write();
            primary.replicate(&mut store).unwrap();
        }
    }
    let (mut at, mut failures) = (0, 0);
    loop {
        if first_content {
            drop(store);
            std::fs::remove_dir_all(&path).unwrap();
            store = ReplicaStore::open(&path, VM).unwrap();
            store.set_recovery_points(1).unwrap();
        }
        primary.write();
        primary.disks[0].1[at as usize] ^= 1;
        primary.disks[1].1[at as usize] ^= 1;
        let before = listed(&store);
        let specs = primary.specs();
        store.admit(&test_primary::epochs(), &specs, &[]).unwrap();
        let newest = store.state().newest;
        let (set, extents) = primary.next_set(newest);
        faults::fail_from(Some(at), number);
        let done = test_primary::stage(&mut store, &set, &extents).and_then(|()| store.commit());
        let taken = faults::taken();
        faults::fail_from(None, 0);
        if let Err(refusal) = &done {
            assert!(!refusal.message.is_empty() && refusal.remedy.is_some(), "step {at}: {refusal}");
            failures += 1;
        }
        if reopen {
            drop(store);
            store = ReplicaStore::open(&path, VM).unwrap();
        }
        let now = listed(&store);
        assert!(done.is_err() || now.contains(&set.tip.sequence), "step {at}: a committed point is not listed");
        assert!(before.iter().rev().take(1).all(|point| now.contains(point)) || now.contains(&set.tip.sequence));
        check_points(&store, &primary.history);
        // A fully staged change set is committed. Anything else is sent again.
        if store.state().staged_whole {
            store.commit().unwrap_or_else(|refusal| panic!("step {at}: {refusal}"));
        }
        primary.replicate(&mut store).unwrap_or_else(|refusal| panic!("step {at}: {refusal}"));
        assert!(store.fault().is_none(), "step {at}: {:?}", store.fault());
        assert!(listed(&store).len() <= 2, "step {at}");
        check_points(&store, &primary.history);
        if done.is_ok() && taken <= at {
            break;
        }
        at += stride();
    }
    assert!(failures > 10, "{failures} steps failed");
}

#[test]
fn full_disk_at_any_step_of_replication_loses_no_recovery_point() {
    fail_each_step(false, false, 28);
}

#[test]
fn io_error_at_any_step_of_replication_followed_by_restart_loses_no_recovery_point() {
    fail_each_step(false, true, 5);
}

#[test]
fn initial_replication_survives_failure_at_any_step() {
    fail_each_step(true, false, 28);
    fail_each_step(true, true, 5);
}

/// A small file system, which is unmounted on drop.
struct SmallFileSystem(tempfile::TempDir);

impl SmallFileSystem {
    /// Returns `None` if this process may not mount.
    fn mount(megabytes: u32) -> Option<Self> {
        let folder = tempfile::tempdir().unwrap();
        let size = format!("size={megabytes}m");
        let done = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "landfall-test"])
            .arg(folder.path())
            .output();
        done.is_ok_and(|output| output.status.success()).then(|| Self(folder))
    }
}

impl Drop for SmallFileSystem {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg(self.0.path()).status();
    }
}

#[test]
fn full_file_system_loses_no_recovery_point_and_replication_resumes_once_space_is_freed() {
    let Some(small) = SmallFileSystem::mount(48) else {
        eprintln!("NOT TESTED: a full file system, because this process may not mount one");
        return;
    };
    let scratch = tempfile::tempdir().unwrap();
    let (path, ballast) = (small.0.path().join("r"), small.0.path().join("ballast"));
    std::fs::write(&ballast, vec![1; 16 << 20]).unwrap();
    let mut primary = Primary::new(scratch.path(), &[8 << 20], 12);
    let mut store = ReplicaStore::open(&path, VM).unwrap();
    store.set_recovery_points(24).unwrap();
    let refusal = (0..24_u64)
        .find_map(|round| {
            let bytes = landfall_kit::content::random_bytes(2 << 20, round);
            primary.disks[0].1[(round as usize % 3) << 20..][..2 << 20].copy_from_slice(&bytes);
            primary.replicate(&mut store).err()
        })
        .unwrap();
    assert_eq!(refusal.code, "disk_full", "{refusal}");
    assert!(refusal.message.contains(path.to_str().unwrap()) && refusal.remedy.is_some(), "{refusal}");
    assert!(listed(&store).len() > 2);
    check_points(&store, &primary.history);
    // A store that was full when it was opened still lets its points be read.
    drop(store);
    let mut store = ReplicaStore::open(&path, VM).unwrap();
    check_points(&store, &primary.history);
    std::fs::remove_file(&ballast).unwrap();
    if store.state().staged_whole {
        store.commit().unwrap();
    }
    store.set_recovery_points(2).unwrap();
    primary.write();
    primary.replicate(&mut store).unwrap();
    assert!(store.fault().is_none());
    assert_eq!(listed(&store).len(), 3);
    check_points(&store, &primary.history);
}

#[test]
fn an_overlay_that_does_not_fit_frees_its_space_and_is_written_later() {
    let Some(small) = SmallFileSystem::mount(128) else {
        eprintln!("NOT TESTED: a full file system, because this process may not mount one");
        return;
    };
    let scratch = tempfile::tempdir().unwrap();
    let ballast = small.0.path().join("ballast");
    let free_bytes = || crate::image::durable::free_bytes(small.0.path()).unwrap();
    // Large enough for the overlay's writeback to start before the end.
    let mut primary = Primary::new(scratch.path(), &[20 << 20], 12);
    let mut store = ReplicaStore::open(&small.0.path().join("r"), VM).unwrap();
    store.set_recovery_points(2).unwrap();
    primary.replicate(&mut store).unwrap();
    primary.disks[0].1 = landfall_kit::content::random_bytes(20 << 20, 99);
    let (set, extents) = primary.next_set(store.state().newest);
    test_primary::stage(&mut store, &set, &extents).unwrap();

    std::fs::write(&ballast, vec![1; free_bytes() as usize - (10 << 20)]).unwrap();
    assert_eq!(store.commit().unwrap_err().code, "disk_full");
    assert!(free_bytes() > 9 << 20, "{} bytes are free", free_bytes());
    std::fs::remove_file(&ballast).unwrap();
    assert_eq!(store.commit().unwrap().sequence, set.tip.sequence);
    check_points(&store, &primary.history);
}
