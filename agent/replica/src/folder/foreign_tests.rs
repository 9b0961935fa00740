//! Checks and claims folders that another installation wrote.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};

use landfall_proto::id::Epoch;
use landfall_proto::model::{FailoverId, PointName};

use super::foreign::{check_foreign_folder, stored_instances, take_folder};
use super::record_tests::make_fifo;
use super::test_primary::{Primary, VM, check_points, epochs, listed, setup};
use super::{Epochs, Manifest, ReplicaStore};
use crate::image::qcow2::be32;

const RUN: FailoverId = FailoverId(7);

/// A closed replica with two points, and a started failover from the first.
struct Folder {
    /// The parent directory of the replica.
    outside: tempfile::TempDir,
    primary: Primary,
    path: PathBuf,
    overlay: PathBuf,
    /// The name of the file that backs the overlay.
    base: String,
}

impl Folder {
    fn new() -> Self {
        let (outside, primary, mut store) = setup(&[102_400], 2);
        let point = store.manifest().point(1).unwrap().clone();
        let run = store.begin_instance(RUN, PointName { sequence: 1, root: point.root }, false).unwrap();
        run.make(&|_| false, &mut |_| Ok(())).unwrap();
        run.record_start("boot").unwrap();
        let overlay = run.image(&point.disks[0].target, false);
        Self { outside, primary, path: store.folder().to_owned(), overlay, base: point.disks[0].file.clone() }
    }

    /// Returns the code with which the folder is refused, if it is.
    fn refusal(&self) -> Option<String> {
        check_foreign_folder(&self.path).err().map(|refusal| refusal.code)
    }

    /// Copies the overlay's base out of the folder, and returns the path of the copy.
    fn base_outside(&self) -> String {
        let copy = self.outside.path().join("other.qcow2");
        fs::copy(self.path.join(&self.base), &copy).unwrap();
        copy.to_str().unwrap().to_owned()
    }
}

fn patch(image: &Path, at: u64, bytes: &[u8]) {
    File::options().write(true).open(image).unwrap().write_all_at(bytes, at).unwrap();
}

/// Stores `name` at offset `at` of the header, as the image's backing file.
fn set_backing_file(image: &Path, at: u64, name: &str) {
    patch(image, at, name.as_bytes());
    patch(image, 8, &at.to_be_bytes());
    patch(image, 16, &(name.len() as u32).to_be_bytes());
}

/// Replaces the header extensions of the image with one of this `kind`.
fn set_extension(image: &Path, kind: u32, value: &str) {
    let at = be32(&fs::read(image).unwrap(), 100);
    patch(
        image,
        at,
        &[&kind.to_be_bytes()[..], &(value.len() as u32).to_be_bytes(), value.as_bytes(), &[0; 16]].concat(),
    );
}

#[test]
fn imported_replica_folder_with_failover_and_preserved_vm_version_is_accepted_at_another_path() {
    let folder = Folder::new();
    let mut store = ReplicaStore::open(&folder.path, VM).unwrap();
    let root = store.manifest().point(2).unwrap().root;
    store.hold_point(FailoverId(8), PointName { sequence: 2, root }).unwrap();
    drop(store);
    let moved = folder.outside.path().join("moved");
    fs::rename(&folder.path, &moved).unwrap();
    assert_eq!(check_foreign_folder(&moved), Ok(()));
}

#[test]
fn replica_folder_lists_failovers_that_have_disk_images_and_omits_test_failovers() {
    let folder = Folder::new();
    let mut store = ReplicaStore::open(&folder.path, VM).unwrap();
    let point = PointName { sequence: 2, root: store.manifest().point(2).unwrap().root };
    store.begin_instance(FailoverId(8), point, true).unwrap().make(&|_| false, &mut |_| Ok(())).unwrap();
    store.begin_instance(FailoverId(9), point, false).unwrap();
    store.begin_instance(FailoverId(10), point, false).unwrap().make(&|_| false, &mut |_| Ok(())).unwrap();
    let runs = stored_instances(&folder.path).unwrap();
    let found = Vec::from_iter(runs.iter().map(|run| (run.id, run.base, run.started_at.is_some())));
    assert_eq!(found, [(FailoverId(10), Some(2), false), (RUN, Some(1), true)]);
    assert_eq!(runs[1].images, ["vda.qcow2"]);
}

