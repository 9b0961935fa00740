//! Branches survive retention and the replacement of their replica, until an operator removes them.

use landfall_proto::model::PointName;

use super::*;
use crate::folder::copying::import::Import;
use crate::folder::store::ReplicaStore;
use crate::folder::test_primary::{Primary, VM, check_points, listed};
use crate::image::durable::faults;

const RUN: FailoverId = FailoverId(0xabc);
const OTHER: FailoverId = FailoverId(0xdef);

struct Site {
    folder: tempfile::TempDir,
    primary: Primary,
}

impl Site {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let primary = Primary::new(&folder.path().join("scratch"), &[300_000], 11);
        fs::create_dir(folder.path().join("here")).unwrap();
        Self { folder, primary }
    }

    fn replica(&self) -> PathBuf {
        self.folder.path().join("here").join("r")
    }

    fn point(&mut self, store: &mut ReplicaStore) {
        self.primary.write();
        self.primary.replicate(store).unwrap();
    }

    /// Creates a replica with a branch on its first point, followed by later points.
    fn with_branch(&mut self) -> ReplicaStore {
        let mut store = ReplicaStore::open(&self.replica(), VM).unwrap();
        store.set_recovery_points(1).unwrap();
        self.point(&mut store);
        let point = PointName { sequence: 1, root: store.manifest().point(1).unwrap().root };
        store.hold_point(RUN, point).unwrap();
        assert_eq!((store.runs(), store.branches()), (vec![], vec![RUN]));
        for _ in 0..3 {
            self.point(&mut store);
        }
        store
    }

    /// Creates a replica with a branch, and returns a copy of it in another folder.
    fn with_branch_and_copy(&mut self) -> ReplicaStore {
        let mut store = self.with_branch();
        let there = self.folder.path().join("there");
        fs::create_dir(&there).unwrap();
        transferred(&mut store, &there.join("r")).finish().unwrap();
        drop(store);
        ReplicaStore::open(&there.join("r"), VM).unwrap()
    }
}

#[test]
fn preserved_vm_version_keeps_its_base_recovery_point_across_restart_until_deleted() {
    let mut site = Site::new();
    drop(site.with_branch());
    let mut store = ReplicaStore::open(&site.replica(), VM).unwrap();
    site.point(&mut store);
    assert_eq!((store.branches(), listed(&store)[0]), (vec![RUN], 1));
    check_points(&store, &site.primary.history);
    let evidence = described(&site.replica())[0].discarded(&Ok(Vec::new())).unwrap();
    assert!(!store.drop_branch(OTHER, &evidence).unwrap());
    assert!(store.drop_branch(RUN, &evidence).unwrap());
    assert!(!store.drop_branch(RUN, &evidence).unwrap());
    assert_eq!((store.branches().len(), listed(&store).len()), (0, 2), "the branch's point must be removed with it");
    check_points(&store, &site.primary.history);
    assert!(!list_names(&site.replica()).unwrap().iter().any(|name| name.contains(&RUN.to_string())));
}

/// Transfers `store` to `target`, which may already contain a replica, and returns the unfinished import.
fn transferred(store: &mut ReplicaStore, target: &Path) -> Import {
    let mut source = store.copy_source(false).unwrap();
    let mut import = Import::begin(target, VM, source.listing().clone()).unwrap();
    while let Some(step) = import.next_step() {
        let piece = source.read(&step.file, step.offset, step.length).unwrap();
        import.feed(&piece).unwrap();
    }
    import
}

#[test]
fn replacing_replica_with_a_copy_keeps_preserved_vm_versions_in_a_sibling_folder() {
    let mut site = Site::new();
    let mut elsewhere = site.with_branch_and_copy();
    let here = site.replica();
    assert_eq!(elsewhere.branches(), [], "a branch must stay on the host that created it");
    // Move the replica back to the folder that has the branch.
    transferred(&mut elsewhere, &here).finish().unwrap();
    let mut store = ReplicaStore::open(&here, VM).unwrap();
    check_points(&store, &site.primary.history);
    assert_eq!(
        (store.branches(), branches_in(&here).len()),
        (vec![RUN], 0),
        "the branch must be kept beside the replica and listed"
    );
    let kept = former_folders(&here);
    assert!(kept.len() == 1 && kept[0].join(folder_name(RUN)).join("images").exists(), "{kept:?}");
    let evidence = described(&here)[0].discarded(&Ok(Vec::new())).unwrap();
    assert!(!store.drop_branch(RUN, &evidence).unwrap());
    assert!(remove_from(&here, RUN, &evidence).unwrap());
    assert!(!remove_from(&here, RUN, &evidence).unwrap());
    assert_eq!((former_folders(&here).len(), store.branches().len()), (0, 0));
    check_points(&store, &site.primary.history);
}

#[test]
fn replica_folder_is_not_replaced_if_its_preserved_vm_versions_cannot_be_listed() {
    let mut site = Site::new();
    let mut elsewhere = site.with_branch_and_copy();
    let here = site.replica();
    let import = transferred(&mut elsewhere, &here);
    let finished = faults::without_listings(|| import.finish());
    assert_eq!(all_of(&here), [RUN], "the branch was deleted with the old folder");
    assert!(finished.is_err());
}

#[test]
fn preserved_vm_version_keeps_its_base_recovery_point_if_directory_listing_fails_at_restart() {
    let mut site = Site::new();
    drop(site.with_branch());
    let replica = site.replica();
    let open = || ReplicaStore::open(&replica, VM);
    let mut store = faults::without_listings(open).or_else(|_| open()).unwrap();
    store.set_recovery_points(1).unwrap();
    site.point(&mut store);
    assert_eq!(listed(&store)[0], 1, "the point below the branch was pruned");
}
