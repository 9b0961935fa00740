//! Inspects a disk's image: its size, how writes to it can be tracked, and what prevents its replication.
//!
//! Only headers are read. An *indirect* disk is one that only QEMU can open: a network or encrypted disk.

use std::fs::{File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use landfall_proto::display::{format_size, shell_word};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::image::file_system::hung_mounts::check_responds;
use landfall_replica::image::indirect::{self, is_encrypted};
use landfall_replica::image::qcow2::{self, MAGIC};

use super::layers::{self, Layer};
use crate::codes;
use crate::libvirt::domain::{Disk, Domain, Source};
use crate::libvirt::tracking::marks::MarkRecord;
use crate::service::{ENCRYPTION_SUFFIX, Image, ImageFormat};

/// The default limit on a VM's untracked disks, which are read in full for each recovery point. The VM's other jobs,
/// including migrations, wait for that read: half a minute at 300 MiB/s.
pub(super) const MAX_UNTRACKED_BYTES: u64 = 8 << 30;

/// An image with internal snapshots and at most this much data uses in-memory bitmaps, so that it can be reverted. The
/// price is a full read after each start.
pub(in crate::libvirt) const MAX_REVERTIBLE_BYTES: u64 = 256 << 30;

/// The sector size in bytes.
const SECTOR_BYTES: u64 = 512;
/// The length of the header that qcow2 versions 2 and 3 have in common.
const HEADER_BYTES: usize = 72;

/// The result of inspecting a disk's image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct DiskImage {
    /// The image's path, format and virtual size.
    pub image: Image,
    /// Whether the disk is read-only. Nothing writes such an image, so it is read as a plain file.
    pub read_only: bool,
    /// Whether writes are tracked by a dirty bitmap stored in the image.
    pub tracked: bool,
    /// Whether writes are tracked by a dirty bitmap in QEMU's memory instead.
    pub in_memory: bool,
    /// The index from which libvirt derives the disk's QEMU node names; see [`Disk::index`].
    pub index: Option<u32>,
    /// The number of internal snapshots.
    pub snapshots: u64,
    /// The image and its backing files.
    pub layers: Vec<Layer>,
    /// The modification time in nanoseconds since the Unix epoch. `None` for a block device or an indirect disk.
    pub modified: Option<u128>,
}

impl DiskImage {
    /// Chooses stored or in-memory bitmaps; the latter need the QEMU monitor.
    pub(in crate::libvirt) fn choose_tracking(self, uses_monitor: bool, marks: &[MarkRecord]) -> Self {
        // Once in memory, bitmaps stay there even if the image grows, so that reverting keeps working.
        let was_in_memory = marks.iter().any(|mark| mark.in_memory.contains(self.image.target.as_str()));
        let is_small = || self.file_bytes().is_some_and(|bytes| bytes <= MAX_REVERTIBLE_BYTES);
        // QEMU refuses to revert an image that stores a bitmap, and libvirt then leaves the VM off.
        let must_revert = self.snapshots > 0 && (was_in_memory || is_small());
        // A front's stored bitmap would not outlast this run of QEMU either. One in memory can follow a shutdown.
        let needs_memory = uses_monitor && (must_revert || self.data_file().is_some());
        let tracked = self.tracked && !needs_memory;
        Self { tracked, in_memory: uses_monitor && !tracked && !self.read_only, ..self }
    }

    /// Returns an upper bound on the allocated data, or `None` if a layer is not a file.
    pub(in crate::libvirt) fn file_bytes(&self) -> Option<u64> {
        Some(self.layers.iter().map(|layer| layer.allocated).sum::<Option<u64>>()?.min(self.image.bytes))
    }

    /// Returns the image's external data file, if the image is a front; see [`Layer::data_file`].
    pub(in crate::libvirt) fn data_file(&self) -> Option<&Path> {
        self.layers.first()?.data_file.as_deref()
    }

    /// Returns true if the image is a writable front whose data file is a block device.
    pub(in crate::libvirt) fn is_front_on_volume(&self) -> bool {
        !self.read_only && self.data_file().is_some_and(|file| file.starts_with("/dev"))
    }

