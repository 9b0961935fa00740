//! Initial replication writes its data straight into the base images, and can always resume or undo that.

use std::fs;

use landfall_kit::content::random_bytes;
use landfall_proto::id::Root;
use landfall_proto::message::data::{ChangeSet, Extent};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::parts_tests::Sender;
use crate::folder::chains::base::Base;
use crate::folder::layout::{STAGED, TAILS};
use crate::folder::test_primary::{Primary, VM, check_points, epochs, setup, stage};
use crate::folder::{Begun, ReplicaStore};
use crate::image::change_set::HEADER_BYTES;
use crate::image::durable::faults;
use crate::image::extent::data_length;
use crate::image::test_disk::MemoryDisk;
use crate::image::{IndexForm, Readable, index::regions};

const MIB: usize = 1 << 20;

fn reopen(store: ReplicaStore) -> ReplicaStore {
    let folder = store.folder().to_owned();
    drop(store);
    let store = ReplicaStore::open(&folder, VM).unwrap();
    assert_eq!(store.fault(), None);
    store
}

fn append_all(store: &mut ReplicaStore, extents: &[Extent]) {
    extents.iter().for_each(|extent| store.append(&epochs(), extent).unwrap());
}

/// Returns the size of the staged log's records.
fn logged_bytes(store: &ReplicaStore) -> u64 {
    fs::metadata(store.folder().join(STAGED)).unwrap().len().saturating_sub(HEADER_BYTES)
}

fn data_bytes(extents: &[Extent]) -> u64 {
    extents.iter().map(data_length).sum()
}

/// Replicates a first batch of 1 MiB, and stages all extents of the second without finishing it.
fn interrupt_second_batch() -> (tempfile::TempDir, Primary, ReplicaStore, Sender, (ChangeSet, Vec<Extent>)) {
    let (folder, mut primary, mut store) = setup(&[20 * MIB], 0);
    let mut sender = Sender::new(folder.path(), IndexForm::Leaves);
    let (first, extents) = sender.next(&mut primary, &mut store, Some(MIB as u64));
    stage(&mut store, &first, &extents).and_then(|()| store.commit()).unwrap();
    let (second, extents) = sender.next(&mut primary, &mut store, Some(6 * MIB as u64));
    assert!(extents.len() > 2);
    store.begin(&epochs(), &second).unwrap();
    append_all(&mut store, &extents);
    (folder, primary, store, sender, (second, extents))
}

fn finish_replication(primary: &mut Primary, store: &mut ReplicaStore, sender: &mut Sender) {
    let (set, extents) = sender.next(primary, store, None);
    stage(store, &set, &extents).and_then(|()| store.commit()).unwrap();
    check_points(store, &primary.history);
}

#[test]
fn initial_replication_keeps_its_data_out_of_the_log_and_later_changes_do_not() {
    let (folder, mut primary, mut store) = setup(&[20 * MIB + 700, 300_000], 0);
    let mut sender = Sender::new(folder.path(), IndexForm::Leaves);
    for space in [Some(3 << 20), Some(3 << 20), Some(3 << 20), None] {
        let (set, extents) = sender.next(&mut primary, &mut store, space);
        stage(&mut store, &set, &extents).unwrap();
        assert!(logged_bytes(&store) < data_bytes(&extents) / 100, "{} bytes were logged", logged_bytes(&store));
        store.commit().unwrap();
    }
    primary.disks[0].1[19 * MIB..20 * MIB].fill(7);
    let (set, extents) = sender.next(&mut primary, &mut store, None);
    stage(&mut store, &set, &extents).unwrap();
    assert!(logged_bytes(&store) > MIB as u64);
    check_points(&store, &primary.history);
}

#[test]
fn data_of_an_abandoned_batch_does_not_reach_the_first_recovery_point() {
    for lost_file in [None, Some(STAGED), Some("vda.index")] {
        let (_folder, mut primary, store, mut sender, (second, _)) = interrupt_second_batch();
        lost_file.into_iter().for_each(|name| fs::remove_file(store.folder().join(name)).unwrap());
        let mut store = reopen(store);
        // The guest trims what the batch contained, so the sender has no reason to send that range again.
        primary.disks[0].1[2 * MIB..].fill(0);
        let (set, extents) = sender.next(&mut primary, &mut store, None);
        assert_eq!(set.base, second.base, "the first batch is kept");
        stage(&mut store, &set, &extents).and_then(|()| store.commit()).unwrap();
        check_points(&store, &primary.history);
    }
}

#[test]
fn interrupted_batch_resumes_at_the_first_extent_that_did_not_reach_the_base() {
    let (_folder, mut primary, mut store, mut sender, (second, extents)) = interrupt_second_batch();
    let base = store.folder().join(&store.last_part().unwrap().disks[0].file);
    crate::image::durable::set_read_only(&base, false).unwrap();
    Base::open(&base, 20 << 20).unwrap().zero(extents[2].offset, 4096).unwrap();
    faults::fail_from(None, 0);
    store = reopen(store);
    assert_eq!(store.state().staged.map(|staged| staged.extents), Some(2));
    assert_eq!(store.begin(&epochs(), &ChangeSet { resume_at: 2, ..second }), Ok(Begun::Staging(2)));
    append_all(&mut store, &extents[2..]);
    store.finish(&epochs(), extents.len() as u64).and_then(|_| store.commit()).unwrap();
    assert!(!faults::names().contains(&"create index.tmp".to_owned()), "the whole disk was hashed again");
    finish_replication(&mut primary, &mut store, &mut sender);
}

