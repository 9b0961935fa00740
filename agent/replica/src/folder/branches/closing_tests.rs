use std::os::unix::fs::FileExt;

use landfall_proto::model::PointName;

use super::*;
use crate::evidence::{FileUse, User};
use crate::folder::branches::branch::{Branch, described};
use crate::folder::branches::instance::{has_failovers, tests_in};
use crate::folder::copying::import::Import;
use crate::folder::store::ReplicaStore;
use crate::folder::test_primary::{Primary, VM, check_points, listed};

const RUN: FailoverId = FailoverId(0xabc);
const WEEK: UnixMillis = UnixMillis(1000);

/// A replica with a run of one disk.
struct Site {
    _folder: tempfile::TempDir,
    store: ReplicaStore,
    image: PathBuf,
}

impl Site {
    fn new(is_test: bool, is_raw: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut primary = Primary::new(&folder.path().join("scratch"), &[300_032], 11);
        let mut store = ReplicaStore::open(&folder.path().join("replica"), VM).unwrap();
        primary.write();
        primary.replicate(&mut store).unwrap();
        let point = store.manifest().points[0].clone();
        let run = store.begin_instance(RUN, PointName { sequence: 1, root: point.root }, is_test).unwrap();
        run.make(&|_| is_raw, &mut |_| Ok(())).unwrap();
        run.record_start("boot").unwrap();
        let image = run.image(&point.disks[0].target, is_raw);
        fs::write(image.with_file_name("machine.nvram"), "variables").unwrap();
        Self { _folder: folder, store, image }
    }

    /// Closes the run, and returns the branch that remains of it.
    fn close(&mut self, end: &End, uses: Uses) -> Option<Branch> {
        let why = self.store.close_instance(RUN, end, &Host { uses, own_disks: &["machine"] }).unwrap();
        let branch = described(self.store.folder()).pop();
        assert_eq!((why.is_some(), self.store.runs().len()), (branch.is_some(), 0));
        branch
    }

    fn used(&self) -> Uses {
        Ok(vec![FileUse::named(self.image.clone(), &User::Vm(VM, "other".into()))])
    }

    fn stamp(&self) -> FileStamp {
        FileStamp::of(&self.image).unwrap().unwrap()
    }
}

fn unused() -> Uses {
    Ok(Vec::new())
}

/// Writes a file after a short delay, as a guest would.
fn write_later(path: &Path) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"guest", 0).unwrap();
    file.set_modified(file.metadata().unwrap().modified().unwrap() + std::time::Duration::from_secs(1)).unwrap();
}

#[test]
fn writes_of_cancelled_failover_never_expire() {
    assert_eq!(Site::new(false, false).close(&End::Cancelled, unused()), None, "a run without writes leaves no branch");
    let mut site = Site::new(false, true);
    let branch = site.close(&End::Cancelled, unused()).unwrap();
    assert!(branch.expires_at.is_none() && branch.expired(UnixMillis(u64::MAX), &unused()).is_err());
}

#[test]
fn images_of_a_handed_over_vm_are_kept_until_expiry_or_longer_if_modified() {
    assert_eq!(
        Site::new(false, false).close(&End::HandedOver(WEEK), unused()),
        None,
        "a run without writes must leave no branch"
    );

    let mut site = Site::new(false, true);
    let branch = site.close(&End::HandedOver(WEEK), unused()).unwrap();
    assert_eq!((branch.expires_at, branch.files.len()), (Some(WEEK), 2));
    assert!(branch.expired(UnixMillis(999), &unused()).is_err());
    assert!(branch.expired(WEEK, &unused()).is_ok());
    let written_at = branch.written_at().unwrap();
    write_later(branch.files.last().unwrap());
    assert!(branch.expired(WEEK, &unused()).is_err() && branch.written_at() > Some(written_at));

    let evidence = branch.discarded(&unused()).unwrap();
    fs::write(branch.folder.join("late"), "put there after the decision").unwrap();
    assert!(site.store.drop_branch(RUN, &evidence).is_err());
    assert!(site.store.drop_branch(RUN, &branch.discarded(&unused()).unwrap()).unwrap());
    assert!(!branch.folder.exists());
}

#[test]
fn failback_deletes_failover_images_only_if_a_recovery_point_has_their_content() {
    let mut site = Site::new(false, true);
    site.store.record_taken(RUN, false, &[site.stamp()]).unwrap();
    assert_eq!(site.close(&site.store.end_by(RUN).unwrap(), unused()), None);
    assert!(!site.image.exists());

    let changes: [fn(&Path); 2] = [write_later, |image| fs::write(image.with_file_name("added.raw"), "data").unwrap()];
    for change in changes {
        let mut site = Site::new(false, true);
        let end = End::Left(vec![site.stamp()]);
        change(&site.image);
        assert_eq!(site.close(&end, unused()).unwrap().expires_at, None);
    }

    // The previous release recorded no images in this marker.
    let mut site = Site::new(false, true);
    fs::write(site.store.folder().join(format!("taken-{RUN}")), "").unwrap();
    assert!(site.close(&site.store.end_by(RUN).unwrap(), unused()).is_some());
}