    /// Returns the paths of the image, its backing files and their data files.
    pub(in crate::libvirt) fn files(&self) -> Vec<PathBuf> {
        self.layers.iter().flat_map(|layer| std::iter::once(&layer.path).chain(&layer.data_file)).cloned().collect()
    }

    /// Returns true if the image can store dirty bitmaps.
    pub(in crate::libvirt) fn can_store_bitmaps(&self) -> bool {
        self.image.format == ImageFormat::Qcow2 && !self.read_only
    }

    /// Returns the name of each Landfall bitmap in the top image, with true if QEMU saved it cleanly.
    pub(in crate::libvirt) fn stored_bitmaps(&self) -> &[(String, bool)] {
        self.layers.first().map_or(&[], |top| &top.bitmaps)
    }

    /// Returns true if the disk must be read in full for each recovery point.
    pub(in crate::libvirt) fn is_untracked(&self) -> bool {
        !self.tracked && !self.in_memory && !self.read_only
    }

    /// Returns true if the backing chain is unchanged since the inspection. Performs blocking I/O.
    pub(in crate::libvirt) fn has_same_layers(&self) -> bool {
        let current_layers = layers::chain(&self.image.path, self.image.format == ImageFormat::Qcow2);
        current_layers.iter().map(|layer| &layer.id).eq(self.layers.iter().map(|layer| &layer.id))
    }
}

/// Fails for kinds of disks that cannot be captured consistently: LUNs, shared disks and transient disks.
fn check_disk_kind(disk: &Disk) -> Result<(), Refusal> {
    let (code, why, remedy) = if disk.is_lun {
        (
            codes::DISK_IS_LUN,
            "is a SCSI passthrough LUN, which Landfall cannot snapshot",
            "use <disk device='disk'>, or ",
        )
    } else if disk.shareable {
        (codes::DISK_SHARED, "is shared with other VMs, so it cannot be replicated", "")
    } else if disk.transient {
        let remedy = "remove <transient/> from the disk's XML, or ";
        (codes::DISK_TRANSIENT, "is transient (its changes are discarded when the VM stops)", remedy)
    } else {
        return Ok(());
    };
    Err(disk_error(disk, code, why).remedy(format!("{remedy}{}", exclude_hint(disk))))
}

/// Fails if a network or encrypted disk cannot be read. Called before a helper domain is started for it.
pub(super) fn check_qemu_only_disk(disk: &Disk, uses_monitor: bool) -> Result<(), Refusal> {
    check_disk_kind(disk)?;
    let (why, remedy) = match (disk.read_only, uses_monitor) {
        (true, _) => ("cannot be replicated, because it is read-only and only QEMU can open it", exclude_hint(disk)),
        (_, false) => (
            "can be read only through the QEMU monitor, which is disabled in Landfall",
            format!(
                "remove `qemu_monitor = false` from this host's configuration file and restart the VM service, or {}",
                exclude_hint(disk)
            ),
        ),
        _ => return Ok(()),
    };
    Err(disk_error(disk, Code::NotSupported.word(), why).remedy(remedy))
}

/// Describes a disk of size `bytes` that only QEMU can open. It is served as raw data, whatever its format.
pub(in crate::libvirt) fn describe_qemu_only_disk(disk: &Disk, bytes: u64) -> Result<DiskImage, Refusal> {
    let image = Image { target: disk.target.parse()?, path: path(disk)?, format: ImageFormat::Raw, bytes };
    Ok(DiskImage {
        read_only: false,
        tracked: false,
        in_memory: true,
        index: disk.index,
        snapshots: 0,
        layers: layers::chain(&image.path, false),
        modified: None,
        image,
    })
}

