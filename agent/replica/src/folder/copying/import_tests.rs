//! Copying a replica in passes while replication continues, including interrupted copies.

use std::path::Path;

use crate::folder::chains::chain_tests::check_with_qemu;
use crate::folder::test_primary::{Primary, VM, check_points, epochs, export_point, listed, stage};
use crate::folder::*;
use crate::image::HashIndex;
use crate::image::durable::faults;

/// Points that the replica host keeps, the newest included.
const KEEP: usize = 4;

struct Site {
    folder: tempfile::TempDir,
    primary: Primary,
    store: ReplicaStore,
}

impl Site {
    /// A replica host with a full set of points of two disks.
    fn new(sizes: &[usize]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let primary = Primary::new(&folder.path().join("scratch"), sizes, 21);
        let mut store = ReplicaStore::open(&folder.path().join("r"), VM).unwrap();
        store.set_recovery_points(KEEP as u8 - 1).unwrap();
        let mut site = Self { folder, primary, store };
        for _ in 0..=KEEP {
            site.point();
        }
        std::fs::create_dir(site.folder.path().join("there")).unwrap();
        site
    }

    fn target(&self) -> std::path::PathBuf {
        self.folder.path().join("there").join("replica")
    }

    /// Replicates one change set.
    fn point(&mut self) {
        self.primary.write();
        self.primary.disks[0].1[0] ^= 1;
        self.primary.replicate(&mut self.store).unwrap();
    }

    /// Asserts that the installed copy is a valid replica that can continue replication.
    fn check_copy(&mut self) {
        let mut copy = ReplicaStore::open(&self.target(), VM).unwrap();
        assert!(copy.fault().is_none(), "{:?}", copy.fault());
        assert_eq!(listed(&copy).last(), listed(&self.store).last());
        check_points(&copy, &self.primary.history);
        check_with_qemu(&copy);
        for disk in &copy.manifest().newest().unwrap().disks {
            let index = HashIndex::open(&self.target().join(layout::index_name(&disk.target))).unwrap().unwrap();
            assert_eq!((index.root(), index.compute_root().unwrap()), (Some(disk.root), Some(disk.root)));
        }
        self.primary.write();
        self.primary.replicate(&mut copy).unwrap();
        check_points(&copy, &self.primary.history);
        assert_eq!(std::fs::read_dir(self.target().parent().unwrap()).unwrap().count(), 1, "unexpected files remain");
    }
}

/// Fetches up to `most` pieces, and returns the names of the requested files.
fn fetch(import: &mut Import, source: &mut CopySource, most: usize) -> Result<Vec<String>, landfall_proto::Refusal> {
    let mut files = Vec::new();
    for _ in 0..most {
        let Some(step) = import.next_step() else { break };
        import.feed(&source.read(&step.file, step.offset, step.length).unwrap())?;
        files.push(step.file);
    }
    files.dedup();
    Ok(files)
}

fn begin(target: &Path, source: &CopySource) -> Result<Import, landfall_proto::Refusal> {
    Import::begin(target, VM, source.listing().clone())
}

#[test]
fn replication_continues_while_replica_is_copied_and_final_sync_sends_only_the_remainder() {
    let mut site = Site::new(&[4_000_000, 100_000]);
    let first = site.store.manifest().points[0].sequence;
    let mut source = site.store.copy_source(false).unwrap();
    let mut import = begin(&site.target(), &source).unwrap();
    fetch(&mut import, &mut source, 3).unwrap();
    for _ in 0..KEEP + 2 {
        site.point();
    }
    assert_eq!(listed(&site.store)[0], first, "what is being copied is not merged meanwhile");
    fetch(&mut import, &mut source, usize::MAX).unwrap();
    import.check().unwrap();
    let (unfrozen, earlier) = (import.received(), source.files().to_vec());

    // Take the frozen listing while the earlier listing still holds its pins.
    let mut frozen = site.store.copy_source(true).unwrap();
    drop(source);
    let (set, extents) = {
        site.primary.write();
        site.primary.next_set(site.store.state().newest)
    };
    assert_eq!(stage(&mut site.store, &set, &extents).unwrap_err().code, "frozen");
    import.again(frozen.listing().clone()).unwrap();
    let files = fetch(&mut import, &mut frozen, usize::MAX).unwrap();
    let manifest = || std::iter::once(layout::MANIFEST.to_owned());
    let rest = frozen.files().iter().filter(|file| !earlier.contains(file)).map(|(name, _)| name.clone());
    let rest: Vec<String> = manifest().chain(rest.filter(|name| name != layout::MANIFEST)).collect();
    assert_eq!(files, rest, "the second pass must fetch only the remaining files");
    let base = site.store.manifest().points[0].disks[0].file.clone();
    assert!(!files.contains(&base), "the base does not change under a copy");
    let most: u64 = frozen.files().iter().filter(|(name, _)| rest.contains(name)).map(|(_, size)| size).sum();
    assert!(import.received() - unfrozen <= most, "{unfrozen} of {}", import.received());
    import.finish().unwrap();
    assert!(listed(&site.store).len() > KEEP);
    drop(frozen);
    site.primary.history.remove(&set.tip.sequence);
    site.primary.sequence -= 1;
    site.check_copy();

    // The source replica remains usable too.
    let mut source = site.primary.history.keys().copied().collect::<Vec<_>>();
    source.retain(|sequence| listed(&site.store).contains(sequence));
    assert!(export_point(&site.store, source[0]).is_ok());
}

