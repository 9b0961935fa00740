//! Failover images on top of recovery points: their content, the points that they pin, and crash recovery.

use std::fs;
use std::path::Path;

use landfall_proto::id::DiskTarget;
use landfall_proto::model::{FailoverId, PointName};

use super::closing::{End, Host};
use crate::folder::test_primary::set_modified;
use crate::folder::test_primary::{Primary, VM, check_points, listed};
use crate::folder::*;
use crate::image::Source;
use crate::image::source::Readable;
use crate::image::{Image, ImageFormat};

const RUN: FailoverId = FailoverId(0xabc);

fn name(store: &ReplicaStore, sequence: u64) -> PointName {
    PointName { sequence, root: store.manifest().point(sequence).unwrap().root }
}

fn content(path: &Path, target: &DiskTarget, bytes: usize) -> Vec<u8> {
    let image =
        Image { target: target.clone(), path: path.to_owned(), format: ImageFormat::Qcow2, bytes: bytes as u64 };
    let source = Source::open(&image).unwrap();
    let mut data = vec![0; bytes];
    source.read_at(0, &mut data).unwrap();
    data
}

fn check_overlays(run: &InstanceDir, disks: &[(DiskTarget, Vec<u8>)]) {
    for (target, data) in disks {
        assert!(content(&run.image(target, false), target, data.len()) == *data, "{target}");
    }
}

#[test]
fn failover_overlay_keeps_its_backing_recovery_point_across_replication_and_restart() {
    let folder = tempfile::tempdir().unwrap();
    let replica = folder.path().join("r");
    let mut primary = Primary::new(&folder.path().join("scratch"), &[1_048_576, 102_400], 3);
    let mut store = ReplicaStore::open(&replica, VM).unwrap();
    store.set_recovery_points(1).unwrap();
    for _ in 0..2 {
        primary.write();
        primary.replicate(&mut store).unwrap();
    }
    let run = store.begin_instance(RUN, name(&store, 1), false).unwrap();
    run.make(&|_| false, &mut |_| Ok(())).unwrap();
    check_overlays(&run, &primary.history[&1]);
    drop(run);
    for _ in 0..3 {
        primary.write();
        primary.replicate(&mut store).unwrap();
    }
    assert_eq!(listed(&store)[0], 1, "the point that the VM runs from must be retained");
    drop(store);
    let mut store = ReplicaStore::open(&replica, VM).unwrap();
    assert_eq!((store.runs(), listed(&store)[0]), (vec![RUN], 1));
    primary.write();
    primary.replicate(&mut store).unwrap();
    let run = store.begin_instance(RUN, name(&store, 1), false).unwrap();
    assert!(run.is_made());
    check_overlays(&run, &primary.history[&1]);
    check_points(&store, &primary.history);
    drop(run);
    let host = Host { uses: Ok(Vec::new()), own_disks: &[] };
    assert_eq!(store.close_instance(RUN, &End::Test(landfall_proto::id::UnixMillis(0)), &host).unwrap(), None);
    store.set_recovery_points(1).unwrap();
    primary.replicate(&mut store).unwrap();
    assert_eq!(listed(&store).len(), 2);
    check_points(&store, &primary.history);
    assert!(
        !fs::read_dir(&replica).unwrap().any(|entry| entry.unwrap().file_name().to_str().unwrap().starts_with("run-"))
    );
}

#[test]
fn raw_failover_images_match_the_recovery_point_and_allow_it_to_be_pruned() {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[1_048_576, 102_400], 4);
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    primary.replicate(&mut store).unwrap();
    let run = store.begin_instance(RUN, name(&store, 1), false).unwrap();
    let mut last = 0;
    let mut progress = |bytes| {
        assert!(bytes >= last);
        last = bytes;
        Ok(())
    };
    run.make(&|target| target.as_str() == "vda", &mut progress).unwrap();
    for ((target, data), raw) in primary.history[&1].iter().zip([true, false]) {
        let path = run.image(target, raw);
        let found = if raw { fs::read(&path).unwrap() } else { content(&path, target, data.len()) };
        assert!(found == *data, "{target}");
    }
    drop(run);
    store.release_instance(RUN).unwrap();
    primary.write();
    primary.replicate(&mut store).unwrap();
    assert_eq!(listed(&store), [2]);
}

