//! Storing, verifying and copying a thin disk cost only as much as its data.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use landfall_kit::content::{StepClock, random_bytes};
use landfall_proto::id::UnixMillis;
use landfall_proto::model::DiskSpec;

use crate::folder::test_primary::{VM, epochs};
use crate::folder::*;
use crate::image::{Image, ImageFormat, Ranges, Source, file_system::holes};

/// Dense hashes of it would take 34 MiB.
const BYTES: u64 = (4 << 30) + 70_001;
const PLACES: [u64; 4] = [0, (4 << 20) - 4096, (3 << 30) + 8192, BYTES - 10_000];

fn take_in(store: &mut ReplicaStore, path: &Path) -> u64 {
    let spec = DiskSpec { target: "vda".parse().unwrap(), bytes: path.metadata().unwrap().len() };
    let image =
        Image { target: spec.target.clone(), path: path.to_owned(), format: ImageFormat::Raw, bytes: spec.bytes };
    let source = Source::open(&image).unwrap();
    store.take_in(&epochs(), &[(spec, &source)], (0, UnixMillis(1)), &StepClock::default()).unwrap().sequence
}

fn used_bytes(folder: &Path) -> u64 {
    std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().metadata().unwrap().blocks() * 512).sum()
}

/// Verifies the newest point, and returns the number of data bytes read and the damage found.
fn read_back(store: &ReplicaStore) -> (u64, Vec<proofs::Damage>) {
    let mut read = 0;
    let damage = store.pin(None).unwrap().examine(false, &mut |_, data| {
        read += data;
        Ok(())
    });
    (read, damage.unwrap())
}

/// Copies a replica as another host does, and returns the number of requested pieces.
fn copy(store: &mut ReplicaStore, to: &Path) -> usize {
    let mut source = store.copy_source(true).unwrap();
    let mut import = Import::begin(to, VM, source.listing().clone()).unwrap();
    for (name, bytes) in import.large_files() {
        let mut data = Ranges::new(bytes);
        source.runs(&name, 0).unwrap().into_iter().for_each(|(start, end)| data.push(start..end));
        import.skip_holes(&name, bytes, data).unwrap();
    }
    let mut pieces = 0;
    while let Some(step) = import.next_step() {
        import.feed(&source.read(&step.file, step.offset, step.length).unwrap()).unwrap();
        pieces += 1;
    }
    assert_eq!(import.finish().unwrap(), [0; 0]);
    pieces
}

#[test]
fn thin_disk_uses_space_and_reads_in_proportion_to_its_data() {
    let folder = tempfile::tempdir().unwrap();
    let (path, replica) = (folder.path().join("disk.raw"), folder.path().join("r"));
    let disk = File::create(&path).unwrap();
    disk.set_len(BYTES).unwrap();
    PLACES.iter().for_each(|at| disk.write_all_at(&random_bytes(10_000, *at), *at).unwrap());
    let mut store = ReplicaStore::open(&replica, VM).unwrap();
    store.set_recovery_points(2).unwrap();
    take_in(&mut store, &path);
    // A hole is written, and a region becomes a hole. Later points reuse the leaf hashes of earlier ones.
    for round in 1..=5 {
        disk.write_all_at(&random_bytes(5000, round), round << 29).unwrap();
        holes::punch(&disk, (round - 1) << 29, 8 << 20).unwrap();
        take_in(&mut store, &path);
    }
    let root = blake3::Hasher::new().update_reader(File::open(&path).unwrap()).unwrap().finalize();
    assert_eq!(store.manifest().newest().unwrap().disks[0].root.0, *root.as_bytes());
    let (read, damage) = read_back(&store);
    assert!(
        used_bytes(&replica) < 4 << 20 && read < 2 << 20 && damage.is_empty(),
        "{} {read} {damage:?}",
        used_bytes(&replica)
    );
    let changed = diff::difference(&store.pin(Some(5)).unwrap(), &store.pin(Some(6)).unwrap(), 9).unwrap();
    assert_eq!(changed[0].ranges, [(4 << 29, 8192), (5 << 29, 8192)]);

    let other = folder.path().join("copy");
    assert!(copy(&mut store, &other) < 100 && used_bytes(&other) < 8 << 20);
    assert_eq!(read_back(&ReplicaStore::open(&other, VM).unwrap()).1, []);

    // Holes are determined from the images, so data that appears in a hole counts as damage.
    let base = replica.join(&store.manifest().points[0].disks[0].file);
    base::Base::open(&base, BYTES).unwrap().write(7 << 29, b"stray").unwrap();
    let found: Vec<_> = read_back(&store).1.iter().map(|damage| (damage.start, damage.end)).collect();
    assert_eq!(found, [(7 << 29, (7 << 29) + 65_536)]);
}