#[test]
fn incoming_change_set_is_refused_while_replica_is_frozen_for_copying_and_resumes_afterwards() {
    let mut site = Site::new(&[500_000]);
    site.primary.write();
    site.primary.disks[0].1[5] ^= 1;
    let (set, extents) = site.primary.next_set(site.store.state().newest);
    site.store.begin(&epochs(), &set).unwrap();
    for extent in &extents {
        site.store.append(&epochs(), extent).unwrap();
    }
    let frozen = site.store.copy_source(true).unwrap();
    assert_eq!(site.store.append(&epochs(), &extents[0]).unwrap_err().code, "frozen");
    let count = extents.len() as u64;
    assert_eq!(site.store.finish(&epochs(), count).unwrap_err().code, "frozen", "the copy would lack this change set");
    drop(frozen);
    site.store.finish(&epochs(), count).unwrap();
    assert_eq!(site.store.commit().unwrap().sequence, set.tip.sequence);
    check_points(&site.store, &site.primary.history);
}

#[test]
fn replica_copy_whose_source_files_changed_midway_is_either_refused_or_correct() {
    let mut site = Site::new(&[900_000]);
    let mut source = site.store.copy_source(false).unwrap();
    let mut import = begin(&site.target(), &source).unwrap();
    fetch(&mut import, &mut source, usize::MAX).unwrap();
    import.check().unwrap();
    // Unpin the points of the first listing. They get merged, so their file names now refer to other content.
    drop(source);
    for _ in 0..2 {
        site.point();
    }
    let mut source = site.store.copy_source(true).unwrap();
    import.again(source.listing().clone()).unwrap();
    fetch(&mut import, &mut source, usize::MAX).unwrap();
    match import.finish() {
        Ok(damaged) => assert!(damaged.is_empty()),
        Err(refusal) => {
            assert!(!site.target().exists(), "{refusal}");
            let mut import = begin(&site.target(), &source).unwrap();
            fetch(&mut import, &mut source, usize::MAX).unwrap();
            import.finish().unwrap();
        }
    }
    drop(source);
    site.check_copy();
}

/// Runs both passes, but stops after `most` pieces in pass `stop`.
fn interrupt_copy(site: &mut Site, stop: usize, most: usize) -> Option<()> {
    let mut source = site.store.copy_source(false).unwrap();
    let mut import = begin(&site.target(), &source).unwrap();
    for pass in 0..2 {
        let most = if pass == stop { most } else { usize::MAX };
        fetch(&mut import, &mut source, most).unwrap();
        if pass == stop {
            return import.next_step().map(drop);
        }
        import.check().unwrap();
        site.point();
        let frozen = site.store.copy_source(true).unwrap();
        source = frozen;
        import.again(source.listing().clone()).unwrap();
    }
    None
}

#[test]
fn interrupted_replica_copy_leaves_source_intact_and_retry_succeeds() {
    let mut site = Site::new(&[1_500_000]);
    for stop in 0..2 {
        for most in [0, 1, 2] {
            assert!(interrupt_copy(&mut site, stop, most).is_some(), "pass {stop} has more than {most} pieces");
            assert!(!site.target().exists());
            // The source is neither frozen nor pinned any more, so retention works again.
            site.point();
            assert_eq!(listed(&site.store).len(), KEEP);
        }
    }
    check_points(&site.store, &site.primary.history);
    let mut source = site.store.copy_source(true).unwrap();
    let mut import = begin(&site.target(), &source).unwrap();
    fetch(&mut import, &mut source, usize::MAX).unwrap();
    import.finish().unwrap();
    drop(source);
    site.check_copy();

    // Discarding removes the files of an abandoned copy.
    interrupt_copy(&mut site, 0, 1).unwrap();
    Import::discard(&site.target(), VM).unwrap();
    Import::discard(&site.target(), VM).unwrap();
    assert_eq!(std::fs::read_dir(site.target().parent().unwrap()).unwrap().count(), 1);
}

#[test]
fn copying_a_replica_can_be_retried_after_io_error_at_any_step() {
    let mut site = Site::new(&[300_000]);
    // The disk is full, or fails.
    for error in [28, 5] {
        let failures = failures_of_a_copy(&mut site, error);
        assert!(failures > 10, "{failures} steps failed with {error}");
    }
}