#[test]
fn extents_written_into_the_base_are_logged_at_once_so_that_a_killed_process_keeps_them() {
    let (_folder, _, store, _, (_, extents)) = interrupt_second_batch();
    assert_eq!(logged_bytes(&store), 64 * extents.len() as u64);
}

#[test]
fn initial_replication_completes_correctly_if_the_record_of_direct_writes_is_damaged() {
    let (_folder, mut primary, store, mut sender, _) = interrupt_second_batch();
    fs::write(store.folder().join(TAILS), "damaged").unwrap();
    let mut store = reopen(store);
    primary.disks[0].1[2 * MIB..].fill(0);
    finish_replication(&mut primary, &mut store, &mut sender);
}

#[test]
fn leftover_record_of_direct_writes_never_zeroes_a_recovery_point() {
    let (_folder, primary, store) = setup(&[300_000], 1);
    let file = &store.manifest().points[0].disks[0].file;
    let record = format!(r#"[{{"disk":0,"file":"{file}","start":0,"disk_bytes":300000}}]"#);
    fs::write(store.folder().join(TAILS), record).unwrap();
    check_points(&reopen(store), &primary.history);
}

#[test]
fn seed_is_not_overwritten_before_the_change_set_is_committed() {
    let (_folder, mut primary, mut store) = setup(&[300_000], 0);
    let (spec, seed) = (primary.specs().remove(0), MemoryDisk(primary.disks[0].1.clone()));
    let disks = [((spec.clone(), &seed as &dyn Readable), Root(*blake3::hash(&seed.0).as_bytes()))];
    store.take_seed(&disks, &landfall_kit::content::StepClock::default(), &mut |_| Ok(())).unwrap();
    primary.disks[0].1[..100_000].fill(7);
    store.admit(&epochs(), &primary.specs(), &[]).unwrap();
    let extents = primary.resync_extents(&mut store);
    stage(&mut store, &primary.record_set(None), &extents).unwrap();
    let mut stored = vec![0; seed.0.len()];
    Base::open(&store.layout().filling(&spec.target), spec.bytes).unwrap().read_at(0, &mut stored).unwrap();
    assert!(stored == seed.0);
    store.commit().unwrap();
    check_points(&store, &primary.history);
}

#[test]
fn tail_of_a_base_starts_right_after_its_last_block_of_data() {
    let bytes = 20 * MIB + 700;
    for end in [0, 4096, 4 * MIB, 4 * MIB + 4096, 13 * MIB, 20 * MIB, bytes] {
        let (_folder, mut primary, mut store) = setup(&[bytes], 0);
        primary.disks[0].1.fill(0);
        primary.disks[0].1[end.saturating_sub(100)..end].fill(7);
        primary.replicate(&mut store).unwrap();
        let index = store.content_index(&primary.disks[0].0).unwrap();
        assert_eq!(regions::data_end(&index, u64::MAX), Ok(end as u64));
    }
}

#[test]
fn whole_base_of_a_large_disk_takes_direct_writes_although_it_was_created_with_stored_zeroes() {
    let (_folder, primary, mut store) = setup(&[4096], 0);
    let spec = landfall_proto::model::DiskSpec { bytes: (2 << 30) + (20 << 20), ..primary.specs().remove(0) };
    store.admit(&epochs(), std::slice::from_ref(&spec), &[]).unwrap();
    let zero_from = store.open_filling(&spec).unwrap().zero_from;
    assert_eq!(regions::data_end(&store.content_index(&spec.target).unwrap(), zero_from), Ok(0));
}

/// Sends batches of a disk that changes meanwhile. Each may be cut short, meet a disk error, resume or be abandoned.
fn run_history(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let (folder, mut primary, mut store) = setup(&[900_000, 300_001], 0);
    primary.disks.iter_mut().for_each(|(_, data)| *data = random_bytes(data.len(), seed));
    let mut sender = Sender::new(folder.path(), IndexForm::Leaves);
    for _ in 0..12 {
        primary.write();
        let (set, extents) = sender.next(&mut primary, &mut store, Some(random.random_range(70_000..300_000)));
        let sent = random.random_range(0..=extents.len() * 2).min(extents.len());
        faults::fail_from(random.random_bool(0.4).then(|| random.random_range(0..60)), 5);
        let staged = store.begin(&epochs(), &set).and_then(|_| {
            extents[..sent].iter().try_for_each(|extent| store.append(&epochs(), extent))?;
            store.finish(&epochs(), extents.len() as u64)
        });
        let is_applied = staged.and_then(|_| store.commit()).is_ok();
        faults::fail_from(None, 0);
        if random.random_bool(0.5) {
            store = reopen(store);
        }
        let state = store.admit(&epochs(), &primary.specs(), &[]).unwrap();
        assert!(state.newest == Some(set.tip) || (!is_applied && state.newest == set.base), "seed {seed}: batch lost");
        if let Some(staged) = state.staged.filter(|staged| staged.tip == set.tip && !state.staged_whole)
            && random.random_bool(0.5)
        {
            let resume_at = random.random_range(0..=staged.extents);
            store.begin(&epochs(), &ChangeSet { resume_at, ..set }).unwrap();
            append_all(&mut store, &extents[resume_at as usize..]);
            store.finish(&epochs(), extents.len() as u64).unwrap();
        }
    }
    finish_replication(&mut primary, &mut store, &mut sender);
}

#[test]
fn first_recovery_point_is_intact_after_randomly_interrupted_batches() {
    (0..landfall_kit::rounds(40, 2000)).for_each(run_history);
}
