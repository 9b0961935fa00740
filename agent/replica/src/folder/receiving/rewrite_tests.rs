//! A change set that overwrites the bases: when it does, and what a reader gets meanwhile.

use std::sync::Arc;

use crate::folder::pins::Wants;
use crate::folder::test_primary::{Primary, VM, check_points, listed, stage};
use crate::folder::*;
use crate::image::durable::faults;

const EIO: i32 = 5;

/// A store with one point and no older ones, and the next change set staged.
fn staged(folder: &std::path::Path, wants: Arc<dyn Wants>) -> (ReplicaStore, Primary) {
    let mut primary = Primary::new(&folder.join("scratch"), &[400_000], 5);
    let mut store = ReplicaStore::open_wanted(&folder.join("r"), VM, wants).unwrap();
    primary.replicate(&mut store).unwrap();
    for at in [100, 300_000] {
        primary.disks[0].1[at] ^= 1;
    }
    let (set, extents) = primary.next_set(store.state().newest);
    stage(&mut store, &set, &extents).unwrap();
    (store, primary)
}

/// The steps of a commit.
fn steps(store: &mut ReplicaStore) -> Vec<String> {
    faults::fail_from(None, 0);
    store.commit().unwrap();
    faults::names()
}

#[test]
fn recovery_point_is_overwritten_in_place_only_if_no_reader_or_retention_needs_it() {
    for (needed, overlays) in [("by nobody", 0), ("by a reader", 2), ("as an older point", 2)] {
        let folder = tempfile::tempdir().unwrap();
        let (mut store, primary) = staged(folder.path(), Arc::new(pins::Nothing));
        let _pin = (needed == "by a reader").then(|| store.pin(None).unwrap());
        store.set_recovery_points((needed == "as an older point").into()).unwrap();
        let steps = steps(&mut store);
        assert_eq!(steps.iter().filter(|step| *step == "write overlay").count(), overlays, "{needed}: {steps:?}");
        check_points(&store, &primary.history);
    }
}

#[test]
fn partly_overwritten_recovery_point_cannot_be_read_until_the_write_ahead_log_is_applied() {
    let [counted, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let steps = steps(&mut staged(counted.path(), Arc::new(pins::Nothing)).0);
    let second_write = steps.iter().rposition(|step| step == "write base").unwrap();
    let (mut store, primary) = staged(folder.path(), Arc::new(pins::Nothing));
    faults::fail_from(Some(second_write as u64), EIO);
    store.commit().unwrap_err();
    assert_eq!(store.pin(None).unwrap_err().code, "point_incomplete");
    drop(store);

    // The log cannot be applied at the next start.
    faults::fail_from(None, 0);
    let log = folder.path().join("r").join(layout::APPLYING);
    let whole = std::fs::read(&log).unwrap();
    std::fs::write(&log, &whole[..whole.len() - 100]).unwrap();
    let store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    assert!(store.pin(None).is_err(), "a torn point is given out");
    drop(store);

    std::fs::write(&log, whole).unwrap();
    let store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    assert_eq!((listed(&store), store.fault()), (vec![2], None));
    check_points(&store, &primary.history);
}

#[test]
fn damaged_write_ahead_log_is_detected_before_base_image_is_modified() {
    let folder = tempfile::tempdir().unwrap();
    let (mut store, primary) = staged(folder.path(), Arc::new(pins::Nothing));
    let log = folder.path().join("r").join(layout::STAGED);
    let mut bytes = std::fs::read(&log).unwrap();
    let in_the_last_extent = bytes.len() - 100;
    bytes[in_the_last_extent] ^= 1;
    std::fs::write(&log, bytes).unwrap();
    assert_eq!(store.commit().unwrap_err().code, "damaged");
    assert_eq!(listed(&store), [1]);
    check_points(&store, &primary.history);
}
