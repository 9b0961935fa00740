//! Moves within a host: what arrives, when the switch waits, and which folders may be deleted or adopted.

use std::path::PathBuf;

use landfall_proto::id::UnixMillis;
use landfall_proto::model::{FailoverId, PointName};

use super::*;
use crate::folder::branches::branch::{described, set_expiry};
use crate::folder::test_primary::{Primary, VM, check_points, listed};

const BRANCH: FailoverId = FailoverId(0xabc);

struct Host {
    _root: tempfile::TempDir,
    primary: Primary,
    store: ReplicaStore,
    old: PathBuf,
    new: PathBuf,
}

impl Host {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let [old, new] = ["small", "large"].map(|location| {
            fs::create_dir(root.path().join(location)).unwrap();
            root.path().join(location).join(VM.to_string())
        });
        let primary = Primary::new(&root.path().join("scratch"), &[300_000], 11);
        let mut store = ReplicaStore::open(&old, VM).unwrap();
        store.set_recovery_points(4).unwrap();
        let mut host = Self { _root: root, primary, store, old, new };
        host.replicate();
        host.replicate();
        host
    }

    fn replicate(&mut self) {
        self.primary.write();
        self.primary.replicate(&mut self.store).unwrap();
    }

    fn first_pass(&mut self) -> Relocation {
        let mut relocation = Relocation::begin(&mut self.store, &self.new).unwrap();
        while relocation.copy_some().unwrap().is_some() {}
        relocation
    }
}

fn names_beside(folder: &Path) -> usize {
    fs::read_dir(folder.parent().unwrap()).unwrap().count()
}

#[test]
fn replica_storage_move_includes_recovery_points_and_preserved_vm_versions_created_meanwhile() {
    let mut host = Host::new();
    let mut relocation = host.first_pass();
    let point = PointName { sequence: 1, root: host.store.manifest().point(1).unwrap().root };
    host.store.hold_point(BRANCH, point).unwrap();
    assert_eq!(relocation.next_step(&host.store).unwrap(), RelocationStep::NextPass);
    let branch = described(&host.old).remove(0);
    set_expiry(&branch.folder, Some(UnixMillis(5))).unwrap();
    let image = fs::read(&branch.files[0]).unwrap();
    host.replicate();
    relocation.next_pass(&mut host.store).unwrap();
    while relocation.copy_some().unwrap().is_some() {}
    relocation.switch(&mut host.store).unwrap();

    assert_eq!((host.store.folder(), listed(&host.store)), (host.new.as_path(), vec![1, 2, 3]));
    assert!(has_arrived(Some(&host.old), &host.new, VM));
    assert_eq!(names_beside(&host.old), 1, "the old files remain until the move is recorded");
    clean_up(&host.new, &host.old, VM).unwrap();
    assert_eq!(names_beside(&host.old), 0);
    let branch = described(&host.new).remove(0);
    assert_eq!((branch.point, fs::read(&branch.files[0]).unwrap()), (Some(1), image));
    branch.expired(UnixMillis(6), &Ok(Vec::new())).unwrap();
    host.replicate();
    check_points(&host.store, &host.primary.history);
}

#[test]
fn replica_storage_move_waits_for_readers_and_refuses_to_switch_to_an_outdated_copy() {
    let mut host = Host::new();
    let relocation = host.first_pass();
    let export = host.store.pin(None).unwrap();
    assert_eq!(relocation.next_step(&host.store).unwrap(), RelocationStep::Wait);
    drop(export);
    assert_eq!(relocation.next_step(&host.store).unwrap(), RelocationStep::Switch);
    host.replicate();
    assert_eq!(relocation.switch(&mut host.store).unwrap_err().code, "not_listed");
    assert_eq!(host.store.folder(), host.old);
}

#[test]
fn replica_storage_move_neither_replaces_nor_deletes_unrelated_files() {
    let mut host = Host::new();
    fs::create_dir(&host.new).unwrap();
    fs::copy(host.old.join(MANIFEST), host.new.join(MANIFEST)).unwrap();
    clean_up(&host.old, &host.new, VM).unwrap();
    assert_eq!(Relocation::begin(&mut host.store, &host.new).unwrap_err().code, "file_exists");
    assert!(!has_arrived(Some(&host.old), &host.new, VM));
}

#[test]
fn copy_left_by_abandoned_storage_move_does_not_replace_a_replica_on_unmounted_storage() {
    let mut host = Host::new();
    host.first_pass().import.finish().unwrap();
    let unmounted = host.old.with_file_name("unmounted");
    fs::rename(&host.old, &unmounted).unwrap();
    assert!(has_arrived(Some(&host.old), &host.new, VM), "without the marker, it was moved by hand");
    fs::write(host.new.join(MARKER), b"").unwrap();
    assert!(!has_arrived(Some(&host.old), &host.new, VM));
    clean_up(&host.old, &host.new, VM).unwrap();
    assert!(host.new.exists(), "it may be the last copy");
    fs::rename(&unmounted, &host.old).unwrap();
    clean_up(&host.old, &host.new, VM).unwrap();
    assert_eq!(names_beside(&host.new), 0);
}