#[test]
fn failover_images_are_recreated_after_crash_and_wrong_root_hash_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let replica = folder.path().join("r");
    let mut primary = Primary::new(&folder.path().join("scratch"), &[262_144], 5);
    let mut store = ReplicaStore::open(&replica, VM).unwrap();
    primary.replicate(&mut store).unwrap();
    let point = name(&store, 1);
    let other = PointName { root: landfall_proto::id::Root([1; 32]), ..point };
    assert_eq!(store.begin_instance(RUN, other, false).unwrap_err().code, "other_content");
    let gone = store.begin_instance(RUN, PointName { sequence: 9, ..point }, false).unwrap_err();
    assert!(gone.code == "not_found" && gone.remedy.unwrap().contains(&format!("`landfall failover cancel {VM}`")));
    // Abort from the progress callback, which leaves the same files as a crash.
    let run = store.begin_instance(RUN, point, false).unwrap();
    let ended = || Err(landfall_proto::Refusal::new(landfall_proto::Class::Failed, "ended", "ended"));
    assert_eq!(run.make(&|_| true, &mut |_| ended()).unwrap_err().code, "ended");
    assert!(!run.is_made());
    drop(run);
    drop(store);
    fs::create_dir(replica.join(format!("run-{}.begun", FailoverId(9)))).unwrap();
    let mut store = ReplicaStore::open(&replica, VM).unwrap();
    assert_eq!(store.runs(), [RUN]);
    let run = store.begin_instance(RUN, point, false).unwrap();
    run.make(&|_| true, &mut |_| Ok(())).unwrap();
    let (target, data) = &primary.history[&1][0];
    assert!(fs::read(run.image(target, true)).unwrap() == *data);
    assert!(!replica.join(format!("run-{}.begun", FailoverId(9))).exists());
}

#[test]
fn completed_failover_keeps_only_the_recovery_point_the_vm_started_from() {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[1_048_576], 6);
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    store.set_recovery_points(4).unwrap();
    for _ in 0..4 {
        primary.write();
        primary.replicate(&mut store).unwrap();
    }
    let run = store.begin_instance(RUN, name(&store, 2), false).unwrap();
    run.make(&|_| false, &mut |_| Ok(())).unwrap();
    store.retain_only_and_from(2, u64::MAX).unwrap();
    store.retain_only_and_from(2, u64::MAX).unwrap();
    assert_eq!(listed(&store), [2]);
    check_points(&store, &primary.history);
    check_overlays(&run, &primary.history[&2]);
    assert_eq!(store.retain_only_and_from(9, u64::MAX).unwrap_err().code, "not_found");
    // Its content can be compared and continued from there.
    assert!(store.hashes(&"vda".parse().unwrap(), 4096, 0, 4).is_ok());
}

#[test]
fn relabelled_files_are_not_reverified_during_failover_but_modified_files_are() {
    let folder = tempfile::tempdir().unwrap();
    let replica = folder.path().join("r");
    let mut primary = Primary::new(&folder.path().join("scratch"), &[1_048_576], 3);
    let mut store = ReplicaStore::open(&replica, VM).unwrap();
    store.set_recovery_points(9).unwrap();
    let mut cycle = |store: &mut ReplicaStore| {
        primary.write();
        primary.replicate(store).unwrap();
        store.suspects()
    };
    cycle(&mut store);
    cycle(&mut store);
    let base = replica.join(&store.manifest().points[0].disks[0].file);
    // Like SELinux relabelling, this changes only the inode's `ctime`.
    let relabel = || {
        let before = crate::image::FileStamp::of(&base).unwrap();
        while crate::image::FileStamp::of(&base).unwrap() == before {
            fs::set_permissions(&base, fs::metadata(&base).unwrap().permissions()).unwrap();
        }
    };
    drop(store.begin_instance(RUN, name(&store, 2), true).unwrap());
    relabel();
    assert!(cycle(&mut store).is_empty(), "at the start");
    relabel();
    drop(store);
    let mut store = ReplicaStore::open(&replica, VM).unwrap();
    assert!(store.suspects().is_empty(), "while the agent was stopped");
    relabel();
    let host = Host { uses: Ok(Vec::new()), own_disks: &[] };
    assert_eq!(store.close_instance(RUN, &End::Test(landfall_proto::id::UnixMillis(0)), &host).unwrap(), None);
    assert!(cycle(&mut store).is_empty(), "at the stop");

    drop(store.begin_instance(RUN, name(&store, 2), true).unwrap());
    set_modified(&base, std::time::UNIX_EPOCH);
    assert!(cycle(&mut store).contains(&1));
}
