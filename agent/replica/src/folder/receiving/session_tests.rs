//! What a session may and may not do to a replica, and what survives the session.

use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, Fingerprint, Root, SenderEpoch};
use landfall_proto::message::control::PointState;
use landfall_proto::message::data::{Content, Extent, Tip};

use crate::folder::test_primary::{VM, check_points, epochs, export_point, listed, setup, stage};
use crate::folder::*;
use crate::image::durable::faults;
use crate::image::extent;

/// Asserts that the refusal of a stale epoch names the field, both values and the remedy.
fn assert_stale_refusal(refusal: &Refusal, (code, field): (&str, &str), (found, seen): (&str, &str), remedy: &str) {
    assert_eq!((refusal.code.as_str(), refusal.field.as_deref()), (code, Some(field)), "{refusal}");
    assert!(refusal.message.contains(&format!(" {found} is older than {seen}")), "{refusal}");
    assert_eq!(refusal.remedy.as_deref(), Some(remedy));
}

#[test]
fn replica_refuses_stale_fencing_epochs_across_restart_and_new_session_ends_older_one() {
    let (folder, mut primary, mut store) = setup(&[200_000], 1);
    let specs = primary.specs();
    let newer = Epochs { assignment: Epoch::from_number(8), sender: SenderEpoch::from_number(4), ..epochs() };
    let tip = store.state().newest;
    let (set, extents) = primary.next_set(tip);
    store.begin(&epochs(), &set).unwrap();
    store.admit(&newer, &specs, &[]).unwrap();
    for refused in [
        store.begin(&epochs(), &set).map(|_| ()),
        extents.first().map_or(Ok(()), |extent| store.append(&epochs(), extent)),
        store.finish(&epochs(), 0).map(|_| ()),
        store.admit(&epochs(), &specs, &[]).map(|_| ()),
        store.fill(&epochs(), &extent::data(0, 0, vec![1; 4096])),
    ] {
        if let Err(refusal) = refused {
            let (found, seen) = (epochs().assignment.to_string(), newer.assignment.to_string());
            let remedy = "run `landfall vm locate` at the replica site to see which host now receives the replica";
            assert_stale_refusal(&refusal, ("stale_epoch", "epoch"), (&found, &seen), remedy);
        } else {
            assert!(extents.is_empty());
        }
    }
    drop(store);
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    let stale = Epochs { sender: SenderEpoch::from_number(3), ..newer };
    let (found, seen) = (stale.sender.to_string(), newer.sender.to_string());
    let remedy = "run `landfall vm show` at the primary site to see which host now replicates the VM";
    let refusal = store.admit(&stale, &specs, &[]).unwrap_err();
    assert_stale_refusal(&refusal, ("stale_sender", "sender_epoch"), (&found, &seen), remedy);
    assert_eq!(
        store.begin(&Epochs { sender: SenderEpoch::from_number(9), ..newer }, &set).unwrap_err().code,
        "not_admitted"
    );
    store.admit(&newer, &specs, &[]).unwrap();
    assert_eq!(
        ReplicaStore::open(&folder.path().join("r"), VM).unwrap_err().code,
        "replica_in_use",
        "one process at a time"
    );
}

