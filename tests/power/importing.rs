//! Power cuts and failed syncs while an import claims a replica's folder and replaces its record. After each, the
//! folder has the old record or the new one and every point, and the import can finish.

use std::path::Path;

use landfall_kit::power::{PowerDisk, Workload};
use landfall_proto::Refusal;
use landfall_proto::id::Epoch;
use landfall_proto::replica_record::ReplicaRecord;
use landfall_replica::folder::Manifest;
use landfall_replica::folder::foreign::{check_foreign_folder, take_folder};
use landfall_replica::folder::record::{read_record, write_record};

use crate::matrix::{Fault, put};
use crate::replica::{Acked, ReplicaHost, epochs, vm};

const NEWEST: u64 = 4;
/// The replica's epoch at the new installation, which is lower than the one in the folder.
const EPOCH: Epoch = Epoch::from_number(2);
/// How often each fault is tried. The seed decides which unsynced writes survive.
const SEEDS: u64 = 4;

fn record_of(installation: u128) -> ReplicaRecord {
    let sample = serde_json::from_str(include_str!("../../proto/tests/wire/replica_record.json")).unwrap();
    ReplicaRecord { installation: Some(installation), ..sample }
}

fn import(folder: &Path) -> Result<(), Refusal> {
    take_folder(folder, EPOCH)?;
    write_record(folder, &record_of(2))
}

/// Asserts that the replica in `location` is whole, and returns true if it has the new record.
fn check(host: &mut ReplicaHost, location: &Path, shown: &str) -> bool {
    let folder = location.join("replica");
    check_foreign_folder(&folder).unwrap_or_else(|refusal| panic!("{shown}: {refusal}"));
    let record = read_record(&folder, vm()).unwrap_or_else(|refusal| panic!("{shown}: {refusal}"));
    let is_new = record == Some(record_of(2));
    assert!(is_new || record == Some(record_of(1)), "{shown}: {record:?}");
    // The new record marks the folder as this installation's, in which the old epoch would lock out every sender.
    let epoch = Manifest::load(&folder.join("manifest")).unwrap().unwrap().epoch;
    assert!(epoch == EPOCH || (!is_new && epoch == epochs().assignment), "{shown}: epoch {epoch}");
    host.check(location, &Acked { staged: NEWEST, listed: NEWEST }).unwrap_or_else(|fault| panic!("{shown}: {fault}"));
    is_new
}

#[test]
fn replica_import_survives_a_power_cut_at_every_file_operation() {
    let Some(mut disk) = PowerDisk::mount_or_skip("imports under power cuts") else { return };
    let mut host = ReplicaHost::new();
    let lost = tempfile::tempdir().unwrap();
    let template = lost.path().join("replica");
    host.receive(lost.path(), NEWEST, &mut Acked::default()).unwrap();
    write_record(&template, &record_of(1)).unwrap();

    let folder = disk.path().join("replica");
    put(&template, disk.path());
    let (changes, syncs) = (disk.operations(), disk.syncs());
    import(&folder).unwrap();
    let (changes, syncs) = (disk.operations() - changes, disk.syncs() - syncs);

    // The last cut comes after the import has returned.
    let faults = (1..=changes + 1).map(Fault::Power).chain((1..=syncs).map(Fault::Sync));
    let mut outcomes = Vec::new();
    for (fault, seed) in faults.flat_map(|fault| (0..SEEDS).map(move |_| fault)).zip(0..) {
        let shown = format!("{fault:?}, seed {seed}");
        put(&template, disk.path());
        match fault {
            Fault::Power(at) => disk.cut_after(at, seed),
            Fault::Sync(nth) => disk.fail_sync(nth),
        }
        let has_finished = import(&folder).is_ok();
        disk.cut(seed);
        disk.restore().unwrap();
        let is_new = check(&mut host, disk.path(), &shown);
        assert!(is_new || !has_finished, "{shown}: a finished import was lost");
        outcomes.push(is_new);

        import(&folder).unwrap_or_else(|refusal| panic!("{shown}, again: {refusal}"));
        assert!(check(&mut host, disk.path(), &format!("{shown}, again")), "{shown}: the old record remains");
    }
    assert!(outcomes.contains(&false) && outcomes.contains(&true), "{outcomes:?}");
}