/// Reads the header of the image of `disk` at `path`. Performs blocking I/O.
pub(in crate::libvirt) fn inspect(disk: &Disk, path: &Path) -> Result<DiskImage, Refusal> {
    let target = disk.target.parse()?;
    check_disk_kind(disk)?;
    let Some(format) = ImageFormat::of_word(&disk.format).filter(|format| !format.is_foreign()) else {
        let why = format!("has the unsupported format {}", quoted(&disk.format));
        return Err(disk_error(disk, codes::DISK_FORMAT, &why)
            .remedy(qcow2::conversion(path, &disk.format).replace("and its vm.toml ", "") + " (`virsh edit VM`)"));
    };
    let unusable = |error: io::Error| {
        let remedy = match error.kind() {
            io::ErrorKind::PermissionDenied => {
                "give root read and write access to the image. On NFS, export it to this host with \
                 no_root_squash, because Landfall opens images as root, not as the QEMU user"
            }
            _ => {
                "make the image available on this host, or correct its path with `virsh edit VM`. \
                  If the image is lost, `landfall vm restore VM` rebuilds it from a recovery point"
            }
        };
        disk_error(disk, codes::IMAGE_UNUSABLE, &format!("cannot be read: {}: {error}", path.display())).remedy(remedy)
    };
    check_responds(path).map_err(|_| unusable(io::Error::other("its file system does not respond")))?;
    let mut file = File::open(path).map_err(unusable)?;
    let (bytes, snapshots, encrypted) = match format {
        ImageFormat::Qcow2 => {
            let mut header = [0; HEADER_BYTES];
            file.read_exact(&mut header).map_err(unusable)?;
            if header[..4] != MAGIC {
                return Err(unusable(io::Error::other("not a qcow2 image, although the VM's XML declares qcow2")));
            }
            let word = |at: usize| header[at..at + 4].iter().fold(0, |word: u64, byte| (word << 8) | u64::from(*byte));
            if word(4) < 3 {
                let command = format!("qemu-img amend -f qcow2 -o compat=1.1 {}", shell_word(&path.to_string_lossy()));
                let why = "is a qcow2 version 2 image, which cannot store dirty bitmaps";
                return Err(
                    disk_error(disk, codes::IMAGE_TOO_OLD, why).remedy(format!("stop the VM and run `{command}`"))
                );
            }
            ((word(24) << 32) | word(28), word(60), word(32) != 0)
        }
        _ => (file.seek(SeekFrom::End(0)).map_err(unusable)?.next_multiple_of(SECTOR_BYTES), 0, false),
    };
    if encrypted {
        let why = "is encrypted, but the VM's definition specifies no secret for it";
        return Err(disk_error(disk, codes::DISK_ENCRYPTED, why)
            .remedy(format!("add the disk's <encryption> element with `virsh edit VM`, or {}", exclude_hint(disk))));
    }
    let image = Image { target, path: path.to_owned(), format, bytes };
    let modified = file.metadata().ok().filter(Metadata::is_file).and_then(|file| file.modified().ok());
    Ok(DiskImage {
        image,
        read_only: disk.read_only,
        tracked: format == ImageFormat::Qcow2 && !disk.read_only,
        in_memory: false,
        index: disk.index,
        snapshots,
        layers: layers::chain(path, format == ImageFormat::Qcow2),
        modified: modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).map(|since| since.as_nanos()),
    })
}

/// Returns the image path of `disk`. Fails for a pool volume that has not been resolved to a path.
pub(in crate::libvirt) fn path(disk: &Disk) -> Result<PathBuf, Refusal> {
    let wrap_encrypted = |inner: PathBuf| Ok(if disk.encrypted { indirect::encrypted(&inner) } else { inner });
    match &disk.source {
        Source::File(path) | Source::Block(path) => wrap_encrypted(path.clone()),
        Source::Network { protocol, name } => wrap_encrypted(indirect::of_network(protocol, name)),
        Source::Volume { pool, volume } => {
            let why = format!("uses volume {} in pool {}, which is not available", quoted(volume), quoted(pool));
            Err(disk_error(disk, codes::IMAGE_UNUSABLE, &why).remedy("run `virsh pool-start POOL` to start the pool"))
        }
        Source::Elsewhere(kind) => {
            let why = format!("uses the unsupported storage type {}", quoted(kind));
            let remedy = format!("move the disk to a file or block device, or {}", exclude_hint(disk));
            Err(disk_error(disk, Code::NotSupported.word(), &why).remedy(remedy))
        }
    }
}

