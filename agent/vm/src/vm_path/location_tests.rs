//! Tests when the probe of a storage location writes.

use landfall_proto::id::UnixMillis;
use tempfile::TempDir;

use super::*;
use crate::directory::tests::vm_id;

/// What a test puts into the probe's file, to see whether a probe overwrites it.
const MARKER: &[u8] = b"unwritten";

#[derive(Debug)]
struct FixedClock(Time);

impl Clock for FixedClock {
    fn now(&self) -> Time {
        self.0
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis(0)
    }
}

fn at(second: u64) -> Time {
    Time(Duration::from_secs(second))
}

fn config(path: &Path) -> StorageConfig {
    StorageConfig { name: "default".parse().unwrap(), path: path.to_owned() }
}

/// Returns a location that was first probed at second 0.
async fn probed_location() -> (TempDir, Arc<Location>) {
    let folder = tempfile::tempdir().unwrap();
    let location = Location::new(config(folder.path()));
    assert!(writes(&location, 0, false).await);
    (folder, location)
}

/// Runs a probe to its end, and returns its fault.
async fn run_probe(location: &Arc<Location>, second: u64, has_running_vm: bool) -> Option<String> {
    location.clone().probe(Arc::new(FixedClock(at(second))), has_running_vm).await;
    while location.state.lock().started_at.is_some() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    location.report(&FixedClock(at(second))).fault
}

/// Returns true if a probe at `second` writes.
async fn writes(location: &Arc<Location>, second: u64, has_running_vm: bool) -> bool {
    let file = location.config.path.join(PROBE_FILE);
    fs::write(&file, MARKER).unwrap();
    assert_eq!(run_probe(location, second, has_running_vm).await, None);
    fs::read(&file).unwrap() != MARKER
}

#[test]
fn write_is_due_every_30_seconds_and_for_30_seconds_after_activity() {
    for (written, active, now, is_due) in [
        (None, None, 0, true),
        (Some(100), None, 129, false),
        (Some(100), None, 130, true),
        (Some(100), Some(101), 101, true),
        (Some(128), Some(100), 129, true),
        (Some(129), Some(100), 130, false),
        (None, Some(100), 500, true),
    ] {
        let schedule =
            WriteSchedule { written_at: written.map(at), active_at: active.map(at), ..WriteSchedule::default() };
        assert_eq!(schedule.is_write_due(at(now)), is_due, "{schedule:?} at {now} s");
    }
}

#[tokio::test]
async fn probe_writes_rarely_unless_a_vm_runs_from_the_location() {
    let (_folder, location) = probed_location().await;
    assert!(!writes(&location, 29, false).await);
    assert!(location.report(&FixedClock(at(29))).free_bytes > 0);
    assert!(writes(&location, 30, false).await);
    assert!(!writes(&location, 31, false).await);
    assert!(writes(&location, 32, true).await);
}

#[tokio::test]
async fn probe_writes_each_time_while_changes_arrive() {
    let (folder, location) = probed_location().await;
    let replica = folder.path().join(vm_id(1).to_string());
    fs::create_dir(&replica).unwrap();
    let log = File::create(replica.join(STAGED)).unwrap();
    assert!(writes(&location, 1, false).await);
    assert!(writes(&location, 30, false).await);
    assert!(!writes(&location, 31, false).await);
    // A long transfer changes only its log.
    log.set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(writes(&location, 32, false).await);
}

#[tokio::test]
async fn probe_writes_once_after_a_cycle_without_changes() {
    let (folder, location) = probed_location().await;
    let replica = folder.path().join(vm_id(1).to_string());
    fs::create_dir(&replica).unwrap();
    assert!(writes(&location, 1, false).await);
    assert!(!writes(&location, 2, false).await);
    File::open(&replica).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(writes(&location, 3, false).await);
    assert!(!writes(&location, 4, false).await);
    // A cycle with changes saves the stamps of its files.
    File::create(replica.join(PROOFS)).unwrap();
    assert!(writes(&location, 5, false).await);
    assert!(writes(&location, 6, false).await);
}

#[tokio::test]
async fn missing_idle_location_is_noticed_at_once_and_then_written_each_time() {
    let (folder, location) = probed_location().await;
    fs::remove_dir_all(folder.path()).unwrap();
    assert!(run_probe(&location, 1, false).await.is_some());
    fs::create_dir(folder.path()).unwrap();
    assert!(writes(&location, 2, false).await);
    assert!(writes(&location, 3, false).await);
    assert!(!writes(&location, 31, false).await);
}

#[test]
fn primary_vm_uses_only_the_location_that_has_its_images() {
    let location = Location::new(config(Path::new("/srv/replicas")));
    let is_used = |role, image: &str| location.is_used_by(role, [Path::new(image)].into_iter());
    assert!(is_used(VmRole::Primary, "/srv/replicas/vm/vda.qcow2"));
    assert!(!is_used(VmRole::Primary, "/srv/images/vda.qcow2"));
    assert!(is_used(VmRole::FailedOver, "/srv/link/vda.qcow2"));
}