#[test]
fn fencing_epochs_from_different_primary_clusters_are_not_compared() {
    let (folder, mut primary, mut store) = setup(&[200_000], 1);
    let specs = primary.specs();
    let of = |cluster: u8, sender| Epochs {
        cluster: Fingerprint([cluster; 32]),
        sender: SenderEpoch::from_number(sender),
        ..epochs()
    };
    store.admit(&of(0xa1, 900), &specs, &[]).unwrap();
    // The primary's cluster is recreated, so its epochs start again.
    let anew = of(0xb2, 5);
    store.admit(&anew, &specs, &[]).unwrap();
    let (set, extents) = primary.next_set(store.state().newest);
    assert_eq!(store.begin(&of(0xa1, 900), &set).unwrap_err().code, "not_admitted", "the previous session has ended");
    store.begin(&anew, &set).unwrap();
    for extent in &extents {
        store.append(&anew, extent).unwrap();
    }
    store.finish(&anew, extents.len() as u64).unwrap();
    store.commit().unwrap();
    check_points(&store, &primary.history);
    // The highest epoch of each cluster is remembered across other clusters' sessions and across a restart.
    drop(store);
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    for stale in [of(0xa1, 899), of(0xb2, 4)] {
        assert_eq!(store.admit(&stale, &specs, &[]).unwrap_err().code, "stale_sender", "{stale:?}");
    }
    store.admit(&of(0xa1, 900), &specs, &[]).unwrap();
    // The number of remembered clusters is bounded, and the current cluster is never evicted.
    for cluster in 0..20 {
        store.admit(&of(cluster, 7), &specs, &[]).unwrap();
        assert_eq!(store.admit(&of(cluster, 6), &specs, &[]).unwrap_err().code, "stale_sender");
    }
    assert_eq!(store.manifest().senders.len(), 8);
}

#[test]
fn invalid_change_set_is_refused_and_changes_nothing() {
    let (_folder, mut primary, mut store) = setup(&[200_000], 2);
    let newest = store.state().newest;
    primary.write();
    primary.disks[0].1[0] ^= 1;
    let (set, extents) = primary.next_set(newest);
    let base = newest.unwrap();
    let refused = |store: &mut ReplicaStore, change: &dyn Fn(&mut landfall_proto::message::data::ChangeSet)| {
        let mut bad = set.clone();
        change(&mut bad);
        store.begin(&epochs(), &bad).unwrap_err().code
    };
    let other = Tip { sequence: base.sequence, root: Root([1; 32]) };
    assert_eq!(refused(&mut store, &|bad| bad.base = Some(other)), "base_mismatch");
    assert_eq!(refused(&mut store, &|bad| bad.base = Some(Tip { sequence: 1, ..base })), "base_mismatch");
    assert_eq!(refused(&mut store, &|bad| bad.tip.sequence = base.sequence), "stale_sequence");
    assert_eq!(refused(&mut store, &|bad| bad.tip.root = Root([1; 32])), "bad_root");
    assert_eq!(refused(&mut store, &|bad| bad.resume_at = 4), "bad_resume");
    assert_eq!(refused(&mut store, &|bad| bad.disks.clear()), "invalid_value");
    assert_eq!(refused(&mut store, &|bad| bad.disks[0].0.bytes = 100), "disk_size");
    assert_eq!(store.append(&epochs(), &extents[0]).unwrap_err().code, "nothing_staged");

    store.begin(&epochs(), &set).unwrap();
    let beyond = Extent { disk: 0, offset: 200_704, content: Content::Zero(4096) };
    let foreign = Extent { disk: 1, offset: 0, content: Content::Zero(4096) };
    for bad in [beyond, foreign, extent::data(0, 1, vec![0; 4096])] {
        assert_eq!(store.append(&epochs(), &bad).unwrap_err().code, "bad_extent");
    }
    // With one extent missing, the root does not match. The change set is dropped, and the points remain.
    for extent in &extents[1..] {
        store.append(&epochs(), extent).unwrap();
    }
    assert_eq!(store.finish(&epochs(), extents.len() as u64).unwrap_err().code, "extents_missing");
    assert_eq!(store.finish(&epochs(), extents.len() as u64 - 1).unwrap_err().code, "root_mismatch");
    assert_eq!(store.commit().unwrap_err().code, "nothing_staged");
    assert_eq!(store.state().staged, None);
    assert_eq!(listed(&store), [1, 2]);
    stage(&mut store, &set, &extents).unwrap();
    store.commit().unwrap();
    assert_eq!(store.begin(&epochs(), &set).unwrap(), Begun::Listed, "an answer got lost");
    check_points(&store, &primary.history);
}