#[test]
fn image_used_by_another_vm_keeps_its_path_however_the_failover_ends() {
    for end in [End::Test(WEEK), End::Cancelled, End::HandedOver(WEEK), End::GaveWay, End::Left(Vec::new())] {
        let mut site = Site::new(matches!(end, End::Test(_)), false);
        let branch = site.close(&end, site.used()).unwrap();
        assert!(branch.files.contains(&site.image) && branch.expires_at.is_none(), "{end:?}: {branch:?}");
        assert_eq!(branch.discarded(&site.used()).unwrap_err().code, IN_USE);

        let Site { _folder, store, image } = site;
        let replica = store.folder().to_owned();
        drop(store);
        let mut store = ReplicaStore::open(&replica, VM).unwrap();
        assert!(store.runs().is_empty() && tests_in(&replica).is_empty() && !has_failovers(&replica));
        let listing = store.copy_source(false).unwrap().listing().clone();
        assert_eq!(
            Import::begin(&replica, VM, listing).err().unwrap().code,
            IN_USE,
            "a copy must not replace a replica in use"
        );
        assert!(store.drop_branch(RUN, &branch.discarded(&unused()).unwrap()).unwrap());
        assert!(!image.exists() && store.branches().is_empty());
    }
}

#[test]
fn images_of_ended_test_failover_are_kept_only_while_it_is_unknown_whether_a_vm_uses_them() {
    assert_eq!(Site::new(true, true).close(&End::Test(WEEK), unused()), None);

    let mut site = Site::new(true, true);
    let unknown = || Err(Refusal::not_found("vm", "any"));
    let branch = site.close(&End::Test(WEEK), unknown()).unwrap();
    assert!(site.image.exists() && branch.expired(WEEK, &unknown()).is_err());
    assert!(branch.expired(WEEK, &unused()).is_ok());
}

#[test]
fn failover_from_preserved_vm_version_copies_its_overlay_and_fails_if_that_version_is_gone() {
    let mut site = Site::new(false, false);
    let mut write = std::process::Command::new("qemu-io");
    if !write.args(["-c", "write -P 7 4k 4k"]).arg(&site.image).output().is_ok_and(|done| done.status.success()) {
        return landfall_kit::say_skipped("a run from a branch", "it needs qemu-io");
    }
    let branch = site.close(&End::HandedOver(WEEK), unused()).unwrap();
    let exported = fs::read(&branch.export(&["machine"], &site._folder.path().join("out")).unwrap()[0]).unwrap();
    assert!(exported[4096..8192] == [7; 4096]);
    assert_eq!(branch.disks(&[]).unwrap_err().code, "branch_unusable", "a file that may be a snapshot");

    let point = PointName { sequence: 1, root: site.store.manifest().points[0].root };
    let [first, second] = [1, 2].map(|id| {
        site.store.begin_from(FailoverId(id), &branch, &["machine"]).unwrap();
        site.store.begin_instance(FailoverId(id), point, false).unwrap()
    });
    first.make(&|_| false, &mut |_| Ok(())).unwrap();
    assert!(site.store.drop_branch(RUN, &branch.discarded(&unused()).unwrap()).unwrap());
    assert_eq!(second.make(&|_| false, &mut |_| Ok(())).unwrap_err().code, "branch_unusable");

    site.store.close_instance(FailoverId(1), &End::GaveWay, &Host { uses: unused(), own_disks: &[] }).unwrap();
    let copy = described(site.store.folder()).remove(0).export(&[], &site._folder.path().join("again")).unwrap();
    assert!(fs::read(&copy[0]).unwrap() == exported);
}

#[test]
fn completing_a_failover_keeps_the_recovery_point_used_by_a_test_failover() {
    let folder = tempfile::tempdir().unwrap();
    let mut primary = Primary::new(&folder.path().join("scratch"), &[300_032], 11);
    let mut store = ReplicaStore::open(&folder.path().join("replica"), VM).unwrap();
    store.set_recovery_points(4).unwrap();
    for _ in 0..3 {
        primary.write();
        primary.replicate(&mut store).unwrap();
    }
    let point = PointName { sequence: 1, root: store.manifest().points[0].root };
    drop(store.begin_instance(RUN, point, true).unwrap());
    store.retain_only_and_from(3, u64::MAX).unwrap();
    assert_eq!(listed(&store), [1, 3]);
    check_points(&store, &primary.history);
}
