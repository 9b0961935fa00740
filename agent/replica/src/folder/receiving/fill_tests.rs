//! Initial replication creates no point until it is verified, and resumes after an interruption.

use landfall_proto::message::data::Extent;

use crate::folder::ReplicaStore;
use crate::folder::test_primary::{VM, check_points, epochs, listed, setup, stage};
use crate::image::extent;

#[test]
fn initial_replication_resumes_by_resync_and_lists_no_recovery_point_until_verified() {
    let (folder, mut primary, mut store) = setup(&[2_000_000, 300_000], 0);
    let specs = primary.specs();
    let state = store.admit(&epochs(), &specs, &[]).unwrap();
    assert!(state.newest.is_none() && !state.comparable);
    let wanted = primary.resync_extents(&mut store);
    let half = wanted.len() / 2;
    for extent in &wanted[..half] {
        store.fill(&epochs(), extent).unwrap();
    }
    assert!(store.points().is_empty());
    drop(store);

    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    let state = store.admit(&epochs(), &specs, &[]).unwrap();
    assert!(state.newest.is_none() && state.comparable);
    let rest = primary.resync_extents(&mut store);
    let bytes = |extents: &[Extent]| extents.iter().map(extent::length).sum::<u64>();
    assert_eq!(bytes(&rest), bytes(&wanted[half..]), "what was sent is not sent again");
    for extent in &rest {
        store.fill(&epochs(), extent).unwrap();
    }
    // The guest writes again. The remaining difference is sent with the change set.
    primary.disks[0].1[77_777] ^= 1;
    let extents = primary.resync_extents(&mut store);
    assert_eq!(extents.len(), 1);
    let set = primary.record_set(None);
    store.begin(&epochs(), &set).unwrap();
    assert_eq!(store.finish(&epochs(), 0).unwrap_err().code, "root_mismatch");
    assert!(listed(&store).is_empty(), "an inconsistent point was listed");
    stage(&mut store, &set, &extents).unwrap();
    assert!(listed(&store).is_empty());
    store.commit().unwrap();
    check_points(&store, &primary.history);
    assert_eq!(store.fill(&epochs(), &extents[0]).unwrap_err().code, "not_filling");
}

#[test]
fn initial_replication_continues_after_sender_abandons_a_partly_sent_change_set() {
    let (_folder, mut primary, mut store) = setup(&[300_000], 0);
    store.admit(&epochs(), &primary.specs(), &[]).unwrap();
    let (extents, given_up) = (primary.resync_extents(&mut store), primary.record_set(None));
    store.begin(&epochs(), &given_up).unwrap();
    store.append(&epochs(), &extents[0]).unwrap();

    primary.disks[0].1[77_777] ^= 1;
    store.admit(&epochs(), &primary.specs(), &[]).unwrap();
    let extents = primary.resync_extents(&mut store);
    extents.iter().for_each(|extent| store.fill(&epochs(), extent).unwrap());
    stage(&mut store, &primary.record_set(None), &[]).unwrap();
    assert_eq!(store.fill(&epochs(), &extents[0]).unwrap_err().code, "not_filling", "it may be acknowledged");
    store.commit().unwrap();
    check_points(&store, &primary.history);
}