#[test]
fn imported_folder_with_symlink_or_fifo_at_any_depth_is_refused() {
    let folder = Folder::new();
    for path in [folder.path.join("extra"), folder.overlay.with_file_name("vdb.raw")] {
        symlink(folder.outside.path(), &path).unwrap();
        assert_eq!(folder.refusal().as_deref(), Some("leaves_folder"), "link {path:?}");
        fs::remove_file(&path).unwrap();
        make_fifo(&path);
        assert_eq!(folder.refusal().as_deref(), Some("leaves_folder"), "FIFO {path:?}");
        fs::remove_file(&path).unwrap();
    }
    assert_eq!(folder.refusal(), None);
}

#[test]
fn symlink_to_preserved_vm_version_in_imported_replica_is_refused_if_it_leaves_the_folder() {
    let folder = Folder::new();
    let link = folder.path.join(format!("branch-{RUN}"));
    let run = format!("run-{RUN}");
    let outside = folder.outside.path().to_str().unwrap();
    for (target, expected) in [(run.as_str(), None), ("..", Some("leaves_folder")), (outside, Some("leaves_folder"))] {
        symlink(target, &link).unwrap();
        assert_eq!(folder.refusal().as_deref(), expected, "{target}");
        fs::remove_file(&link).unwrap();
    }
}

