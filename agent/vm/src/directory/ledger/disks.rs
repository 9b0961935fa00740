//! Records the format of each disk image, in a file next to the ledger.
//!
//! A format is detected from an image's first bytes, but in a raw image the guest controls those bytes. By writing a
//! qcow2 header, a guest could name host files as backing files of its disk. Detection is therefore trusted only until
//! the VM has run or been replicated; then the format is pinned. An administrator can still replace the image. If the
//! replacement cannot be distinguished from a guest's write, `vm.toml` must declare the format.
//!
//! For a replicated VM, the formats in the site's committed (Raft-replicated) state take precedence over each host's
//! own records.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::super::durable;
use super::super::vm_file::DiskFile;
use super::state_file_error;
use crate::codes;
use crate::service::{ImageFormat, KnownImage};

/// The name of the file, which is first written after the ledger beside it.
pub(super) const FILE_NAME: &str = "disks.json";
/// The maximum number of VMs with recorded formats: twice the limit on VM directories, to allow for former VMs.
const VMS_MAX: usize = 8192;
/// The maximum number of recorded disks per VM: twice as many as a VM can have.
const DISKS_MAX: usize = 128;
/// The maximum size of the file: enough for about twenty disks for every VM.
const FILE_BYTES_MAX: u64 = 32 << 20;

/// The attributes of an image file that a guest cannot change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::directory) struct ImageIdentity {
    /// A hash of the image's path as written in `vm.toml`.
    name: u64,
    inode: u64,
    /// The length of a raw image, or 0 for other formats, whose files grow.
    length: u64,
}

/// The recorded format and identity of a disk's image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FormatRecord {
    format: ImageFormat,
    #[serde(flatten)]
    stand: ImageIdentity,
    /// Whether a guest may have written to the image.
    used: bool,
}

type RecordsByVm = BTreeMap<VmId, BTreeMap<DiskTarget, FormatRecord>>;

/// The image formats of a service's VMs. A format is saved to disk before it is returned.
#[derive(Debug)]
pub(in crate::directory) struct DiskFormats {
    file: PathBuf,
    /// The records saved on disk, and the results of the latest inspection of each image.
    records: Mutex<(RecordsByVm, RecordsByVm)>,
    /// The formats of replicated VMs in the site's committed state. The agent resends them after the service restarts.
    committed: Mutex<BTreeMap<VmId, Vec<KnownImage>>>,
}

impl FormatRecord {
    /// Returns the image's current format, given the format `detected` from its header, or `None` if ambiguous.
    fn current_format(&self, identity: ImageIdentity, detected: ImageFormat) -> Option<ImageFormat> {
        let is_same_file = self.stand
            == ImageIdentity { length: if self.stand.length == 0 { 0 } else { identity.length }, ..identity };
        match (self.format, is_same_file, self.used) {
            (saved_format, ..) if saved_format == detected => Some(detected),
            // Another hypervisor's format is only ever declared, so its `format` key has been removed from `vm.toml`.
            (saved_format, ..) if saved_format.is_foreign() && detected == ImageFormat::Raw => None,
            (ImageFormat::Raw, true, true) => Some(ImageFormat::Raw),
            // No guest has used the image, so an administrator replaced it.
            (_, false, false) => Some(detected),
            // Treating the image as raw is safe, because a raw image cannot reference other files.
            (ImageFormat::Qcow2, false, true) => Some(ImageFormat::Raw),
            _ => None,
        }
    }
}

impl DiskFormats {
    /// Opens the file next to `ledger`. An invalid file is renamed, and all formats are then detected again.
    pub(super) fn open(ledger: &Path) -> Result<Self, Refusal> {
        let file = ledger.with_file_name(FILE_NAME);
        let bytes = durable::read(&file, FILE_BYTES_MAX).map_err(|error| state_file_error(&file, &error))?;
        let saved = match bytes.map(|bytes| serde_json::from_slice::<RecordsByVm>(&bytes)) {
            Some(Ok(saved)) => saved,
            Some(Err(error)) => {
                let aside = file.with_extension("json.unreadable");
                tracing::error!(file = %file.display(), aside = %aside.display(), %error, "the record of disk formats is unreadable and was renamed; formats will be detected again");
                std::fs::rename(&file, &aside).map_err(|error| state_file_error(&file, &error))?;
                RecordsByVm::new()
            }
            None => RecordsByVm::new(),
        };
        Ok(Self { file, records: Mutex::new((saved, RecordsByVm::new())), committed: Mutex::default() })
    }

