//! Power cuts and failed syncs at every step of an initial replication, which writes straight into the base images.
//! No acknowledged batch may be lost, and the first recovery point must be exact whether the sender then resumes or
//! sends other data.

use std::path::Path;

use landfall_kit::power::PowerDisk;
use landfall_proto::Refusal;
use landfall_proto::message::data::ChangeSet;
use landfall_proto::message::part::next_number;
use landfall_replica::folder::{Begun, ReplicaStore};

use crate::content;
use crate::matrix::{Fault, put};
use crate::replica::{epochs, vm};

/// The number of batches before the change set that completes the point.
const BATCHES: u64 = 2;

/// What the sender does after the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sender {
    Resumes,
    /// The guest has trimmed all data that the replica has not applied, so none of it is sent again.
    Trims,
}

/// Returns the disks after `batches` batches, each of which adds a third of both disks.
fn after(batches: u64) -> Vec<Vec<u8>> {
    let mut disks = content::at_point(1);
    for data in &mut disks {
        let sent = (data.len() * batches as usize / (BATCHES as usize + 1)).next_multiple_of(4096).min(data.len());
        data[sent..].fill(0);
    }
    disks
}

fn batches_in(sequence: u64) -> u64 {
    if sequence == 1 { BATCHES + 1 } else { sequence - next_number(1, None) + 1 }
}

/// Replicates until there is a point, counts the `applied` change sets, and returns the point's expected content.
fn replicate(folder: &Path, sender: Sender, applied: &mut u64) -> Result<Vec<Vec<u8>>, Refusal> {
    let scratch = tempfile::tempdir().unwrap();
    let mut store = ReplicaStore::open(&folder.join("replica"), vm())?;
    if store.state().staged_whole {
        store.commit()?;
    }
    let mut state = store.admit(&epochs(), &content::disks(), &[])?;
    let kept = state.newest.map_or(0, |tip| batches_in(tip.sequence));
    assert!(kept >= *applied, "{applied} change sets were acknowledged, but the replica has {kept}");
    let limit = if sender == Sender::Trims { kept } else { u64::MAX };
    let content_at = |sequence| after(batches_in(sequence).min(limit));
    *applied = kept;
    while *applied <= BATCHES {
        let sequence = if *applied < BATCHES && sender == Sender::Resumes { next_number(1, state.newest) } else { 1 };
        let (set, extents) = content::change_set_of(scratch.path(), &mut store, state.newest, sequence, &content_at)?;
        let resume_at = state.staged.filter(|staged| staged.tip == set.tip).map_or(0, |staged| staged.extents);
        assert_eq!(store.begin(&epochs(), &ChangeSet { resume_at, ..set })?, Begun::Staging(resume_at));
        extents[resume_at as usize..].iter().try_for_each(|extent| store.append(&epochs(), extent))?;
        store.finish(&epochs(), extents.len() as u64)?;
        store.commit()?;
        (*applied, state) = (batches_in(sequence), store.state());
    }
    Ok(content_at(1))
}

/// Returns true if the first point is exact after `fault` and another power cut.
fn survives(disk: &mut PowerDisk, fault: Fault, sender: Sender, seed: u64) -> bool {
    put(tempfile::tempdir().unwrap().path(), disk.path());
    match fault {
        Fault::Power(at) => disk.cut_after(at, seed),
        Fault::Sync(nth) => disk.fail_sync(nth),
    }
    let mut applied = 0;
    drop(replicate(disk.path(), Sender::Resumes, &mut applied));
    disk.cut(seed + 1);
    disk.restore().unwrap();
    let expected = replicate(disk.path(), sender, &mut applied).unwrap_or_else(|why| panic!("{fault:?}: {why}"));
    disk.cut(seed + 2);
    disk.restore().unwrap();
    let store = ReplicaStore::open(&disk.path().join("replica"), vm()).unwrap();
    let exported = tempfile::tempdir().unwrap();
    let report = store.pin(Some(1)).and_then(|point| point.export(exported.path(), &mut |_| Ok(())));
    report.is_ok_and(|report| report.files.iter().map(|file| std::fs::read(file).unwrap()).eq(expected))
}

/// Returns a power cut at each operation of an initial replication, and a failure of each of its syncs.
fn all_faults(disk: &PowerDisk) -> Vec<Fault> {
    put(tempfile::tempdir().unwrap().path(), disk.path());
    let (operations, syncs) = (disk.operations(), disk.syncs());
    replicate(disk.path(), Sender::Resumes, &mut 0).unwrap();
    let cuts = (1..=disk.operations() - operations).map(Fault::Power);
    cuts.chain((1..=disk.syncs() - syncs).map(Fault::Sync)).collect()
}

fn check_every_step(sender: Sender) {
    let Some(mut disk) = PowerDisk::mount_or_skip("power cuts in an initial replication") else { return };
    let faults = all_faults(&disk);
    for (seed, fault) in (0..).step_by(3).zip(&faults) {
        assert!(survives(&mut disk, *fault, sender, seed), "the first point is wrong after {fault:?}");
    }
    let toll = disk.toll();
    println!("{} faults, {toll:?}", faults.len());
    assert!(toll.pages_dropped > 0 && toll.names_dropped > 0, "{toll:?}");
}

#[test]
fn initial_replication_resumes_after_a_power_cut_or_failed_sync_at_every_step() {
    check_every_step(Sender::Resumes);
}

#[test]
fn unacknowledged_initial_data_is_undone_after_a_power_cut_or_failed_sync_at_every_step() {
    check_every_step(Sender::Trims);
}
