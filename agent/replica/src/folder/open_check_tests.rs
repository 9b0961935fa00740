//! Opening a replica whose files are missing or damaged.

use std::sync::Arc;

use super::pins::Nothing;
use super::test_primary::{VM, check_points, epochs, listed, setup, stage};
use super::{ReplicaStore, layout};

#[test]
fn replica_with_missing_or_another_vms_manifest_fails_to_open_and_loses_no_files() {
    let (folder, primary, store) = setup(&[200_000], 2);
    drop(store);
    let (replica, kept) = (folder.path().join("r"), folder.path().join("kept"));
    std::fs::rename(replica.join("manifest"), &kept).unwrap();
    assert_eq!(ReplicaStore::open(&replica, VM).unwrap_err().code, "bad_manifest");
    std::fs::write(replica.join("manifest"), b"landfall-replica 1 x\n{}").unwrap();
    assert_eq!(ReplicaStore::open(&replica, VM).unwrap_err().code, "bad_manifest");
    std::fs::rename(&kept, replica.join("manifest")).unwrap();
    let other = landfall_proto::id::VmId(uuid::Uuid::from_u128(1));
    assert_eq!(ReplicaStore::open(&replica, other).unwrap_err().code, "bad_manifest");
    check_points(&ReplicaStore::open(&replica, VM).unwrap(), &primary.history);
}

#[test]
fn damaged_write_ahead_log_found_after_a_crash_is_neither_applied_nor_overwritten() {
    for at in [20_u64, 140_000, 131_100] {
        let (folder, mut primary, mut store) = setup(&[500_000], 1);
        primary.disks[0].1[..40_000].fill(7);
        let (set, extents) = primary.next_set(store.state().newest);
        stage(&mut store, &set, &extents).unwrap();
        drop(store);
        // Simulate a crash right after the first step of a commit, followed by a flipped bit.
        let replica = folder.path().join("r");
        let mut log = std::fs::read(replica.join(layout::STAGED)).unwrap();
        log[at as usize] ^= 1;
        std::fs::write(replica.join(layout::APPLYING), log).unwrap();
        std::fs::remove_file(replica.join(layout::STAGED)).unwrap();
        let mut store = ReplicaStore::open(&replica, VM).unwrap();
        assert!(store.fault().is_some(), "byte {at}");
        assert_eq!(listed(&store), [1]);
        assert!(store.begin(&epochs(), &set).is_err());
        assert!(replica.join(layout::APPLYING).exists());
        check_points(&store, &primary.history);
    }
}

#[test]
fn acknowledged_replica_is_not_recreated_on_unmounted_storage() {
    let (folder, primary, store) = setup(&[200_000], 2);
    drop(store);
    let (location, mounted) = (folder.path().join("location"), folder.path().join("mounted"));
    let replica = location.join("r");
    std::fs::create_dir(&mounted).unwrap();
    std::fs::rename(folder.path().join("r"), mounted.join("r")).unwrap();
    let refused = |what: &str| {
        let refusal = ReplicaStore::open_acknowledged(&replica, VM, Arc::new(Nothing)).unwrap_err();
        assert_eq!(refusal.code, "replica_missing", "{what}");
        assert!(refusal.message.contains(&*replica.to_string_lossy()), "{refusal}");
    };
    refused("without the location");
    assert!(!location.exists());
    std::fs::create_dir(&location).unwrap();
    refused("at an empty mount point");
    assert_eq!(std::fs::read_dir(&location).unwrap().count(), 0, "nothing was made there");
    // A folder that was created but never acknowledged does not count as the replica either.
    let mut left = ReplicaStore::open(&replica, VM).unwrap();
    left.admit(&epochs(), &primary.specs(), &[]).unwrap();
    drop(left);
    refused("over what was left");
    std::fs::remove_dir_all(&location).unwrap();
    assert!(ReplicaStore::open(&replica, VM).is_err(), "a missing storage location must not be created");
    std::fs::rename(&mounted, &location).unwrap();
    check_points(&ReplicaStore::open_acknowledged(&replica, VM, Arc::new(Nothing)).unwrap(), &primary.history);
}

#[test]
fn replica_whose_first_change_set_is_received_but_not_yet_applied_is_not_reported_missing() {
    let (folder, mut primary, mut store) = setup(&[200_000], 0);
    primary.write();
    store.admit(&epochs(), &primary.specs(), &[]).unwrap();
    let extents = primary.resync_extents(&mut store);
    let set = primary.record_set(None);
    stage(&mut store, &set, &extents).unwrap();
    drop(store);
    let mut store = ReplicaStore::open_acknowledged(&folder.path().join("r"), VM, Arc::new(Nothing)).unwrap();
    store.commit().unwrap();
}
