//! Replicas on a file system with the features of NFS 3. bindfs has neither `SEEK_HOLE`, `fallocate` nor rename flags,
//! and it keeps a deleted file under another name while that is open.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use landfall_kit::content::random_bytes;
use landfall_kit::process::eventually;
use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::DiskSpec;

use super::test_primary::{VM, epochs};
use super::{ReplicaStore, leftover};
use crate::image::file_system::probe::{MissingFeatures, missing_features};
use crate::image::{extent, tree};

/// A mounted bindfs, and the directory that it shows.
struct Nas {
    server: Child,
    root: tempfile::TempDir,
}

impl Nas {
    fn mount(test: &str, options: &[&str]) -> Option<Self> {
        let root = tempfile::tempdir().unwrap();
        let folders = ["below", "share"].map(|name| root.path().join(name));
        folders.iter().for_each(|folder| fs::create_dir(folder).unwrap());
        let can_mount = rustix::process::geteuid().is_root() && fs::File::open("/dev/fuse").is_ok();
        let mut command = Command::new("bindfs");
        command.args(["-f", "--xattr-none"]).args(options).args(&folders).stderr(Stdio::null());
        let Some(server) = can_mount.then(|| command.spawn().ok()).flatten() else {
            landfall_kit::say_skipped(test, "it needs root, FUSE and bindfs");
            return None;
        };
        let device = |path: &PathBuf| path.metadata().unwrap().dev();
        eventually(Duration::from_secs(30), "the mount", || device(&folders[0]) != device(&folders[1]));
        Some(Self { server, root })
    }

    fn path(&self) -> PathBuf {
        self.root.path().join("share")
    }

    /// Runs the tests of this program that `filters` select, with their files here. They cannot override permissions,
    /// as on a share that squashes root.
    fn run_tests(&self, filters: &[&str]) {
        let mut command = Command::new("setpriv");
        command
            .args(["--bounding-set", "-dac_override,-dac_read_search,-fowner"])
            .arg(std::env::current_exe().unwrap());
        command.args(filters).args(["--test-threads", "2", "--skip", "nas_tests"]);
        command.args(NEED_LOCAL_FILE_SYSTEM.iter().flat_map(|name| ["--skip", name]));
        let output = command.env("TMPDIR", self.path()).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && !printed.contains(" 0 passed"), "{printed}");
    }
}

impl Drop for Nas {
    fn drop(&mut self) {
        _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
        _ = self.server.kill().and_then(|()| self.server.wait());
    }
}

/// The tests of the optimizations that need holes, and those whose disks have so many gigabytes that they rely on them.
const NEED_LOCAL_FILE_SYSTEM: &[&str] = &[
    "scrub_reads_shared_data_once_and_skips_holes",
    "receiving::rewrite_tests::recovery_point_is_overwritten_in_place",
    "receiving::rewrite_tests::partly_overwritten",
    "receiving::thin_tests::",
    "receiving::section_tests::",
    "overlay_larger_than_4_gib",
];

#[test]
fn replicas_are_received_copied_and_removed_on_a_nas() {
    let Some(nas) = Nas::mount("replicas on a NAS", &[]) else { return };
    nas.run_tests(&["folder::copying::", "folder::leftover::", "full_disk_at_any_step_of_replication"]);
}

#[test]
fn all_tests_of_a_replica_pass_on_a_nas() {
    let Some(nas) = Nas::mount("all tests on a NAS", &[]) else { return };
    nas.run_tests(&["folder::"]);
}

#[test]
fn probe_names_the_missing_features_and_leaves_nothing_behind() {
    let Some(nas) = Nas::mount("the probe of a NAS", &[]) else { return };
    let nfs3 = MissingFeatures { hole_detection: true, hole_punching: true, ..MissingFeatures::default() };
    assert_eq!(missing_features(&nas.path()), Ok(nfs3));
    eventually(Duration::from_secs(30), "an empty share", || fs::read_dir(nas.path()).unwrap().count() == 0);
    assert_eq!(missing_features(Path::new("/dev/shm")), Ok(MissingFeatures::default()));
    let strict = Nas::mount("the probe of a NAS", &["--chmod-deny", "--force-user=65534"]).unwrap();
    assert_eq!(missing_features(&strict.path()), Ok(MissingFeatures { modes: true, root_access: true, ..nfs3 }));
}

fn bytes_read() -> u64 {
    let counters = fs::read_to_string("/proc/self/io").unwrap();
    counters.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn interrupted_initial_replication_neither_reads_nor_fills_the_empty_part_of_a_disk() {
    const DISK_BYTES: u64 = 2 << 30;
    let Some(nas) = Nas::mount("an empty disk on a NAS", &[]) else { return };
    let (folder, read_before) = (nas.path().join(VM.to_string()), bytes_read());
    let disk = DiskSpec { target: "vda".parse().unwrap(), bytes: DISK_BYTES };
    let disks = vec![(disk.clone(), Root([1; 32]))];
    let set = ChangeSet {
        base: None,
        tip: Tip { sequence: 1, root: tree::content_root_of(&disks) },
        taken_at: UnixMillis(1),
        consistency: Consistency::Crash,
        stays: true,
        resume_at: 0,
        descent: Default::default(),
        comparison: Default::default(),
        disks,
    };
    let mut store = ReplicaStore::open(&folder, VM).unwrap();
    store.admit(&epochs(), &[disk], &[]).unwrap();
    store.begin(&epochs(), &set).unwrap();
    // The second extent lies beyond the first limit of direct writes.
    for offset in [0, 70 << 20] {
        store.append(&epochs(), &extent::data(0, offset, random_bytes(1 << 16, offset))).unwrap();
    }
    drop(store);
    let mut store = ReplicaStore::open(&folder, VM).unwrap();
    assert_eq!(store.state().staged.map(|staged| staged.extents), Some(2));
    store.drop_staged().unwrap();
    let read = bytes_read() - read_before;
    assert!(read < DISK_BYTES / 4, "{read} bytes were read");
    let base = super::chains::base::Base::open(&folder.join("vda.filling.qcow2"), DISK_BYTES).unwrap();
    let mut undone = [1; 1 << 16];
    crate::image::Readable::read_at(&base, 70 << 20, &mut undone).unwrap();
    assert!(tree::is_zero(&undone));
    drop((store, base));
    let used = leftover::remove(&folder).unwrap();
    assert!(used < 8 << 20, "{used} bytes were allocated");
}
