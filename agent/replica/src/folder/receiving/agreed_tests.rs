//! Keeping two copies of a replica in agreement, whenever the replica host fails.

use std::sync::Arc;

use landfall_proto::id::Epoch;

use crate::folder::chains::chain::chain;
use crate::folder::pins::Wants;
use crate::folder::test_primary::{Primary, VM, check_points, epochs, listed, stage};
use crate::folder::*;
use crate::image::change_set::ChangeSetReader;

/// Returns a replica and an identical second copy, with some points.
fn identical_copies() -> (tempfile::TempDir, Primary, ReplicaStore, ReplicaStore) {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[200_000, 70_000], 11);
    let mut host = ReplicaStore::open(&folder.path().join("holder"), VM).unwrap();
    host.set_recovery_points(3).unwrap();
    primary.replicate(&mut host).unwrap();
    copy(&mut host, &folder.path().join("copy"), true);
    let mut second = ReplicaStore::open(&folder.path().join("copy"), VM).unwrap();
    second.set_recovery_points(3).unwrap();
    for _ in 0..2 {
        primary.write();
        replicate_to_both(&mut primary, &mut host, &mut second);
    }
    (folder, primary, host, second)
}

/// Returns a replica with one point of a larger disk, which was copied to the subfolder `copy`.
fn copied_replica() -> (tempfile::TempDir, Primary, ReplicaStore) {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[3_000_000], 21);
    let mut host = ReplicaStore::open(&folder.path().join("holder"), VM).unwrap();
    primary.replicate(&mut host).unwrap();
    copy(&mut host, &folder.path().join("copy"), true);
    (folder, primary, host)
}

/// Copies a replica's files as another node does, and returns the bytes that came from the other folder.
fn copy(from: &mut ReplicaStore, to: &std::path::Path, reuse: bool) -> u64 {
    let mut source = from.copy_source(true).unwrap();
    let mut import = Import::begin(to, VM, source.listing().clone()).unwrap();
    if reuse {
        import.reuse(from.manifest()).unwrap();
        for similar in import.similar(from.manifest()) {
            let mut offset = 0;
            while offset < similar.bytes {
                let some = source.digests(&similar.name, offset, 2).unwrap();
                import.compare(&similar, offset, &some).unwrap();
                offset += some.len() as u64 * landfall_proto::message::data::DIGEST_BYTES;
            }
        }
    }
    while let Some(step) = import.next_step() {
        let piece = source.read(&step.file, step.offset, step.length).unwrap();
        import.feed(&piece).unwrap();
    }
    let received = import.received();
    import.finish().unwrap();
    received
}

/// Stages one change set on both copies, and then applies it.
fn replicate_to_both(primary: &mut Primary, host: &mut ReplicaStore, second: &mut ReplicaStore) {
    let (set, extents) = primary.next_set(host.state().newest);
    let newest = host.state().newest.unwrap();
    assert_eq!(second.agree(&epochs(), newest, None).unwrap(), (Some(newest), None));
    stage(host, &set, &extents).unwrap();
    stage(second, &set, &extents).unwrap();
    host.commit().unwrap();
    second.apply(set.tip).unwrap();
    second.apply(set.tip).unwrap();
}

fn next_host() -> Epochs {
    Epochs { assignment: Epoch::from_number(8), ..epochs() }
}

#[test]
fn change_set_received_before_replica_host_crash_is_applied_on_both_replica_copies() {
    let (_folder, mut primary, mut host, mut second) = identical_copies();
    let before = host.state().newest.unwrap();
    primary.write();
    let (set, extents) = primary.next_set(Some(before));
    second.agree(&epochs(), before, None).unwrap();
    stage(&mut host, &set, &extents).unwrap();
    stage(&mut second, &set, &extents).unwrap();
    // It may have been acknowledged. The second copy holds the replica now and completes it, which needs no primary.
    second.take_up(&next_host()).unwrap();
    assert_eq!(second.staged_log().unwrap().set.tip, set.tip);
    second.commit().unwrap();
    // The former host returns, learns the newest point, and refuses older epochs from then on.
    assert_eq!(host.agree(&next_host(), set.tip, None).unwrap(), (Some(set.tip), None));
    assert_eq!(host.agree(&epochs(), set.tip, None).unwrap_err().code, "stale_epoch");
    for store in [&host, &second] {
        assert_eq!(listed(store), [1, 2, 3, 4]);
        check_points(store, &primary.history);
    }
}

