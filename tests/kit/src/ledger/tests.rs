//! The ledger rejects each violation, and accepts the same history once a command permits it.

use super::*;

const HOME: Place = Place { site: 0, host: 0 };
const AWAY: Place = Place { site: 1, host: 1 };

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn disks(vda: &[usize], vdb: &[usize]) -> Disks {
    Disks::from([("vda".to_owned(), vda.iter().copied().collect()), ("vdb".to_owned(), vdb.iter().copied().collect())])
}

fn start(ledger: &mut Ledger, place: Place, disks: Disks) -> Result<Arrival, String> {
    ledger.started(0, &Start { place, disks, at: at(100), could_know: true, may_be_failed_over: true })
}

/// A VM that runs at home, and has made the writes 1, 2 and 3 at 10, 20 and 30 s.
fn running() -> Ledger {
    let mut ledger = Ledger::default();
    ledger.add_vm("db", 0, disks(&[], &[]), at(0));
    assert_eq!(start(&mut ledger, HOME, disks(&[], &[])), Ok(Arrival::Resumed));
    for (target, seconds) in [("vda", 10), ("vdb", 20), ("vda", 30)] {
        ledger.wrote(0, HOME.host, target, at(seconds));
    }
    ledger
}

fn stopped() -> Ledger {
    let mut ledger = running();
    ledger.stopped(0, HOME.host, Stopper::Landfall);
    ledger
}

fn failed_over() -> Ledger {
    let mut ledger = running();
    ledger.permit(0, Permit::Failover { site: 1, before: None });
    start(&mut ledger, AWAY, disks(&[1], &[2])).unwrap();
    ledger.wrote(0, AWAY.host, "vda", at(110));
    ledger
}

#[test]
fn test_oracle_requires_all_writes_and_a_stopped_source_vm_for_a_planned_failover() {
    assert_eq!(start(&mut stopped(), AWAY, disks(&[1, 3], &[2])), Ok(Arrival::Moved));
    assert!(start(&mut stopped(), AWAY, disks(&[1], &[2])).unwrap_err().contains("what it wrote"));
    assert!(start(&mut running(), AWAY, disks(&[1, 3], &[2])).unwrap_err().contains("runs twice"));
}

#[test]
fn test_oracle_rejects_vm_disks_captured_at_two_different_moments() {
    assert_eq!(running().time_of(0, &disks(&[1], &[2])), Ok(at(20)));
    assert!(running().time_of(0, &disks(&[1, 3], &[])).is_err());
}

#[test]
fn test_oracle_checks_a_restore_against_the_requested_time_and_the_reported_data_loss() {
    let restored = |before, content| {
        let mut ledger = stopped();
        ledger.permit(0, Permit::Restore { before: Some(at(before)) });
        start(&mut ledger, HOME, content)
    };
    assert!(restored(15, disks(&[1], &[2])).unwrap_err().contains("later than"));
    let Ok(Arrival::SetBack { lost_since: Some(lost_since), .. }) = restored(15, disks(&[1], &[])) else { panic!() };
    assert_eq!(running().check_loss(0, lost_since, at(15)), Ok(()));
    assert!(running().check_loss(0, lost_since, at(25)).is_err());
}

#[test]
fn test_oracle_lets_the_original_vm_start_only_if_chosen_or_its_host_missed_the_failover() {
    let old_copy = |could_know, permit: Option<Permit>| {
        let mut ledger = failed_over();
        ledger.stopped(0, HOME.host, Stopper::Other);
        permit.into_iter().for_each(|permit| ledger.permit(0, permit));
        ledger.started(
            0,
            &Start { place: HOME, disks: disks(&[1, 3], &[2]), at: at(200), could_know, may_be_failed_over: true },
        )
    };
    assert!(old_copy(true, None).unwrap_err().contains("could know"));
    assert_eq!(old_copy(false, None), Ok(Arrival::Uninformed));
    assert_eq!(old_copy(true, Some(Permit::Return)), Ok(Arrival::Returned));
}

#[test]
fn test_oracle_permits_losing_only_the_writes_unique_to_a_discarded_side_of_a_split_brain() {
    let mut ledger = failed_over();
    ledger.wrote(0, HOME.host, "vdb", at(120));
    ledger.discard(0, &disks(&[1, 3], &[2]));
    assert_eq!(ledger.writes_to_keep(), Content::from([1, 2, 4, 5]));
}

#[test]
fn test_oracle_expects_a_restart_only_of_vms_that_the_product_itself_stopped() {
    let mut ledger = stopped();
    assert_eq!(ledger.owed_a_start(), ["db"]);
    start(&mut ledger, AWAY, disks(&[1, 3], &[2])).unwrap();
    ledger.stopped(0, AWAY.host, Stopper::Other);
    assert_eq!(ledger.owed_a_start(), [""; 0]);
}

#[test]
fn test_oracle_rejects_a_vm_start_that_lacks_writes_of_a_newer_non_abandoned_recovery_point() {
    let mut ledger = failed_over();
    let older = disks(&[1], &[2]);
    let newest = disks(&[1, 4], &[2]);
    assert!(ledger.check_newest(0, &older, &newest).unwrap_err().contains("{4}"));
    assert_eq!(ledger.of_outage(0, &newest), Content::from([4]));
    assert_eq!(ledger.check_newest(0, &newest, &disks(&[1, 3], &[2])), Ok(()), "that point is abandoned");
    ledger.permit(0, Permit::Return);
    assert_eq!(ledger.check_newest(0, &older, &newest), Ok(()));
}

#[test]
fn test_oracle_lets_data_replaced_by_a_restore_return_only_for_a_time_before_that_restore() {
    let restored_again = |before| {
        let mut ledger = stopped();
        ledger.permit(0, Permit::Restore { before: Some(at(15)) });
        start(&mut ledger, HOME, disks(&[1], &[])).unwrap();
        ledger.stopped(0, HOME.host, Stopper::Landfall);
        ledger.permit(0, Permit::Restore { before: Some(at(before)) });
        start(&mut ledger, HOME, disks(&[1, 3], &[2]))
    };
    assert!(restored_again(50).is_ok());
    assert!(restored_again(150).unwrap_err().contains("abandoned"));
}

#[test]
fn test_oracle_lets_a_restore_drop_a_disk_only_if_the_restore_announced_it() {
    let restored = |plan| {
        let mut ledger = failed_over();
        let mut grown = ledger.disks(0).clone();
        grown.insert("vdc".to_owned(), Content::new());
        ledger.changed_disks(0, AWAY.host, grown, at(120));
        ledger.restore_planned(0, plan);
        ledger.stopped(0, AWAY.host, Stopper::Landfall);
        ledger.permit(0, Permit::Restore { before: None });
        start(&mut ledger, AWAY, disks(&[1], &[2]))
    };
    assert!(restored("db loses vdc").is_ok());
    assert!(restored("db restarts").unwrap_err().contains("unannounced"));
}

#[test]
fn test_oracle_lets_outdated_disks_replace_production_only_if_the_operator_chooses_them() {
    let moved = |permit: Option<Permit>| {
        let mut ledger = failed_over();
        [HOME, AWAY].into_iter().for_each(|place| ledger.stopped(0, place.host, Stopper::Landfall));
        permit.into_iter().for_each(|permit| ledger.permit(0, permit));
        start(&mut ledger, AWAY, disks(&[1, 3], &[2]))
    };
    assert!(moved(None).unwrap_err().contains("replaces production"));
    assert_eq!(moved(Some(Permit::Return)), Ok(Arrival::Moved));
}