/// Returns the reason why `domain` cannot be replicated, if any, given the inspection results of its disks.
pub(in crate::libvirt) fn replication_error(
    domain: &Domain,
    inspected: &[Result<DiskImage, Refusal>],
) -> Option<Refusal> {
    let mut errors: Vec<Refusal> = inspected.iter().filter_map(|result| result.as_ref().err().cloned()).collect();
    // The first error determines the code. Put `NotMeasured` first, because callers wait for it to clear.
    errors.sort_by_key(|error| Code::of(error) != Some(Code::NotMeasured));
    if domain.has_nvdimm {
        let why = "the VM has an NVDIMM, whose content cannot be replicated";
        let remedy = "use a disk instead, and remove <memory model='nvdimm'> with `virsh edit VM`";
        errors.push(Refusal::new(Class::Refused, codes::NVDIMM, why).field("memory").remedy(remedy));
    }
    errors.extend(
        inspected.iter().flatten().filter(|disk| is_encrypted(&disk.image.path)).map(unencrypted_replica_error),
    );
    let mut untracked_disks: Vec<&DiskImage> = inspected.iter().flatten().filter(|disk| disk.is_untracked()).collect();
    // Reject the largest disks, until the remaining ones fit within the limit.
    untracked_disks.sort_by_key(|disk| disk.image.bytes);
    let mut bytes = 0;
    for disk in untracked_disks {
        bytes += disk.image.bytes;
        if bytes > MAX_UNTRACKED_BYTES {
            let mut refusal = untracked_disk_error(domain, &disk.image);
            refusal
                .remedy
                .get_or_insert_default()
                .push_str("; or accept the full reads with `landfall vm enable ... --untracked`");
            errors.push(refusal);
        }
    }
    if domain.disks.is_empty() {
        errors.push(
            Refusal::new(Class::Refused, codes::NO_DISK, "the VM has no disk to replicate")
                .field("disk")
                .remedy("attach a disk to the VM"),
        );
    }
    let mut errors = errors.into_iter();
    let first = errors.next()?;
    // Report all problems at once, so that the user need not discover them one by one.
    Some(errors.fold(first, |all, next| Refusal {
        message: format!("{}; {}", all.message, next.message),
        field: Some([all.field, next.field].into_iter().flatten().collect::<Vec<String>>().join(", ")),
        remedy: Some([all.remedy, next.remedy].into_iter().flatten().collect::<Vec<String>>().join("; ")),
        ..all
    }))
}

fn unencrypted_replica_error(disk: &DiskImage) -> Refusal {
    let target = &disk.image.target;
    let message = format!(
        "disk '{target}' is encrypted by QEMU, but its replica and Landfall's temporary files would be \
             unencrypted"
    );
    Refusal::new(Class::Refused, codes::DISK_ENCRYPTED, message)
        .field(&format!("disk.{target}{ENCRYPTION_SUFFIX}"))
        .remedy(format!(
            "accept this with `landfall vm enable ... --decrypted`, or exclude the disk with `landfall vm enable ... \
         --exclude {target}`"
        ))
}

/// Builds the error for a disk without change tracking, with instructions for enabling it.
pub(in crate::libvirt) fn untracked_disk_error(domain: &Domain, image: &Image) -> Refusal {
    let (target, path) = (&image.target, &image.path);
    let size = format_size(image.bytes);
    let why = format!(
        "disk '{target}' is a raw image without change tracking, so all {size} are read for each recovery point"
    );
    let mut remedy =
        "remove `qemu_monitor = false` from this host's configuration file and restart the VM service".to_owned();
    if !path.starts_with("/dev") {
        remedy.push_str(&format!("; or {}", conversion_remedy(domain, image)));
    }
    Refusal::new(Class::Refused, Code::UntrackedDisk.word(), why).field(&format!("disk.{target}")).remedy(remedy)
}