#[test]
fn unapplied_change_set_is_dropped_if_only_on_second_replica_and_forwarded_if_only_on_first() {
    let (_folder, mut primary, mut host, mut second) = identical_copies();
    let before = host.state().newest.unwrap();
    primary.write();
    let (set, extents) = primary.next_set(Some(before));
    second.agree(&epochs(), before, None).unwrap();
    stage(&mut second, &set, &extents).unwrap();
    // The replica host never received the change set, so the second copy drops it.
    assert_eq!(second.agree(&epochs(), before, None).unwrap(), (Some(before), None));
    assert!(second.staged_log().is_none());

    stage(&mut host, &set, &extents).unwrap();
    let log = host.staged_log().unwrap();
    assert_eq!(second.agree(&epochs(), before, Some(log.set.tip)).unwrap(), (Some(before), None));
    second.begin(&epochs(), &log.set).unwrap();
    let mut reader = ChangeSetReader::open_sealed(&log.path).unwrap();
    while let Some(extent) = reader.next_extent().unwrap() {
        second.append(&epochs(), &extent).unwrap();
    }
    second.finish(&epochs(), log.extents).unwrap();
    assert_eq!(second.agree(&epochs(), before, Some(log.set.tip)).unwrap(), (Some(before), Some(log.set.tip)));
    assert_eq!(
        second.apply(before).unwrap_or_else(|refusal| panic!("{refusal}")),
        (),
        "this point is already the newest"
    );
    let unknown = landfall_proto::message::data::Tip { sequence: 99, ..before };
    assert_eq!(second.apply(unknown).unwrap_err().code, "nothing_staged");
    host.commit().unwrap();
    second.apply(log.set.tip).unwrap();
    check_points(&second, &primary.history);
    assert_eq!(listed(&host), listed(&second));
}

#[test]
fn outdated_second_replica_copy_receives_only_missing_data() {
    let (folder, mut primary, mut host, second) = identical_copies();
    drop(second);
    primary.write();
    primary.replicate(&mut host).unwrap();
    let lacks = copy(&mut host, &folder.path().join("copy"), true);
    let whole = copy(&mut host, &folder.path().join("whole"), true);
    assert!(lacks * 2 < whole, "{lacks} of {whole} bytes");
    for name in ["copy", "whole"] {
        let copied = ReplicaStore::open(&folder.path().join(name), VM).unwrap();
        assert_eq!(listed(&copied), listed(&host));
        check_points(&copied, &primary.history);
    }
}

#[test]
fn diverged_or_damaged_second_copy_is_rebuilt_to_match_the_replica() {
    let (folder, mut primary, mut host, mut second) = identical_copies();
    // The copy commits a point that was never acknowledged, as a partitioned replica host would.
    let before = primary.disks.clone();
    primary.write();
    primary.replicate(&mut second).unwrap();
    drop(second);
    primary.disks = before;
    primary.write();
    primary.replicate(&mut host).unwrap();
    copy(&mut host, &folder.path().join("copy"), true);
    let copied = ReplicaStore::open(&folder.path().join("copy"), VM).unwrap();
    assert_eq!(listed(&copied), listed(&host));
    check_points(&copied, &primary.history);
    drop(copied);

    // With a flipped byte in the target's existing files, the copy is refused. It succeeds without those files.
    let base = folder.path().join("copy").join(&host.manifest().points[0].disks[0].file);
    let mut bytes = std::fs::read(&base).unwrap();
    let at = bytes.len() - 70_000;
    bytes[at] ^= 1;
    crate::image::durable::set_read_only(&base, false).unwrap();
    std::fs::write(&base, bytes).unwrap();
    let source = host.copy_source(true).unwrap();
    let mut import = Import::begin(&folder.path().join("copy"), VM, source.listing().clone()).unwrap();
    assert!(import.reuse(host.manifest()).unwrap() > 0);
    drop((import, source));
    copy(&mut host, &folder.path().join("copy"), false);
    check_points(&ReplicaStore::open(&folder.path().join("copy"), VM).unwrap(), &primary.history);
}

