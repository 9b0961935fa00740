use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;

use super::*;
use crate::folder::copying::import::Import;
use crate::folder::store::ReplicaStore;
use crate::folder::test_primary::{Primary, VM};
use crate::image::{ImageFormat, LEAF_BYTES};

const LEFT_BY: FailoverId = FailoverId(7);
const UNTIL: UnixMillis = UnixMillis(1000);

/// A replica at the primary site, and the image that its VM left behind there.
struct Home {
    folder: tempfile::TempDir,
    primary: Primary,
    store: ReplicaStore,
    image: Image,
    volumes: Volumes,
}

impl Home {
    /// `None` without QEMU's programs.
    fn new() -> Option<Self> {
        if Command::new("qemu-nbd").arg("--version").output().is_err() {
            landfall_kit::say_skipped("old images", "it needs qemu-nbd");
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        let mut primary = Primary::new(&folder.path().join("scratch"), &[1 << 20], 11);
        let mut store = ReplicaStore::open(&folder.path().join("replica"), VM).unwrap();
        primary.write();
        primary.replicate(&mut store).unwrap();
        let point = store.pin(None).unwrap();
        let path = point.export(&folder.path().join("own"), &mut |_| Ok(())).unwrap().files.remove(0);
        let disk = point.entry().disks[0].clone();
        let image = Image { target: disk.target, path, format: ImageFormat::Raw, bytes: disk.bytes };
        Some(Self { folder, primary, store, image, volumes: Volumes::default() })
    }

    fn record(&self, sent: Root) {
        self.store.record_old_images(LEFT_BY, sent, 1, std::slice::from_ref(&self.image)).unwrap();
    }

    fn hold(&mut self, until: UnixMillis) {
        self.store.hold_old_point(&mut self.old(), until).unwrap();
    }

    /// Sets up the state after a planned failover.
    fn leave(&mut self) {
        self.record(self.store.manifest().points[0].root);
        self.hold(UNTIL);
    }

    fn old(&self) -> OldImages {
        self.store.old_images(LEFT_BY).unwrap()
    }

    /// Writes to the VM at the other site, and returns the disk's content.
    fn write_elsewhere(&mut self) -> Vec<u8> {
        self.primary.write();
        self.primary.replicate(&mut self.store).unwrap();
        let into = tempfile::tempdir_in(self.folder.path()).unwrap();
        fs::read(&self.store.pin(None).unwrap().export(into.path(), &mut |_| Ok(())).unwrap().files[0]).unwrap()
    }

    fn content(&self) -> Vec<u8> {
        fs::read(&self.image.path).unwrap()
    }

    fn update_with(&mut self, progress: Progress<'_>) -> Result<(), Refusal> {
        let mut old = self.old();
        let earlier: Vec<_> = old.points().filter_map(|point| self.store.pin(Some(point)).ok()).collect();
        let uses = with_neighbours(Ok(Vec::new()), &old.images());
        let to = self.store.pin(None).unwrap();
        old.update(&mut Writing { to: &to, earlier: &earlier, uses: &uses, volumes: &mut self.volumes }, progress)
    }

    fn update(&mut self) -> Result<(), Refusal> {
        self.update_with(&mut |_| Ok(()))
    }

    /// Returns the error of an update that must fail without changing the image.
    fn refused(&mut self) -> Refusal {
        let before = self.content();
        self.write_elsewhere();
        let outcome = self.update();
        assert!(self.content() == before, "the image is overwritten");
        outcome.unwrap_err()
    }

    /// Replaces the replica with a copy, as if another host had held it for a while.
    fn take_copy(&mut self) {
        let (own, other) = (self.store.folder().to_owned(), self.folder.path().join("other"));
        self.store = ReplicaStore::open(&other, VM).unwrap();
        self.write_elsewhere();
        let mut source = self.store.copy_source(true).unwrap();
        let mut import = Import::begin(&own, VM, source.listing().clone()).unwrap();
        while let Some(step) = import.next_step() {
            import.feed(&source.read(&step.file, step.offset, step.length).unwrap()).unwrap();
        }
        import.finish().unwrap();
        self.store = ReplicaStore::open(&own, VM).unwrap();
    }

    fn scribble(&self) {
        let file = fs::File::options().write(true).open(&self.image.path).unwrap();
        file.write_all_at(b"somebody's", 4096).unwrap();
    }
}

#[test]
fn failback_into_original_image_resumes_after_crash_but_refuses_externally_changed_image() {
    let Some(mut home) = Home::new() else { return };
    home.record(Root([0; 32]));
    home.hold(UNTIL);
    let wanted = home.write_elsewhere();
    let [branch] = &branch::described(home.store.folder())[..] else { panic!("not one branch") };
    assert_eq!((branch.id, branch.point, branch.expires_at), (LEFT_BY, Some(1), None));
    assert!(home.store.manifest().point(1).is_some() && home.content() != wanted);

    // Kill the writer as soon as the record marks the image as incomplete.
    let replica = home.store.folder().to_owned();
    let is_begun = || !OldImages::read(&replica).unwrap().unfinished().is_empty();
    let mut ends = |_| if is_begun() { Err(Refusal::new(Class::Failed, "killed", "")) } else { Ok(()) };
    assert_eq!(home.update_with(&mut ends).unwrap_err().code, "killed");
    home.scribble();
    home.update().unwrap();
    assert!(home.content() == wanted && !is_begun());

    // As with `rsync --inplace --times`, only the `ctime` shows the change, once the file system's clock has advanced.
    let before = FileStamp::of(&home.image.path).unwrap().unwrap();
    let modified = fs::metadata(&home.image.path).unwrap().modified().unwrap();
    while FileStamp::of(&home.image.path).unwrap() == Some(before) {
        home.scribble();
        fs::File::open(&home.image.path).unwrap().set_modified(modified).unwrap();
    }
    assert!(home.refused().message.contains("was changed"));
}

#[test]
fn failback_into_original_image_is_refused_if_preserved_vm_versions_cannot_be_listed() {
    let Some(mut home) = Home::new() else { return };
    home.leave();
    home.take_copy();
    let kept = branch::former_folders(home.store.folder()).remove(0);
    fs::remove_dir_all(&kept).unwrap();
    std::os::unix::fs::symlink("/unmounted", &kept).unwrap();
    assert!(home.refused().message.contains("list"));
}

#[test]
fn failback_overwrites_original_image_after_replica_replacement_unless_its_backup_is_damaged() {
    for is_damaged in [false, true] {
        let Some(mut home) = Home::new() else { return };
        home.leave();
        home.take_copy();
        if is_damaged {
            let kept = branch::former_folders(home.store.folder()).remove(0);
            let base = kept.join(&Manifest::load(&kept.join("manifest")).unwrap().unwrap().points[0].disks[0].file);
            durable::set_read_only(&base, false).unwrap();
            let file = fs::File::options().write(true).open(base).unwrap();
            file.write_all_at(b"rot", file.metadata().unwrap().len() - 4096).unwrap();
            assert!(home.refused().message.contains("holds data that branch"));
        } else {
            let wanted = home.write_elsewhere();
            home.update().unwrap();
            assert!(home.content() == wanted);
        }
    }
}

#[test]
fn failback_does_not_overwrite_original_image_if_its_recovery_point_was_pruned() {
    let Some(mut home) = Home::new() else { return };
    home.record(home.store.manifest().points[0].root);
    home.write_elsewhere();
    home.hold(UNTIL);
    assert!(home.store.manifest().point(1).is_none());
    assert_eq!(home.refused().code, "only_copy");
}

#[test]
fn previous_content_of_image_overwritten_by_failback_is_kept_until_expiry() {
    let Some(mut home) = Home::new() else { return };
    let expiry = |home: &Home| branch::described(home.store.folder())[0].expires_at;
    home.leave();
    assert_eq!(expiry(&home), Some(UNTIL));
    let wanted = home.write_elsewhere();
    home.hold(UnixMillis(2000));
    home.update().unwrap();
    home.hold(UnixMillis(3000));
    assert!(home.content() == wanted && home.store.manifest().point(1).is_some());
    assert_eq!(expiry(&home), Some(UnixMillis(2000)));
}

#[test]
fn original_image_recorded_by_previous_release_is_preserved_when_failback_overwrites_it() {
    let Some(mut home) = Home::new() else { return };
    let holds = (1, home.store.manifest().points[0].disks[0].root);
    let image = format!(
        r#"{{"image": {}, "holds": {}, "is_checked": false, "written_nanos": null}}"#,
        serde_json::to_string(&home.image).unwrap(),
        serde_json::to_string(&holds).unwrap()
    );
    let record = format!(r#"{{"left_by": 7, "unheld": null, "is_held": false, "images": [{image}]}}"#);
    fs::write(home.store.folder().join(RECORD_FILE), record).unwrap();
    home.hold(UNTIL);
    let wanted = home.write_elsewhere();
    home.update().unwrap();
    assert!(home.content() == wanted);
    assert_eq!(branch::described(home.store.folder())[0].expires_at, Some(UNTIL));
}

#[test]
fn failback_does_not_overwrite_an_image_that_backs_another_image() {
    let Some(mut home) = Home::new() else { return };
    home.leave();
    let clone = home.image.path.with_file_name("clone.qcow2");
    let json = format!(r#"json:{{"driver": "raw", "file": {{"driver": "file", "filename": {:?}}}}}"#, home.image.path);
    let data_file = format!("data_file={}", home.image.path.display());
    for base in ["vda.raw", &json] {
        let mut create = Command::new("qemu-img");
        assert!(
            create.args(["create", "-qf", "qcow2", "-F", "raw", "-b", base]).arg(&clone).status().unwrap().success()
        );
        let refusal = home.refused();
        assert!(refusal.code == evidence::IN_USE && refusal.message.contains("clone.qcow2"), "{refusal}");
    }

    // Creating an image truncates its data file, so create it with a temporary data file first.
    let scratch = format!("data_file={}", home.folder.path().join("data").display());
    let qemu_img = |words: &[&str], size: &[&str]| Command::new("qemu-img").args(words).arg(&clone).args(size).status();
    assert!(qemu_img(&["create", "-qf", "qcow2", "-o", &scratch], &["1M"]).unwrap().success());
    assert!(qemu_img(&["amend", "-o", &data_file], &[]).unwrap().success());
    assert_eq!(home.refused().code, evidence::IN_USE);

    fs::remove_file(&clone).unwrap();
    home.update().unwrap();
}

struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[test]
fn block_volume_is_verified_from_disk_and_rehashed_unless_held_open_and_idle() {
    let Some(mut home) = Home::new() else { return };
    let attached = Command::new("losetup").args(["--find", "--show"]).arg(&home.image.path).output();
    let Some(attached) = attached.ok().filter(|output| output.status.success()) else {
        return landfall_kit::say_skipped("old volumes", "it needs a loop device");
    };
    let device = LoopDevice(String::from_utf8(attached.stdout).unwrap().trim().to_owned());
    home.leave();
    assert!(home.refused().message.contains(&device.0), "the backing file of a loop device must count as in use");

    home.image.path = device.0.clone().into();
    home.leave();
    let mut mounted = Volumes::default();
    mounted.hold(&home.image.path).unwrap();
    assert!(home.refused().message.contains("is mounted"));
    drop(mounted);
    home.update().unwrap();
    assert!(home.volumes.is_unchanged(&home.image.path, &[]).unwrap());

    let sectors_read = || {
        let counts = fs::read_to_string(format!("/sys/block/{}/stat", &device.0["/dev/".len()..])).unwrap();
        counts.split_whitespace().nth(2).unwrap().parse::<u64>().unwrap()
    };
    let wanted = home.write_elsewhere();
    assert!(home.content() != wanted, "the image must differ; this read also fills the page cache");
    let before = sectors_read();
    home.update().unwrap();
    assert!(sectors_read() - before >= LEAF_BYTES / 512, "verification read from the page cache");
    assert!(home.content() == wanted);

    home.scribble();
    assert!(home.refused().message.contains("was changed"), "changed while the image was held");
    home.volumes = Volumes::default();
    assert!(home.refused().message.contains("was changed"), "changed between two attempts");
}

/// The `iostats` setting of a loop device, with its earlier value. The setting outlasts the device's attachment.
struct IoStatistics(String, String);

impl Drop for IoStatistics {
    fn drop(&mut self) {
        _ = fs::write(&self.0, &self.1);
    }
}

#[test]
fn volume_without_io_statistics_is_not_assumed_unchanged() {
    let Some(mut home) = Home::new() else { return };
    let attached = Command::new("losetup").args(["--find", "--show"]).arg(&home.image.path).output();
    let Some(attached) = attached.ok().filter(|output| output.status.success()) else {
        return landfall_kit::say_skipped("uncounted volumes", "it needs a loop device");
    };
    let device = LoopDevice(String::from_utf8(attached.stdout).unwrap().trim().to_owned());
    let setting = format!("/sys/block/{}/queue/iostats", &device.0["/dev/".len()..]);
    let statistics = IoStatistics(setting.clone(), fs::read_to_string(&setting).unwrap());
    home.image.path = device.0.clone().into();
    home.leave();
    home.update().unwrap();

    if fs::write(&statistics.0, "0").is_err() {
        return landfall_kit::say_skipped("uncounted volumes", "it needs to write to /sys");
    }
    home.scribble();
    let refusal = home.refused();
    assert!(refusal.message.contains("iostats"), "{refusal}");

    // The counters from before the gap prove nothing once counting resumes.
    fs::write(&statistics.0, "1").unwrap();
    let refusal = home.refused();
    assert!(refusal.message.contains("was changed"), "{refusal}");
}