    /// Sets the formats that the site has committed for the images of `vm`.
    pub(in crate::directory) fn set_committed(&self, vm: VmId, images: Vec<KnownImage>) {
        let mut formats = self.committed.lock();
        match images.is_empty() {
            true => _ = formats.remove(&vm),
            false => _ = formats.insert(vm, images),
        }
    }

    fn committed_image(&self, vm: VmId, target: &DiskTarget) -> Option<KnownImage> {
        self.committed.lock().get(&vm)?.iter().find(|image| image.target == *target).cloned()
    }

    /// Returns true if a format is committed or saved for the disk `target` of `vm`.
    pub(in crate::directory) fn is_known(&self, vm: VmId, target: &DiskTarget) -> bool {
        self.committed_image(vm, target).is_some()
            || self.records.lock().0.get(&vm).is_some_and(|disks| disks.contains_key(target))
    }

    /// Returns the format of a disk of `vm`, given the format `detected` from its header. Fails if the format appears
    /// to have changed and `vm.toml` does not declare it.
    pub(in crate::directory) fn resolve_format(
        &self,
        vm: VmId,
        disk: &DiskFile,
        metadata: &Metadata,
        detected: ImageFormat,
    ) -> Result<ImageFormat, Refusal> {
        let name = blake3::hash(disk.configured_path.as_bytes());
        let name = u64::from_le_bytes(name.as_bytes()[..8].try_into().unwrap_or_default());
        let identity = ImageIdentity { name, inode: metadata.ino(), length: metadata.len() };
        let (saved, observed) = &mut *self.records.lock();
        let record = saved.get(&vm).and_then(|disks| disks.get(&disk.target)).copied();
        let committed = self.committed_image(vm, &disk.target);
        let inferred_format = match &committed {
            Some(committed) => match_committed_format(committed, metadata.len(), detected),
            None => record.map_or(Some(detected), |record| record.current_format(identity, detected)),
        };
        let Some(format) = disk.format.or(inferred_format) else {
            return Err(match committed {
                Some(committed) => format_mismatch_error(disk, &committed, detected),
                None => format_unclear_error(disk, record),
            });
        };
        let length = if format == ImageFormat::Raw { identity.length } else { 0 };
        let used = record.is_some_and(|record| record.used && record.format == format);
        let current = FormatRecord { format, stand: ImageIdentity { length, ..identity }, used };
        observed.entry(vm).or_default().insert(disk.target.clone(), current);
        // If the file was replaced but has the same format, `pin_formats` saves its record when the VM uses it.
        if record.is_none_or(|record| record.format != format) {
            self.update_records(saved, vm, |disks| _ = disks.insert(disk.target.clone(), current))?;
        }
        Ok(format)
    }

    /// Pins the image formats of `vm`, because its guest may write to the images from now on.
    pub(in crate::directory) fn pin_formats(&self, vm: VmId) -> Result<(), Refusal> {
        let (saved, observed) = &mut *self.records.lock();
        let Some(current) = observed.get_mut(&vm) else { return Ok(()) };
        current.values_mut().for_each(|record| record.used = true);
        let is_new = |(target, record)| saved.get(&vm).and_then(|disks| disks.get(target)) != Some(record);
        if !current.iter().any(is_new) {
            return Ok(());
        }
        let current = current.clone();
        self.update_records(saved, vm, |disks| disks.extend(current))
    }

    /// Applies `change` to the records of `vm` and saves them. Rolls the change back if saving fails.
    fn update_records(
        &self,
        records: &mut RecordsByVm,
        vm: VmId,
        change: impl FnOnce(&mut BTreeMap<DiskTarget, FormatRecord>),
    ) -> Result<(), Refusal> {
        let old_records = records.get(&vm).cloned();
        if old_records.is_none() && records.len() >= VMS_MAX {
            return Err(limit_error(&format!("disk formats are recorded for {VMS_MAX} VMs")));
        }
        let disks = records.entry(vm).or_default();
        change(disks);
        let save_result = match disks.len() > DISKS_MAX {
            true => Err(limit_error(&format!("formats are recorded for {DISKS_MAX} disks of VM {vm}"))),
            false => serde_json::to_vec(records)
                .map_err(std::io::Error::from)
                .and_then(|bytes| durable::replace(&self.file, &bytes))
                .map_err(|error| state_file_error(&self.file, &error)),
        };
        if save_result.is_err() {
            match old_records {
                Some(old_records) => _ = records.insert(vm, old_records),
                None => _ = records.remove(&vm),
            }
        }
        save_result
    }
}