#[test]
fn second_replica_copy_without_common_recovery_point_receives_only_differing_data() {
    let (folder, mut primary, mut host) = copied_replica();
    for _ in 0..4 {
        primary.disks[0].1[1_000_000] ^= 1;
        primary.replicate(&mut host).unwrap();
    }
    let copied = ReplicaStore::open(&folder.path().join("copy"), VM).unwrap();
    assert!(listed(&copied).iter().all(|point| !listed(&host).contains(point)), "no point is common");
    drop(copied);
    let lacks = copy(&mut host, &folder.path().join("copy"), true);
    assert!(lacks < 200_000, "{lacks} bytes for one block that changed");
    let copied = ReplicaStore::open(&folder.path().join("copy"), VM).unwrap();
    assert_eq!(listed(&copied), listed(&host));
    check_points(&copied, &primary.history);
}

#[test]
fn second_replica_copy_that_missed_the_growth_of_a_disk_receives_only_differing_data() {
    let (folder, mut primary, mut host) = copied_replica();
    let to = folder.path().join("copy");
    primary.disks[0].1.resize(5_000_000, 0);
    for _ in 0..4 {
        primary.disks[0].1[1_000_000] ^= 1;
        primary.replicate(&mut host).unwrap();
    }
    assert_eq!(host.manifest().points[0].disks[0].bytes, 5_000_000);
    let received = copy(&mut host, &to, true);
    assert!(received < 750_000, "{received} bytes for a disk with 1,500,000 bytes of unchanged data");
    check_points(&ReplicaStore::open(&to, VM).unwrap(), &primary.history);
}

/// Leaves every merge for later, as a large merge or a crash does.
#[derive(Debug)]
struct NoTimeToMerge;

impl Wants for NoTimeToMerge {
    fn slice_bytes(&self) -> Option<u64> {
        Some(0)
    }
}

#[test]
fn pending_overlay_merge_on_either_host_does_not_make_replica_copy_transfer_the_whole_disk() {
    let oldest_is_overlay =
        |store: &ReplicaStore| chain(store.layout(), &store.manifest().points[0].disks[0].file).unwrap().len() > 1;
    for (at_source, at_destination) in [(false, true), (true, false), (true, true)] {
        let folder = tempfile::tempdir().unwrap();
        let mut primary = Primary::new(&folder.path().join("scratch"), &[3_000_000], 21);
        let mut replicate_and_copy = |is_merge_pending| {
            let path = folder.path().join("holder");
            let mut host = match is_merge_pending {
                true => ReplicaStore::open_wanted(&path, VM, Arc::new(NoTimeToMerge)).unwrap(),
                false => ReplicaStore::open(&path, VM).unwrap(),
            };
            host.set_recovery_points(1).unwrap();
            for _ in 0..3 {
                primary.disks[0].1[1_000_000] ^= primary.sequence as u8;
                primary.replicate(&mut host).unwrap();
            }
            assert_eq!(oldest_is_overlay(&host), is_merge_pending);
            copy(&mut host, &folder.path().join("copy"), true)
        };
        replicate_and_copy(at_destination);
        let received = replicate_and_copy(at_source);
        assert!(received < 300_000, "{received} bytes; pending: {at_source}, {at_destination}");
        check_points(&ReplicaStore::open(&folder.path().join("copy"), VM).unwrap(), &primary.history);
    }
}

#[test]
fn copying_a_replica_reuses_a_base_image_that_was_renamed_just_before_a_crash() {
    let (folder, mut primary, mut host) = copied_replica();
    let to = folder.path().join("copy");
    let base_name = |store: &ReplicaStore| store.manifest().points[0].disks[0].file.clone();
    let old_name = base_name(&host);
    primary.disks[0].1[1_000_000] ^= 1;
    primary.replicate(&mut host).unwrap();
    std::fs::rename(to.join(old_name), to.join(base_name(&host))).unwrap();

    let received = copy(&mut host, &to, true);
    assert!(received < 200_000, "{received} bytes for one block that changed");
    check_points(&ReplicaStore::open(&to, VM).unwrap(), &primary.history);
}