/// Explains how to convert a raw file to qcow2. After the pivot, libvirt updates the persistent definition too, but
/// only if that has the same source as the running VM.
pub(in crate::libvirt) fn conversion_remedy(domain: &Domain, image: &Image) -> String {
    let (vm, target, path) = (domain.id, &image.target, &image.path);
    let copy = Some(path.with_extension("qcow2")).filter(|copy| copy != path);
    let copy = shell_word(&copy.unwrap_or_else(|| path.with_added_extension("qcow2")).to_string_lossy());
    format!(
        "convert the disk to qcow2 while the VM runs, with `virsh blockcopy {vm} {target} --dest {copy} --format \
         qcow2 --transient-job --wait --pivot`, and delete the raw file once `virsh domblklist {vm} --inactive` \
         shows the new one"
    )
}

fn disk_error(disk: &Disk, code: &str, why: &str) -> Refusal {
    let target = &disk.target;
    Refusal::new(Class::Refused, code, format!("disk {} {why}", quoted(target))).field(&format!("disk.{target}"))
}

fn exclude_hint(disk: &Disk) -> String {
    format!("exclude the disk by passing `--exclude {}` to `landfall vm enable` or `landfall vm set`", disk.target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::libvirt::domain::tests::{EXAMPLE, parse};
    use crate::service::fault_without;

    /// A qcow2 header of `version`, of a disk of 1 GiB with three snapshots.
    fn header(version: u8, encryption: u8) -> Vec<u8> {
        let mut header = vec![0; HEADER_BYTES];
        header[..4].copy_from_slice(&MAGIC);
        (header[7], header[28], header[35], header[63]) = (version, 0x40, encryption, 3);
        header
    }

    fn disk(change: impl FnOnce(&mut Disk)) -> Disk {
        let mut disk = parse(EXAMPLE).disks.remove(0);
        change(&mut disk);
        disk
    }

    #[test]
    fn each_disk_that_cannot_be_protected_is_named_with_its_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a'b.qcow2");
        std::fs::write(&path, header(3, 0)).unwrap();
        let good = inspect(&disk(|_| {}), &path).unwrap();
        assert_eq!((good.image.bytes, good.snapshots, good.tracked), (1 << 30, 3, true));
        let old = folder.path().join("old.qcow2");
        std::fs::write(&old, header(2, 0)).unwrap();
        let luks = folder.path().join("luks.qcow2");
        std::fs::write(&luks, header(3, 2)).unwrap();
        for (disk, path, code, remedy) in [
            (disk(|disk| disk.shareable = true), &path, "disk_shared", "--exclude vda"),
            (disk(|disk| disk.is_lun = true), &path, "disk_is_lun", "device='disk'"),
            (disk(|disk| disk.transient = true), &path, "disk_transient", "<transient/>"),
            (disk(|disk| disk.format = "vmdk".to_owned()), &path, "disk_format", "qemu-img convert -f vmdk"),
            (disk(|_| {}), &old, "image_too_old", "qemu-img amend -f qcow2 -o compat=1.1"),
            (disk(|_| {}), &luks, "disk_encrypted", "--exclude vda"),
            (disk(|_| {}), &folder.path().join("none"), "image_unusable", "virsh edit"),
        ] {
            let refusal = inspect(&disk, path).unwrap_err();
            assert_eq!((refusal.code.as_str(), refusal.field.as_deref()), (code, Some("disk.vda")), "{refusal}");
            assert!(refusal.message.contains("'vda'") && refusal.remedy.unwrap().contains(remedy), "{code}");
        }
    }

    #[test]
    fn qcow2_file_with_internal_snapshots_uses_in_memory_dirty_bitmaps_only_if_small() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk.qcow2");
        std::fs::write(&path, header(3, 0)).unwrap();
        let found = inspect(&disk(|_| {}), &path).unwrap();
        let on_volume = DiskImage { layers: layers::chain(Path::new("/dev/null"), false), ..found.clone() };
        let without_snapshots = DiskImage { snapshots: 0, ..found.clone() };
        assert!(found.clone().choose_tracking(true, &[]).in_memory && found.choose_tracking(false, &[]).tracked);
        assert!(on_volume.choose_tracking(true, &[]).tracked && without_snapshots.choose_tracking(true, &[]).tracked);
    }

    #[test]
    fn front_is_tracked_in_memory_like_a_raw_volume_and_is_never_recommended() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("front.qcow2");
        std::fs::write(&path, header(3, 0)).unwrap();
        let mut front = DiskImage { snapshots: 0, ..inspect(&disk(|_| {}), &path).unwrap() };
        front.layers[0].data_file = Some("/dev/vg/mail".into());
        assert!(front.clone().choose_tracking(true, &[]).in_memory);
        let volume = Image { path: "/dev/vg/mail".into(), format: ImageFormat::Raw, ..front.image };
        let remedy = untracked_disk_error(&parse(EXAMPLE), &volume).remedy.unwrap();
        assert!(remedy.contains("qemu_monitor") && !remedy.contains("qcow2"), "{remedy}");
    }

    #[test]
    fn raw_disks_without_change_tracking_are_accepted_only_up_to_a_size_limit() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk.raw");
        let raw = disk(|disk| disk.format = "raw".to_owned());
        let of = |bytes: u64| {
            File::create(&path).unwrap().set_len(bytes).unwrap();
            let found = inspect(&raw, &path).unwrap();
            assert_eq!((found.image.bytes, found.tracked), (bytes.next_multiple_of(512), false));
            replication_error(&parse(EXAMPLE), &[Ok(found)])
        };
        assert_eq!(of(MAX_UNTRACKED_BYTES - 100), None);
        let refusal = of(MAX_UNTRACKED_BYTES + 1).unwrap();
        assert_eq!(refusal.code, "untracked_disk");
        assert!(refusal.remedy.unwrap().contains("virsh blockcopy 6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001 vda --dest"));
    }

    #[test]
    fn encrypted_disk_needs_opt_in_to_replicate_decrypted_unless_excluded_or_already_replicated() {
        let found = ["vda", "vdb"].map(|target| {
            describe_qemu_only_disk(&disk(|disk| (disk.target, disk.encrypted) = (target.to_owned(), true)), 1 << 40)
        });
        let (domain, vdb) = (parse(EXAMPLE), ["vdb".parse().unwrap()]);
        let refusal = replication_error(&domain, &found);
        let disks = vec![landfall_proto::model::DiskSpec { target: "vda".parse().unwrap(), bytes: 1 }];
        let (name, launch) = (domain.vm_name().unwrap(), Default::default());
        let sent = landfall_proto::model::VmSpec { id: domain.id, name, disks, adapters: Vec::new(), launch };
        assert!(fault_without(refusal.clone(), &vdb).unwrap().remedy.unwrap().contains("--decrypted"));
        assert_eq!(crate::service::fault_of_sent(refusal.clone(), &[], &sent), refusal, "vdb was added later");
        assert_eq!(crate::service::fault_of_sent(refusal, &vdb, &sent), None);
    }

    #[test]
    fn several_disk_faults_merge_into_one_error_naming_each_disk() {
        let faults = ["vda", "vdb"].map(|target| {
            let disk = disk(|disk| (disk.target, disk.shareable) = (target.to_owned(), true));
            inspect(&disk, Path::new("/none"))
        });
        let refusal = replication_error(&parse(EXAMPLE), &faults).unwrap();
        assert_eq!(refusal.field.as_deref(), Some("disk.vda, disk.vdb"));
        let excluded = ["vda", "vdb"].map(|target| target.parse().unwrap());
        assert_eq!(fault_without(Some(refusal.clone()), &excluded), None);
        assert_eq!(fault_without(Some(refusal.clone()), &excluded[..1]).as_ref(), Some(&refusal));
        assert_eq!(fault_without(None, &excluded), None);
        assert!(refusal.message.contains("'vda'") && refusal.message.contains("'vdb'"), "{refusal}");
    }
}
