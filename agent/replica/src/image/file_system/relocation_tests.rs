//! A folder that is moved back and forth keeps its files, wherever a move is interrupted.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};

use landfall_kit::content::random_bytes;
use landfall_kit::{rounds, seed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::relocation::Relocation;
use crate::image::durable::faults;

#[test]
fn interrupted_work_directory_moves_leave_exactly_one_complete_copy_after_retry() {
    let root = tempfile::tempdir().unwrap();
    let places = ["data", "one", "two"].map(|name| root.path().join(name));
    places.iter().for_each(|place| fs::create_dir(place).unwrap());
    let path = places[0].join("senders");
    let index = path.join("vm/index");
    fs::create_dir_all(path.join("vm")).unwrap();
    File::create(&index).unwrap().set_len(4 << 20).unwrap();
    let to = |at: usize| Relocation::new(path.clone(), (at > 0).then_some(places[at].as_path()), "ours".to_owned());
    let first = seed();
    for seed in first..first + rounds(60, 2000) {
        let mut random = StdRng::seed_from_u64(seed);
        File::options().write(true).open(&index).unwrap().write_all_at(&random_bytes(9000, seed), 2 << 20).unwrap();
        let content = fs::read(&index).unwrap();
        for _ in 0..random.random_range(0..3) {
            faults::fail_from(Some(random.random_range(0..15)), rustix::io::Errno::IO.raw_os_error());
            drop(to(random.random_range(0..3)).run());
        }
        faults::fail_from(None, 0);
        let at = random.random_range(0..3);
        if !to(at).is_done() {
            to(at).run().unwrap();
        }
        assert!(to(at).is_done() && fs::read(&index).unwrap() == content, "LANDFALL_SEED={first}");
        assert!(fs::metadata(&index).unwrap().blocks() < 1024, "its holes are filled");
        let entries = places.each_ref().map(|place| fs::read_dir(place).unwrap().count());
        assert_eq!(entries, [1, usize::from(at == 1), usize::from(at == 2)], "LANDFALL_SEED={first}");
    }
}

#[test]
fn moving_work_directory_keeps_user_symlink_target_and_refuses_missing_destination() {
    let root = tempfile::tempdir().unwrap();
    let [path, theirs, work, away] = ["senders", "theirs", "work", "away"].map(|name| root.path().join(name));
    fs::create_dir(&theirs).unwrap();
    fs::write(theirs.join("index"), "hashes").unwrap();
    symlink(&theirs, &path).unwrap();
    assert!(Relocation::new(path.clone(), None, "ours".to_owned()).is_done());

    let relocation = Relocation::new(path.clone(), Some(&work), "ours".to_owned());
    assert_eq!(relocation.run().unwrap_err().code, "missing_file");
    assert!(path.join("index").exists() && !work.exists());
    fs::create_dir(&work).unwrap();
    relocation.run().unwrap();
    assert!(work.join("ours/index").exists() && theirs.join("index").exists());

    fs::rename(work.join("ours"), &away).unwrap();
    assert_eq!(relocation.run().unwrap_err().code, "missing_file");
    assert!(!work.join("ours").exists());
}