/// Returns the committed format if an image of `length` bytes with the `detected` header is consistent with it. A guest
/// can write any header to a raw disk, but cannot change the file's length.
fn match_committed_format(committed: &KnownImage, length: u64, detected: ImageFormat) -> Option<ImageFormat> {
    let is_guest_header = committed.format == ImageFormat::Raw && length == committed.bytes;
    (committed.format == detected || is_guest_header).then_some(committed.format)
}

fn format_mismatch_error(disk: &DiskFile, committed: &KnownImage, detected: ImageFormat) -> Refusal {
    let (previous, detected) = (committed.format.word(), detected.word());
    let (path, target) = (disk.path.display(), &disk.target);
    let message =
        format!("image {path} of disk '{target}' is replicated as {previous}, but now appears to be {detected}");
    Refusal::new(Class::Refused, codes::FORMAT_UNCLEAR, message).field("disk.format").remedy(format!(
        "if you converted the image, add format = \"{detected}\" to this [[disk]] in vm.toml; if it is still {previous}, \
         add format = \"{previous}\""
    ))
}

fn limit_error(why: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::TOO_MANY, format!("{why}, which is the limit"))
        .field("disk")
        .remedy("stop the VM service, delete .landfall/disks.json under vm_service.path, and start the service again")
}

fn format_unclear_error(disk: &DiskFile, record: Option<FormatRecord>) -> Refusal {
    let previous = record.map_or(ImageFormat::Raw, |record| record.format).word();
    let message = format!(
        "image {} of disk '{}' was {previous}, but its format appears to have changed",
        disk.path.display(),
        disk.target
    );
    Refusal::new(Class::Refused, codes::FORMAT_UNCLEAR, message).field("disk.format").remedy(
        "add format = \"qcow2\" to this [[disk]] in vm.toml if you converted the image to qcow2, or format = \
         \"raw\" otherwise",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const RAW: ImageFormat = ImageFormat::Raw;
    const QCOW2: ImageFormat = ImageFormat::Qcow2;

    struct Fixture {
        folder: tempfile::TempDir,
        disk: DiskFile,
    }

    impl Fixture {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            let (target, path) = ("vda".parse().unwrap(), folder.path().join("disk"));
            std::fs::write(&path, [0; 1024]).unwrap();
            Self {
                folder,
                disk: DiskFile {
                    target,
                    path,
                    configured_path: "disk".to_owned(),
                    bytes: None,
                    format: None,
                    readonly: false,
                },
            }
        }

        fn open(&self) -> DiskFormats {
            DiskFormats::open(&self.folder.path().join("vms.json")).unwrap()
        }

        fn resolve(&self, disks: &DiskFormats, seems: ImageFormat) -> Result<ImageFormat, String> {
            let metadata = std::fs::metadata(&self.disk.path).unwrap();
            disks.resolve_format(vm(), &self.disk, &metadata, seems).map_err(|refusal| refusal.code)
        }

        /// Replaces the image with a new file.
        fn replace(&self, bytes: usize) {
            let new = self.folder.path().join("new");
            std::fs::write(&new, vec![1; bytes]).unwrap();
            std::fs::rename(new, &self.disk.path).unwrap();
        }
    }

    fn vm() -> VmId {
        VmId(uuid::Uuid::from_u128(7))
    }

    #[test]
    fn raw_image_stays_raw_despite_guest_writes_and_restarts() {
        let mut fixture = Fixture::new();
        let disks = fixture.open();
        assert_eq!(fixture.resolve(&disks, RAW), Ok(RAW));
        disks.pin_formats(vm()).unwrap();
        assert_eq!(fixture.resolve(&disks, QCOW2), Ok(RAW));
        drop(disks);
        assert_eq!(fixture.resolve(&fixture.open(), QCOW2), Ok(RAW));
        // A declared format takes precedence, and is remembered after the declaration is removed.
        fixture.disk.format = Some(QCOW2);
        assert_eq!(fixture.resolve(&fixture.open(), QCOW2), Ok(QCOW2));
        fixture.disk.format = None;
        assert_eq!(fixture.resolve(&fixture.open(), QCOW2), Ok(QCOW2));
    }

    #[test]
    fn image_format_is_probed_until_a_guest_may_have_written_it() {
        let fixture = Fixture::new();
        let disks = fixture.open();
        assert_eq!(fixture.resolve(&disks, RAW), Ok(RAW));
        fixture.replace(2048);
        assert_eq!(fixture.resolve(&disks, QCOW2), Ok(QCOW2));
        fixture.replace(4096);
        assert_eq!(fixture.resolve(&disks, RAW), Ok(RAW));
        // The same file has changed its format, perhaps through a guest that runs outside this service.
        assert_eq!(fixture.resolve(&disks, QCOW2), Err("format_unclear".to_owned()));
    }

    #[test]
    fn format_change_of_image_a_guest_has_run_on_is_refused_unless_replaced_by_raw_file() {
        let fixture = Fixture::new();
        let disks = fixture.open();
        assert_eq!(fixture.resolve(&disks, RAW), Ok(RAW));
        disks.pin_formats(vm()).unwrap();
        fixture.replace(1024);
        assert_eq!(fixture.resolve(&disks, QCOW2), Err("format_unclear".to_owned()));
        assert_eq!(fixture.resolve(&disks, RAW), Ok(RAW));
        disks.pin_formats(vm()).unwrap();
        assert_eq!(fixture.resolve(&disks, QCOW2), Ok(RAW), "the new file is known since the guest ran with it");

        let fixture = Fixture::new();
        let disks = fixture.open();
        assert_eq!(fixture.resolve(&disks, QCOW2), Ok(QCOW2));
        disks.pin_formats(vm()).unwrap();
        std::fs::write(&fixture.disk.path, [0; 4096]).unwrap();
        assert_eq!(fixture.resolve(&disks, RAW), Err("format_unclear".to_owned()), "a lost header is no conversion");
        fixture.replace(512);
        assert_eq!(fixture.resolve(&disks, RAW), Ok(RAW));
    }

    /// Returns the disk of a VM that is new to this service, committed as `format` with its current size.
    fn newly_arrived(format: ImageFormat) -> (Fixture, DiskFormats) {
        let fixture = Fixture::new();
        let disks = fixture.open();
        disks.set_committed(vm(), vec![KnownImage { target: fixture.disk.target.clone(), format, bytes: 1024 }]);
        (fixture, disks)
    }

    #[test]
    fn image_of_vm_moved_from_another_host_uses_format_in_cluster_state_instead_of_probing() {
        let (fixture, disks) = newly_arrived(RAW);
        assert!(disks.is_known(vm(), &fixture.disk.target));
        assert!(!fixture.open().is_known(vm(), &fixture.disk.target));
        assert_eq!(fixture.resolve(&disks, QCOW2), Ok(RAW));
        // The same holds after the image is copied to another file.
        fixture.replace(1024);
        assert_eq!(fixture.resolve(&disks, QCOW2), Ok(RAW));
        assert_eq!(fixture.resolve(&newly_arrived(QCOW2).1, QCOW2), Ok(QCOW2));
    }

    #[test]
    fn image_format_differing_from_replicated_format_is_refused_until_set_in_vm_config() {
        for (was, now) in [(RAW, QCOW2), (QCOW2, RAW)] {
            let (mut fixture, disks) = newly_arrived(was);
            fixture.replace(4096);
            let metadata = std::fs::metadata(&fixture.disk.path).unwrap();
            let refusal = disks.resolve_format(vm(), &fixture.disk, &metadata, now).unwrap_err();
            let told = refusal.to_string();
            assert!(told.contains("'vda' is replicated as") && told.contains(was.word()), "{told}");
            assert!(refusal.remedy.unwrap().contains(&format!("add format = \"{}\"", now.word())), "{told}");
            fixture.disk.format = Some(now);
            assert_eq!(fixture.resolve(&disks, now), Ok(now));
        }
    }

    #[test]
    fn corrupt_state_file_of_disk_formats_is_renamed_and_ignored() {
        let fixture = Fixture::new();
        std::fs::write(fixture.folder.path().join("disks.json"), b"{").unwrap();
        assert_eq!(fixture.resolve(&fixture.open(), QCOW2), Ok(QCOW2));
        assert!(fixture.folder.path().join("disks.json.unreadable").exists());
    }
}
