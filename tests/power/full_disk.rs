//! A replica's folder on a disk without a free byte.

use landfall_kit::power::PowerDisk;
use landfall_proto::model::PointName;
use landfall_replica::folder::{OwnPoints, ReplicaStore};

use crate::content;
use crate::replica::{Acked, ReplicaHost, epochs, vm};

#[test]
fn failed_over_vms_recovery_points_are_pruned_on_a_full_disk_despite_unapplied_changes() {
    let Some(disk) = PowerDisk::mount_or_skip("pruning on a full disk") else { return };
    let scratch = tempfile::tempdir().unwrap();
    for has_tried_to_commit in [false, true] {
        let mut store = ReplicaStore::open(&disk.path().join(has_tried_to_commit.to_string()), vm()).unwrap();
        ReplicaHost::new().receive_into(&mut store, 5, &mut Acked::default()).unwrap();
        let start = PointName { sequence: 3, root: store.manifest().point(3).unwrap().root };
        let base = store.state().newest;
        let (set, extents) = content::change_set(scratch.path(), &mut store, base, 7).unwrap();
        store.begin(&epochs(), &set).unwrap();
        extents.iter().for_each(|extent| store.append(&epochs(), extent).unwrap());
        store.finish(&epochs(), extents.len() as u64).unwrap();

        let space = rustix::fs::statvfs(disk.path()).unwrap();
        disk.limit(Some((space.f_blocks - space.f_bfree) * space.f_frsize));
        assert!(!has_tried_to_commit || store.commit().is_err());
        let pruned = store.give_way(OwnPoints { first: 4, fork: 4, start }).unwrap();
        disk.limit(None);
        assert_eq!(pruned.points, [5]);
        assert_eq!(store.manifest().newest().unwrap().root, start.root);
    }
}
