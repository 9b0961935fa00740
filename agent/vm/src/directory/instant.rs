//! Creates a point-in-time view (an instant) of all disks of one VM.
//!
//! All threads of a running VM are paused. If the images can be reflinked, the VM resumes immediately afterwards;
//! otherwise the VM stays paused until the thaw. Writes still in flight in the kernel may complete later, which is
//! crash-consistent because a power failure could also tear them. A VM that another program paused stays paused. A VM
//! that is off is kept off, with its images locked.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::message::control::Consistency;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::qemu::is_device;
use rustix::io::Errno;

use super::Inner;
use super::disk_image::{self, Fingerprint};
use super::freeze::{Clones, Freeze, HeldView};
use super::image_lock::{LockPurpose, lock_image};
use super::vm_core::VmCore;
use crate::codes;
use crate::foreign_writers::{self, FileId, image_error};
use crate::processes::Processes;
use crate::service::{FreezeMethod, Frozen, Image, VmRole};

/// The file name prefix of reflink copies. A copy is stored next to its image, so that relative qcow2 backing paths
/// still resolve.
const CLONE_PREFIX: &str = ".landfall-freeze-";

/// Creates the point-in-time view for `freeze`. On error, the caller must drop the freeze, which resumes the VM.
pub(super) fn create_view(inner: &Inner, freeze: &Freeze) -> Result<Frozen, Refusal> {
    let mut core = freeze.vm.core.lock();
    let processes = freeze.vm.refresh_processes(inner, &mut core)?;
    if core.file.role == VmRole::Replica {
        return Err(Refusal::new(
            Class::Refused,
            codes::VM_IS_REPLICA,
            format!("VM {} is a replica on this host", core.id),
        )
        .field("vm")
        .remedy("run `landfall point export` to read one of its recovery points instead"));
    }
    if let Some(fault) = core.definition_error() {
        return Err(fault);
    }
    let (images, fingerprints) = inspect_images(inner, &core)?;
    // From now on, never detect these images' formats from their headers, even if this service never starts the VM.
    inner.ledger.disks.pin_formats(core.id)?;
    check_no_external_users(&core, &fingerprints, &processes)?;
    let view = match core.processes.as_ref().map(|group| group.session) {
        None => view_stopped_vm(inner, freeze, &mut core, &images),
        Some(session) => {
            let files = open_synced(&images)?;
            let no_reflink = core.no_reflink || images.iter().any(|image| is_device(&image.path));
            let clones = if no_reflink { None } else { Some(prepare_clones(&core, freeze, &images)?) };
            if session.is_paused() {
                freeze.record_already_paused(session);
            } else {
                freeze.pause_vm(session, &*inner.options.clock)?;
            }
            view_paused_vm(inner, &mut core, freeze, &files, clones)
        }
    };
    let (images, held_view) = view?;
    let consistency = match held_view.method {
        FreezeMethod::Off => Consistency::Off,
        FreezeMethod::Cloned | FreezeMethod::Stopped => Consistency::Crash,
    };
    let frozen = Frozen { freeze: freeze.id, method: held_view.method, consistency, images, run: held_view.run };
    freeze.store_view(held_view)?;
    Ok(frozen)
}

type Fingerprints = Vec<(PathBuf, Fingerprint)>;

fn inspect_images(inner: &Inner, core: &VmCore) -> Result<(Vec<Image>, Fingerprints), Refusal> {
    let mut images = Vec::new();
    let mut fingerprints = Vec::new();
    for disk in &core.file.disks {
        let (image, fingerprint) = disk_image::inspect(&inner.ledger, core.id, disk)?;
        fingerprints.push((disk.path.clone(), fingerprint));
        images.push(image);
    }
    Ok((images, fingerprints))
}

/// Fails if a process other than the VM has locked an image or has it open for writing.
fn check_no_external_users(core: &VmCore, fingerprints: &Fingerprints, processes: &Processes) -> Result<(), Refusal> {
    let vm_session = core.processes.as_ref().map(|group| group.session.pid);
    let files: BTreeSet<FileId> = fingerprints.iter().map(|(_, fingerprint)| fingerprint.file).collect();
    let writers = foreign_writers::find_writers(&files);
    let lockers = foreign_writers::find_lockers(processes);
    for ((path, fingerprint), disk) in fingerprints.iter().zip(&core.file.disks) {
        if let Some(user) = foreign_writers::first_external_user(&writers, fingerprint.file, vm_session) {
            return Err(foreign_writers::writer_error(path, &user.name));
        }
        if let Some(user) = foreign_writers::conflicting_locker(&lockers, fingerprint.file, vm_session, disk.readonly) {
            return Err(foreign_writers::locked_error(path, &user.name));
        }
    }
    Ok(())
}