/// Repeats the copy, injecting `error` from a later step each time, until it succeeds.
fn failures_of_a_copy(site: &mut Site, error: i32) -> usize {
    let mut failures = 0;
    for at in (0..).step_by(3) {
        faults::fail_from(Some(at), error);
        let mut source = site.store.copy_source(true);
        let done = source.as_mut().map_err(|refusal| refusal.clone()).and_then(|source| {
            let mut import = begin(&site.target(), source)?;
            fetch(&mut import, source, usize::MAX)?;
            import.check()?;
            import.again(source.listing().clone())?;
            fetch(&mut import, source, usize::MAX)?;
            import.finish()
        });
        let taken = faults::taken();
        faults::fail_from(None, 0);
        drop(source);
        site.point();
        check_points(&site.store, &site.primary.history);
        if let Ok(copy) = Manifest::load(&site.target().join(layout::MANIFEST)) {
            assert!(
                copy.is_none_or(|copy| !copy.points.is_empty()),
                "step {at}, {error}: the installed copy is incomplete"
            );
        }
        match done {
            Ok(_) if taken <= at => break,
            Ok(damaged) => assert!(damaged.is_empty(), "step {at}, {error}"),
            Err(_) => failures += 1,
        }
    }
    failures
}

const FOLDER: &str = "LANDFALL_COPY_FOLDER";
const STEP: &str = "LANDFALL_COPY_STEP";

/// Makes a complete copy in two passes, as an agent does.
fn copy_once(folder: &Path) -> Result<(), landfall_proto::Refusal> {
    let mut store = ReplicaStore::open(&folder.join("r"), VM)?;
    let mut source = store.copy_source(true)?;
    let mut import = begin(&folder.join("there").join("replica"), &source)?;
    import.reuse(store.manifest())?;
    fetch(&mut import, &mut source, usize::MAX)?;
    import.check()?;
    import.again(source.listing().clone())?;
    fetch(&mut import, &mut source, usize::MAX)?;
    import.finish().map(drop)
}

#[test]
fn copying_a_replica_can_be_retried_after_process_kill_at_any_step() {
    let Site { folder, primary, store } = Site::new(&[300_000]);
    let (newest, place) = (listed(&store).last().copied(), folder.path().join("there").join("replica"));
    drop(store);
    faults::fail_from(None, 0);
    copy_once(folder.path()).unwrap();
    let steps = faults::taken();
    let every = if std::env::var_os("LANDFALL_LONG").is_some() { 1 } else { 4 };
    let whole = |shown: &str| {
        let copy = ReplicaStore::open(&place, VM).unwrap_or_else(|refusal| panic!("{shown}: {refusal}"));
        assert!(copy.fault().is_none() && listed(&copy).last().copied() == newest, "{shown}: {:?}", copy.fault());
        check_points(&copy, &primary.history);
    };
    let mut killed = 0;
    for (step, over) in (0..steps).step_by(every).flat_map(|step| [(step, false), (step, true)]) {
        let shown = format!("killed at step {step} of {steps}, over an earlier copy: {over}");
        if !over {
            std::fs::remove_dir_all(&place).unwrap();
        }
        let mut child = std::process::Command::new("/proc/self/exe");
        child.args(["--exact", "folder::copying::import_tests::child_process_copies_until_killed", "--test-threads=1"]);
        child.env(FOLDER, folder.path()).env(STEP, step.to_string());
        child.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
        killed += u64::from(!child.status().unwrap().success());
        if over || place.exists() {
            whole(&shown);
        }
        copy_once(folder.path()).unwrap_or_else(|refusal| panic!("{shown}, again: {refusal}"));
        whole(&shown);
        assert_eq!(std::fs::read_dir(place.parent().unwrap()).unwrap().count(), 1, "{shown}: unexpected files remain");
    }
    println!("{killed} copies killed at {steps} steps");
    assert!(killed > steps / every as u64, "{killed} of {steps}");
}

/// The child process of the kill test above, which runs it by name.
#[test]
fn child_process_copies_until_killed() {
    let Some(folder) = std::env::var_os(FOLDER) else { return };
    faults::kill_at(std::env::var(STEP).unwrap().parse().unwrap());
    copy_once(Path::new(&folder)).unwrap();
}

#[test]
fn replica_keeps_old_or_new_points_if_its_replacement_stops_at_any_step() {
    let mut site = Site::new(&[200_000]);
    let prepare = |site: &mut Site| {
        let mut source = site.store.copy_source(false).unwrap();
        let mut import = begin(&site.target(), &source).unwrap();
        fetch(&mut import, &mut source, usize::MAX).unwrap();
        import
    };
    prepare(&mut site).finish().unwrap();
    let mut times_without_folder = 0;
    for step in 0.. {
        let old = leftover::manifest_of(&site.target(), VM).unwrap().newest().unwrap().sequence;
        site.point();
        let import = prepare(&mut site);
        faults::fail_from(Some(step), 5);
        drop(import.finish());
        let was_interrupted = faults::taken() > step;
        faults::fail_from(None, 0);
        times_without_folder += u32::from(!site.target().exists());
        let copy = ReplicaStore::open(&site.target(), VM).unwrap();
        let newest = listed(&copy).last().copied();
        assert!([Some(old), Some(site.primary.sequence)].contains(&newest), "step {step} has lost the points");
        check_points(&copy, &site.primary.history);
        if !was_interrupted {
            break;
        }
    }
    assert!(times_without_folder > 0);
    site.check_copy();
}
