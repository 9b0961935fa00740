//! Judges folders by their records and by the committed state.

use landfall_proto::id::{Epoch, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::{Command, FailoverId, FailoverStep, Found, Loss, SiteChange};
use landfall_proto::replica_record::{FolderImport, ImportStep};

use super::*;
use crate::vms::two_sites_tests::{POINT, Sites, VM, commit, name};

const HOST: MemberId = Found::FOUNDER;
const OTHER_HOST: MemberId = MemberId::from_number(77);

fn record_of(state: &State) -> ReplicaRecord {
    state.vm(VM).replica_record(UnixMillis(1), 86_400_000).unwrap()
}

fn without_replica(mut state: State) -> State {
    commit(&mut state, Command::RemoveReplica { vm: VM, primary: None }).unwrap();
    state
}

/// Returns a current folder at epoch 10 whose newest point has this number and capture time.
fn folder(number: u64, taken_at: u64) -> FoundFolder {
    FoundFolder {
        vm: VM,
        name: None,
        storage: name("default"),
        path: String::new(),
        installation: Some(1),
        home: None,
        standing: Standing::Current,
        epoch: Epoch::from_number(10),
        newest: Ok((number, UnixMillis(taken_at))),
        has_images: false,
    }
}

/// Asserts that `better` is chosen in either order.
#[track_caller]
fn assert_wins(better: FoundFolder, worse: FoundFolder) {
    let mut copies = [(HOST, better), (OTHER_HOST, worse)];
    for _ in 0..2 {
        assert_eq!(newest_copy(&copies).map(|(host, _)| *host), Some(HOST), "{copies:?}");
        copies.reverse();
    }
}

#[test]
fn import_prefers_current_replica_folder_then_later_generation_then_one_with_vm_images() {
    let later_epoch = Epoch::from_number(11);
    assert_wins(folder(4, 4), FoundFolder { standing: Standing::Moved, epoch: later_epoch, ..folder(5, 5) });
    assert_wins(FoundFolder { epoch: later_epoch, ..folder(4, 4) }, FoundFolder { has_images: true, ..folder(5, 5) });
    assert_wins(FoundFolder { has_images: true, ..folder(4, 4) }, folder(5, 5));
    assert_wins(folder(5, 4), folder(4, 5));
}

#[test]
fn import_prefers_latest_captured_data_among_replica_folders_of_different_installations() {
    let older = FoundFolder { epoch: Epoch::from_number(99), has_images: true, ..folder(99, 4) };
    assert_wins(FoundFolder { installation: Some(2), ..folder(1, 5) }, older.clone());
    assert_wins(FoundFolder { installation: None, ..folder(1, 5) }, older);
}

#[test]
fn import_prefers_a_readable_replica_folder_over_a_damaged_one() {
    let damaged = FoundFolder { newest: Err("damaged".to_owned()), has_images: true, ..folder(5, 5) };
    assert_wins(FoundFolder { standing: Standing::Moved, ..folder(4, 4) }, damaged);
}

#[test]
fn cluster_state_decides_whether_own_replica_folder_is_current_moved_or_ended() {
    let [_, away] = Sites::new().states;
    let record = record_of(&away);
    assert_eq!(standing(&away, HOST, VM, Some(&record)), Standing::Current);
    assert_eq!(standing(&away, OTHER_HOST, VM, Some(&record)), Standing::Moved);
    let ended = without_replica(away);
    assert_eq!(standing(&ended, HOST, VM, Some(&record)), Standing::Ended);
    let moved = ReplicaRecord { standing: Standing::Moved, ..record };
    assert_eq!(standing(&ended, HOST, VM, Some(&moved)), Standing::Moved);
}

#[test]
fn replica_folder_of_failed_over_vm_that_became_primary_is_classed_as_local_vm_storage() {
    // Both sites of the fixture have one cluster ID, so the home site stands in for the other after a reversal.
    let [primary, mut away] = Sites::new().states;
    assert_eq!(standing(&primary, HOST, VM, Some(&record_of(&away))), Standing::Ended);
    let epoch = away.vm(VM).replica().unwrap().epoch;
    let id = FailoverId(1);
    let step = FailoverStep::Unplanned { epoch, id, point: POINT, loss: Loss::default(), if_died: Default::default() };
    commit(&mut away, Command::Failover { vm: VM, step: Box::new(step) }).unwrap();
    assert_eq!(standing(&primary, HOST, VM, Some(&record_of(&away))), Standing::Local);
}

#[test]
fn replica_folder_of_another_installation_is_current_or_ended_as_its_metadata_says() {
    let [_, away] = Sites::new().states;
    for recorded in [Standing::Current, Standing::Ended] {
        let record = ReplicaRecord { installation: Some(1), standing: recorded, ..record_of(&away) };
        assert_eq!(standing(&away, OTHER_HOST, VM, Some(&record)), recorded);
    }
}

#[test]
fn replica_folder_without_metadata_counts_as_current_unless_its_vm_is_on_another_host() {
    let [_, away] = Sites::new().states;
    assert_eq!(standing(&away, OTHER_HOST, VmId(uuid::Uuid::from_u128(8)), None), Standing::Current);
    assert_eq!(standing(&away, OTHER_HOST, VM, None), Standing::Moved);
}

#[test]
fn replica_folder_counts_as_foreign_only_with_recovery_points_from_another_installation() {
    let [_, away] = Sites::new().states;
    let own = record_of(&away);
    assert!(!is_foreign(&away, &own, Some(5)));
    let foreign = ReplicaRecord { installation: Some(1), ..own };
    assert!(is_foreign(&away, &foreign, Some(5)));
    assert!(!is_foreign(&away, &foreign, None));
}

#[test]
fn after_import_only_newer_or_unrelated_replica_folders_still_count_as_not_imported() {
    let [_, away] = Sites::new().states;
    let record = ReplicaRecord { installation: Some(1), epoch: Epoch::from_number(10), ..record_of(&away) };
    let mut state = without_replica(away);
    state.cluster.level = Level(9);
    let step = ImportStep::Import(Box::new(FolderImport {
        host: HOST,
        storage: name("default"),
        record: record.clone(),
        newest: 5,
        is_trusted: true,
        resumption: None,
        next_instance: FailoverId(2),
    }));
    commit(&mut state, Command::Site(Box::new(SiteChange::Import(VM, step)))).unwrap();
    let at_epoch = |number| ReplicaRecord { epoch: Epoch::from_number(number), ..record.clone() };
    assert_eq!([4, 5, 6].map(|newest| is_foreign(&state, &record, Some(newest))), [false, false, true]);
    assert!(!is_foreign(&state, &at_epoch(9), Some(6)));
    assert!(is_foreign(&state, &at_epoch(11), Some(4)));
    assert!(is_foreign(&state, &ReplicaRecord { installation: Some(2), ..record.clone() }, Some(4)));
}