fn open_synced(images: &[Image]) -> Result<Vec<File>, Refusal> {
    images
        .iter()
        .map(|image| {
            let file = File::open(&image.path).map_err(|error| image_error(&image.path, &error.to_string()))?;
            sync_image(&image.path, &file)?;
            Ok(file)
        })
        .collect()
}

fn sync_image(path: &Path, file: &File) -> Result<(), Refusal> {
    rustix::fs::fdatasync(file).map_err(|error| image_error(path, &format!("cannot be synced: {error}")))
}

fn view_stopped_vm(
    inner: &Inner,
    freeze: &Freeze,
    core: &mut VmCore,
    images: &[Image],
) -> Result<(Vec<Image>, HeldView), Refusal> {
    let mut locks = Vec::new();
    for (image, disk) in images.iter().zip(&core.file.disks) {
        let purpose = if disk.readonly { LockPurpose::Share } else { LockPurpose::Read };
        let lock = lock_image(&image.path, purpose)?;
        sync_image(&image.path, &lock)?;
        locks.push(lock);
    }
    // Inspect again after locking: earlier writes are part of the view, and later writes are detected at the thaw.
    let (images, fingerprints) = inspect_images(inner, core)?;
    if core.update_images(
        inner,
        images.clone(),
        fingerprints.iter().map(|(_, fingerprint)| Some(*fingerprint)).collect(),
    ) {
        freeze.vm.publish_report(core.build_report(freeze.vm.report().fault.clone(), false));
    }
    let held_view =
        HeldView { method: FreezeMethod::Off, run: core.run, fingerprints, clones: Clones::default(), _locks: locks };
    Ok((images, held_view))
}

/// Creates the view of a paused VM. Reflinks the images and resumes the VM if possible; otherwise the VM stays paused.
fn view_paused_vm(
    inner: &Inner,
    core: &mut VmCore,
    freeze: &Freeze,
    files: &[File],
    clones: Option<(Clones, Vec<File>)>,
) -> Result<(Vec<Image>, HeldView), Refusal> {
    let (mut images, fingerprints) = inspect_images(inner, core)?;
    if let Some((clones, targets)) = clones {
        let reflink_result =
            files.iter().zip(&targets).try_for_each(|(file, target)| inner.options.reflink.reflink(file, target));
        match reflink_result {
            Ok(()) => {
                freeze.resume_vm(&*inner.options.clock);
                for ((image, path), target) in images.iter_mut().zip(&clones.0).zip(&targets) {
                    image.path.clone_from(path);
                    sync_image(path, target)?;
                }
                let held_view =
                    HeldView { method: FreezeMethod::Cloned, run: core.run, fingerprints, clones, _locks: Vec::new() };
                return Ok((images, held_view));
            }
            Err(error) => core.no_reflink = is_reflink_unsupported(&error),
        }
    }
    for (image, file) in images.iter().zip(files) {
        sync_image(&image.path, file)?;
    }
    let method = FreezeMethod::Stopped;
    Ok((images, HeldView { method, run: core.run, fingerprints, clones: Clones::default(), _locks: Vec::new() }))
}

/// Returns true if `error` means that the file system, or this pair of files, does not support reflinks.
fn is_reflink_unsupported(error: &std::io::Error) -> bool {
    let codes = [Errno::OPNOTSUPP, Errno::XDEV, Errno::INVAL, Errno::NOTTY, Errno::NOSYS];
    codes.iter().any(|code| error.raw_os_error() == Some(code.raw_os_error()))
}

/// Creates empty reflink targets next to the images, before the VM is paused.
fn prepare_clones(core: &VmCore, freeze: &Freeze, images: &[Image]) -> Result<(Clones, Vec<File>), Refusal> {
    let mut clones = Clones::default();
    let mut files = Vec::new();
    for image in images {
        let name = format!("{CLONE_PREFIX}{}-{}-{}", core.id, freeze.id.0, image.target);
        let path = image.path.with_file_name(name);
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path);
        files.push(file.map_err(|error| image_error(&path, &error.to_string()))?);
        clones.0.push(path);
    }
    Ok((clones, files))
}

/// Deletes the reflink copies that a previous service process left next to the VM's images.
pub(super) fn remove_stale_clones(vm: VmId, images: impl Iterator<Item = PathBuf>) {
    let folders: BTreeSet<PathBuf> = images.filter_map(|image| image.parent().map(Path::to_owned)).collect();
    let prefix = format!("{CLONE_PREFIX}{vm}-");
    for entry in folders.iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            _ = fs::remove_file(entry.path());
        }
    }
}