#[test]
fn receiving_a_change_set_resumes_where_the_interrupted_session_stopped() {
    let (folder, mut primary, mut store) = setup(&[3_000_000], 1);
    for at in (0..3_000_000).step_by(40_000) {
        primary.disks[0].1[at] ^= 1;
    }
    let (mut set, extents) = primary.next_set(store.state().newest);
    assert!(extents.len() > 50);
    store.begin(&epochs(), &set).unwrap();
    for extent in &extents[..30] {
        store.append(&epochs(), extent).unwrap();
    }
    drop(store);
    // A torn record at the end: as a power cut leaves it.
    let log = folder.path().join("r").join(layout::STAGED);
    let length = std::fs::metadata(&log).unwrap().len();
    std::fs::File::options().write(true).open(&log).unwrap().set_len(length - 5).unwrap();

    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    let state = store.admit(&epochs(), &primary.specs(), &[]).unwrap();
    let staged = state.staged.unwrap();
    assert_eq!((staged.tip, state.staged_whole), (set.tip, false));
    assert_eq!(staged.extents, 29);
    set.resume_at = staged.extents;
    assert_eq!(store.begin(&epochs(), &set).unwrap(), Begun::Staging(29));
    assert_eq!(store.append(&epochs(), &extents[3]).unwrap_err().code, "bad_extent", "sent already");
    for extent in &extents[29..] {
        store.append(&epochs(), extent).unwrap();
    }
    store.finish(&epochs(), extents.len() as u64).unwrap();
    drop(store);

    // A fully staged change set survives a restart. It is not listed yet, and cannot be replaced.
    let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    assert!(store.state().staged_whole);
    assert_eq!(listed(&store), [1]);
    set.resume_at = 0;
    assert_eq!(store.begin(&epochs(), &set).unwrap(), Begun::Whole);
    let mut other = set.clone();
    other.taken_at.0 += 1;
    assert_eq!(store.begin(&epochs(), &other).unwrap_err().code, "staged_pending");
    store.finish(&epochs(), extents.len() as u64).unwrap();
    assert_eq!(store.commit().unwrap().sequence, 2);
    check_points(&store, &primary.history);

    primary.disks[0].1[9] ^= 1;
    let (set, extents) = primary.next_set(store.state().newest);
    stage(&mut store, &set, &extents).unwrap();
    store.drop_staged().unwrap();
    assert_eq!(store.commit().unwrap_err().code, "nothing_staged");
    assert_eq!(listed(&store), [1, 2]);
}

#[test]
fn received_change_set_and_its_directory_are_fsynced_before_acknowledgement() {
    let (_folder, mut primary, mut store) = setup(&[200_000], 1);
    primary.disks[0].1[0] ^= 1;
    let (set, extents) = primary.next_set(store.state().newest);
    faults::fail_from(None, 0);
    stage(&mut store, &set, &extents).unwrap();
    let names = faults::names();
    let written = names.iter().position(|name| name == "write trailer").expect("the log ends");
    let after: Vec<&str> = names[written + 1..].iter().map(String::as_str).collect();
    assert!(after.ends_with(&["sync staged.log", "sync folder"]), "answered before it is on disk: {names:?}");
}

#[test]
fn resync_of_replica_with_backing_chain_keeps_existing_recovery_points_and_adds_one() {
    let (folder, mut primary, mut store) = setup(&[1_000_000], 3);
    drop(store);
    std::fs::remove_file(folder.path().join("r").join("vda.index")).unwrap();
    store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
    primary.write();
    primary.disks[0].1[500_000] ^= 1;
    let extents = primary.resync_extents(&mut store);
    let set = primary.record_set(None);
    store.admit(&epochs(), &primary.specs(), &[]).unwrap();
    stage(&mut store, &set, &extents).unwrap();
    store.commit().unwrap();
    assert_eq!(listed(&store), [1, 2, 3, 4]);
    check_points(&store, &primary.history);
}