#[test]
fn imported_replica_with_backing_file_outside_its_folder_is_refused() {
    let folder = Folder::new();
    let outside = folder.base_outside();
    let as_json = format!(r#"json:{{"file":{{"filename":"{outside}"}}}}"#);
    for name in [outside.as_str(), "../../../other.qcow2", "../../../missing.qcow2", as_json.as_str()] {
        set_backing_file(&folder.overlay, 1024, name);
        assert_eq!(folder.refusal().as_deref(), Some("leaves_folder"), "{name}");
    }
    set_backing_file(&folder.overlay, 1024, &format!("../../{}", folder.base));
    assert_eq!(folder.refusal(), None);
}

#[test]
fn imported_replica_whose_second_backing_file_is_outside_its_folder_is_refused() {
    let folder = Folder::new();
    let middle = folder.path.join("middle.qcow2");
    fs::copy(&folder.overlay, &middle).unwrap();
    set_backing_file(&folder.overlay, 1024, "../../middle.qcow2");
    set_backing_file(&middle, 1024, &folder.base);
    assert_eq!(folder.refusal(), None);
    set_backing_file(&middle, 1024, &folder.base_outside());
    assert_eq!(folder.refusal().as_deref(), Some("leaves_folder"));
}

#[test]
fn imported_replica_with_qcow2_data_file_outside_its_folder_is_refused() {
    let folder = Folder::new();
    set_backing_file(&folder.overlay, 1024, &format!("../../{}", folder.base));
    set_extension(&folder.overlay, u32::from_be_bytes(*b"DATA"), &folder.base_outside());
    // QEMU uses the extension only if this feature bit is set.
    patch(&folder.overlay, 72, &4_u64.to_be_bytes());
    assert_eq!(folder.refusal().as_deref(), Some("leaves_folder"));
}

#[test]
fn a_qcow2_header_that_a_guest_wrote_into_a_raw_image_is_ignored() {
    let folder = Folder::new();
    set_backing_file(&folder.overlay, 1024, &folder.base_outside());
    fs::rename(&folder.overlay, folder.overlay.with_extension("raw")).unwrap();
    assert_eq!(folder.refusal(), None);
}

#[test]
fn imported_replica_whose_list_of_overwritten_images_names_an_outside_file_is_refused() {
    let folder = Folder::new();
    fs::write(folder.path.join("written-by-vm"), "../other.qcow2\n").unwrap();
    assert_eq!(folder.refusal().as_deref(), Some("leaves_folder"));
}

#[test]
fn replica_folder_that_is_in_use_cannot_be_imported() {
    let folder = Folder::new();
    let store = ReplicaStore::open(&folder.path, VM).unwrap();
    assert_eq!(folder.refusal().as_deref(), Some("replica_in_use"));
    assert_eq!(take_folder(&folder.path, Epoch::from_number(3)).unwrap_err().code, "replica_in_use");
    drop(store);
    assert_eq!(folder.refusal(), None);
}

#[test]
fn importing_replica_folder_lowers_fencing_epoch_forgets_original_image_paths_and_is_idempotent() {
    let folder = Folder::new();
    let manifest = || Manifest::load(&folder.path.join("manifest")).unwrap().unwrap();
    let epoch = Epoch::from_number(3);
    let expected = Manifest { epoch, ..manifest() };
    assert!(manifest().epoch > epoch);
    fs::write(folder.path.join("old-images"), "{}").unwrap();
    for claimed in [epoch, epoch, Epoch::from_number(20)] {
        take_folder(&folder.path, claimed).unwrap();
        assert_eq!(manifest(), expected);
        assert!(!folder.path.join("old-images").exists());
    }
    let mut store = ReplicaStore::open(&folder.path, VM).unwrap();
    store.admit(&Epochs { assignment: epoch, ..epochs() }, &folder.primary.specs(), &[]).unwrap();
    assert_eq!(listed(&store), [1, 2]);
    check_points(&store, &folder.primary.history);
}

#[test]
fn importing_a_replica_folder_without_manifest_writes_nothing() {
    let empty = tempfile::tempdir().unwrap();
    take_folder(empty.path(), Epoch::from_number(3)).unwrap();
    assert_eq!(fs::read_dir(empty.path()).unwrap().count(), 0);
}

#[test]
fn imported_replica_naming_an_outside_backing_file_late_in_the_qcow2_header_is_refused() {
    let folder = Folder::new();
    set_backing_file(&folder.overlay, 16 << 10, &folder.base_outside());
    assert_eq!(folder.refusal().as_deref(), Some("leaves_folder"));
}

#[test]
fn imported_replica_with_nbd_or_json_backing_file_is_refused_even_if_it_resembles_a_local_path() {
    let folder = Folder::new();
    fs::create_dir_all(folder.overlay.with_file_name("nbd:").join("host.invalid")).unwrap();
    let inside = folder.path.join(&folder.base);
    let outside = folder.base_outside();
    let json = serde_json::json!({"file": {"filename": inside}, "backing": {"file": {"filename": outside}}});
    for name in ["nbd://host.invalid/disk".to_owned(), format!("json:{json}")] {
        set_backing_file(&folder.overlay, 1024, &name);
        assert!(folder.refusal().is_some(), "{name}");
    }
}

#[test]
fn imported_replica_with_vmdk_backing_format_is_refused() {
    const BACKING_FORMAT: u32 = 0xe279_2aca;
    let folder = Folder::new();
    fs::write(folder.overlay.with_file_name("descriptor"), "# Disk DescriptorFile\n").unwrap();
    set_backing_file(&folder.overlay, 1024, "descriptor");
    set_extension(&folder.overlay, BACKING_FORMAT, "vmdk");
    assert!(folder.refusal().is_some());
}

#[test]
fn failover_images_count_as_outdated_until_their_external_snapshot_is_block_committed() {
    let folder = Folder::new();
    let is_superseded = || stored_instances(&folder.path).unwrap()[0].is_superseded;
    assert!(!is_superseded());
    let snapshot = folder.overlay.with_extension("s1");
    fs::copy(&folder.overlay, &snapshot).unwrap();
    set_backing_file(&snapshot, 1024, "/former/mount/images/vda.qcow2");
    assert!(is_superseded());
    crate::folder::test_primary::set_modified(&snapshot, std::time::UNIX_EPOCH);
    assert!(!is_superseded());
}
