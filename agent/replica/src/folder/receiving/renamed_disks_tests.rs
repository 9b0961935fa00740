//! Renamed disks are not sent again, and every point keeps its content.

use landfall_proto::message::control::Point;

use crate::folder::chains::chain_tests;
use crate::folder::test_primary::{Primary, VM, check_points, epochs, export_point, listed, stage};
use crate::folder::*;
use crate::image::extent;

/// Creates a point by a resync, as a sender does after a layout change. Also returns the number of bytes sent.
fn compared(primary: &mut Primary, store: &mut ReplicaStore) -> (Point, u64) {
    let newest = store.admit(&epochs(), &primary.specs(), &[]).unwrap().newest;
    let extents = primary.resync_extents(store);
    let set = primary.record_set(newest);
    stage(store, &set, &extents).unwrap();
    (store.commit().unwrap(), extents.iter().map(extent::length).sum())
}

fn rename(primary: &mut Primary, names: &[&str]) {
    primary.disks.iter_mut().zip(names).for_each(|(disk, name)| disk.0 = name.parse().unwrap());
}

#[test]
fn disk_moved_to_another_bus_keeps_its_data_and_is_not_sent_again() {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[500_000, 300_001, 500_000], 5);
    let path = folder.path().join("r");
    let mut store = ReplicaStore::open(&path, VM).unwrap();
    store.set_recovery_points(2).unwrap();
    for _ in 0..2 {
        primary.write();
        primary.replicate(&mut store).unwrap();
    }
    rename(&mut primary, &["sda", "sdb", "sdc"]);
    let (point, sent) = compared(&mut primary, &mut store);
    assert_eq!(sent, 0);
    check_points(&store, &primary.history);
    let files = store.pin(Some(point.sequence)).unwrap().entry().disks.clone();
    assert_eq!(files.iter().map(|disk| disk.target.as_str()).collect::<Vec<_>>(), ["sda", "sdb", "sdc"]);

    // The disk is also changed in the same step, and only the difference is sent. A crash afterwards loses nothing.
    rename(&mut primary, &["vda", "vdb", "vdc"]);
    primary.disks[2].1[100_000..104_000].fill(7);
    let (_, sent) = compared(&mut primary, &mut store);
    assert!((4000..=8192).contains(&sent), "{sent}");
    drop(store);
    let mut store = ReplicaStore::open(&path, VM).unwrap();
    check_points(&store, &primary.history);
    for _ in 0..6 {
        primary.write();
        primary.replicate(&mut store).unwrap();
        check_points(&store, &primary.history);
    }
    assert_eq!(listed(&store), [8, 9, 10], "points with the old disk names must be pruned normally");
    chain_tests::check_with_qemu(&store);
}

#[test]
fn new_disk_with_size_of_removed_disk_does_not_inherit_its_content() {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[300_001, 200_000], 6);
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    store.set_recovery_points(5).unwrap();
    primary.replicate(&mut store).unwrap();
    let (old, specs) = (primary.disks[1].1.clone(), primary.specs());
    primary.disks[1] = ("vdx".parse().unwrap(), vec![0; 200_000]);
    compared(&mut primary, &mut store);
    assert_eq!(export_point(&store, 1).unwrap()[1], old);
    check_points(&store, &primary.history);
    // The disk gets its former name back before any data arrives under the new one.
    store.admit(&epochs(), &specs, &[]).unwrap();
    primary.replicate(&mut store).unwrap();
    check_points(&store, &primary.history);
}