#[test]
fn recovery_points_on_another_host_are_listed_as_unreachable_until_newer_ones_replace_them() {
    let (_folder, mut primary, mut store) = setup(&[200_000], 3);
    let known: Vec<_> = store.points();
    let other = tempfile::tempdir().unwrap();
    let mut seeding = ReplicaStore::open(&other.path().join("r"), VM).unwrap();
    seeding.set_recovery_points(1).unwrap();
    seeding.admit(&epochs(), &primary.specs(), &known).unwrap();
    let states: Vec<_> = seeding.points().iter().map(|point| (point.sequence, point.state)).collect();
    assert_eq!(states, [(2, PointState::Unreachable), (3, PointState::Unreachable)]);
    for _ in 0..2 {
        primary.write();
        primary.disks[0].1[0] ^= 1;
        primary.replicate(&mut seeding).unwrap();
    }
    let states: Vec<_> = seeding.points().iter().map(|point| (point.sequence, point.state)).collect();
    assert_eq!(states, [(4, PointState::Listed), (5, PointState::Listed)]);
    // A replica host that has these points still lists them.
    store.admit(&epochs(), &primary.specs(), &known).unwrap();
    assert!(store.points().iter().all(|point| point.state == PointState::Listed));
    assert!(export_point(&store, 3).unwrap()[0] == primary.history[&3][0].1);
}

#[test]
fn new_replica_host_lists_recovery_points_from_before_vm_migration_as_unreachable() {
    let (_folder, mut primary, mut store) = setup(&[200_000], 3);
    // The VM migrates. Its new node learns the points from the replica host's welcome message, and creates one point.
    let mut known = store.points();
    primary.write();
    known.push(primary.replicate(&mut store).unwrap());
    // The replica host fails, and initial replication to another host starts.
    let other = tempfile::tempdir().unwrap();
    let mut seeding = ReplicaStore::open(&other.path().join("r"), VM).unwrap();
    seeding.set_recovery_points(3).unwrap();
    seeding.admit(&epochs(), &primary.specs(), &known).unwrap();
    let states: Vec<_> = seeding.points().iter().map(|point| (point.sequence, point.state)).collect();
    assert_eq!(states, [1, 2, 3, 4].map(|sequence| (sequence, PointState::Unreachable)));
}

#[test]
fn outdated_replica_lists_newer_recovery_points_on_another_host_as_unreachable() {
    let (_folder, mut primary, mut store) = setup(&[200_000], 2);
    let other = tempfile::tempdir().unwrap();
    let mut stale = ReplicaStore::open(&other.path().join("r"), VM).unwrap();
    stale.set_recovery_points(1).unwrap();
    stale.admit(&epochs(), &primary.specs(), &[]).unwrap();
    primary.replicate(&mut stale).unwrap();
    let have = stale.points().len();
    for _ in 0..2 {
        primary.write();
        primary.replicate(&mut store).unwrap();
    }
    stale.admit(&epochs(), &primary.specs(), &store.points()).unwrap();
    let newer: Vec<_> = stale.points().into_iter().skip(have).map(|point| point.state).collect();
    assert_eq!(newer, [PointState::Unreachable, PointState::Unreachable], "{:?}", stale.points());
}

#[test]
fn replica_storage_handles_can_be_moved_to_another_thread() {
    fn movable<T: Send + 'static>() {}
    movable::<ReplicaStore>();
    movable::<PinnedPoint>();
    movable::<CopySource>();
    movable::<Import>();
    movable::<crate::image::Source>();
    movable::<crate::image::HashIndex>();
    movable::<crate::image::IndexWriter>();
    movable::<crate::image::ChangeSetWriter>();
    movable::<crate::image::ChangeSetReader>();
}

#[test]
fn writing_disks_in_parallel_produces_correct_recovery_points() {
    let (_folder, mut primary, mut store) = setup(&[300_000, 65_536, 90_001, 200_000, 70_000], 0);
    store.set_disks_at_once(3);
    for _ in 0..6 {
        primary.write();
        primary.replicate(&mut store).unwrap();
    }
    assert_eq!(listed(&store).len(), 4);
    check_points(&store, &primary.history);
}
