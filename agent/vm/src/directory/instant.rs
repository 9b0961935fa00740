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
use super::disk_image::{self, Print};
use super::freeze::{Clones, Freeze, Instant};
use super::image_lock::{Purpose, lock};
use super::vm_core::Core;
use crate::codes;
use crate::foreign::{self, FileId, unusable};
use crate::processes::Processes;
use crate::service::{FreezeMethod, Frozen, Image, VmRole};

/// The file name prefix of reflink copies. A copy is stored next to its image, so that relative qcow2 backing paths
/// still resolve.
const CLONE_PREFIX: &str = ".landfall-freeze-";

/// Creates the point-in-time view for `freeze`. On error, the caller must drop the freeze, which resumes the VM.
pub(super) fn take(inner: &Inner, freeze: &Freeze) -> Result<Frozen, Refusal> {
    let mut core = freeze.vm.core.lock();
    let processes = freeze.vm.refresh(inner, &mut core)?;
    if core.file.role == VmRole::Replica {
        return Err(Refusal::new(
            Class::Refused,
            codes::VM_IS_REPLICA,
            format!("VM {} is a replica on this host", core.id),
        )
        .field("vm")
        .remedy("run `landfall point export` to read one of its recovery points instead"));
    }
    if let Some(fault) = core.fault() {
        return Err(fault);
    }
    let (images, prints) = inspect(inner, &core)?;
    // Pin the formats of replicated images, even if the VM is not started by this service.
    inner.ledger.disks.used(core.id)?;
    refuse_strangers(&core, &prints, &processes)?;
    let taken = match core.group.as_ref().map(|group| group.session) {
        None => off(inner, freeze, &mut core, &images),
        Some(session) => {
            let files = open_synced(&images)?;
            let no_reflink = core.no_reflink || images.iter().any(|image| is_device(&image.path));
            let clones = if no_reflink { None } else { Some(prepare_clones(&core, freeze, &images)?) };
            if session.is_still() {
                freeze.found_still(session);
            } else {
                freeze.stop(session, &*inner.options.clock)?;
            }
            running(inner, &mut core, freeze, &files, clones)
        }
    };
    let (images, instant) = taken?;
    let consistency = match instant.method {
        FreezeMethod::Off => Consistency::Off,
        FreezeMethod::Cloned | FreezeMethod::Stopped => Consistency::Crash,
    };
    let frozen = Frozen { freeze: freeze.id, method: instant.method, consistency, images, run: instant.run };
    freeze.retain(instant)?;
    Ok(frozen)
}

type Prints = Vec<(PathBuf, Print)>;

fn inspect(inner: &Inner, core: &Core) -> Result<(Vec<Image>, Prints), Refusal> {
    let mut images = Vec::new();
    let mut prints = Vec::new();
    for disk in &core.file.disks {
        let (image, print) = disk_image::look(&inner.ledger, core.id, disk)?;
        prints.push((disk.path.clone(), print));
        images.push(image);
    }
    Ok((images, prints))
}

/// Fails if a process other than the VM has locked an image or has it open for writing.
fn refuse_strangers(core: &Core, prints: &Prints, processes: &Processes) -> Result<(), Refusal> {
    let own = core.group.as_ref().map(|group| group.session.pid);
    let files: BTreeSet<FileId> = prints.iter().map(|(_, print)| print.file).collect();
    let writers = foreign::writers(&files);
    let lockers = foreign::lockers(processes);
    for ((path, print), disk) in prints.iter().zip(&core.file.disks) {
        if let Some(holder) = foreign::stranger(&writers, print.file, own) {
            return Err(foreign::written(path, &holder.name));
        }
        if let Some(holder) = foreign::locker(&lockers, print.file, own, disk.readonly) {
            return Err(foreign::locked(path, &holder.name));
        }
    }
    Ok(())
}

fn open_synced(images: &[Image]) -> Result<Vec<File>, Refusal> {
    images
        .iter()
        .map(|image| {
            let file = File::open(&image.path).map_err(|error| unusable(&image.path, &error.to_string()))?;
            sync(&image.path, &file)?;
            Ok(file)
        })
        .collect()
}

fn sync(path: &Path, file: &File) -> Result<(), Refusal> {
    rustix::fs::fdatasync(file).map_err(|error| unusable(path, &format!("cannot be synced: {error}")))
}

fn off(inner: &Inner, freeze: &Freeze, core: &mut Core, images: &[Image]) -> Result<(Vec<Image>, Instant), Refusal> {
    let mut locks = Vec::new();
    for (image, disk) in images.iter().zip(&core.file.disks) {
        let purpose = if disk.readonly { Purpose::Share } else { Purpose::Read };
        let lock = lock(&image.path, purpose)?;
        sync(&image.path, &lock)?;
        locks.push(lock);
    }
    // Inspect again after locking: earlier writes are part of the view, and later writes are detected at the thaw.
    let (images, prints) = inspect(inner, core)?;
    if core.take_in(inner, images.clone(), prints.iter().map(|(_, print)| Some(*print)).collect()) {
        freeze.vm.show(core.report(freeze.vm.shown().fault.clone(), false));
    }
    let instant =
        Instant { method: FreezeMethod::Off, run: core.run, prints, clones: Clones::default(), _locks: locks };
    Ok((images, instant))
}

/// Creates the view of a paused VM. Reflinks the images and resumes the VM if possible; otherwise the VM stays paused.
fn running(
    inner: &Inner,
    core: &mut Core,
    freeze: &Freeze,
    files: &[File],
    clones: Option<(Clones, Vec<File>)>,
) -> Result<(Vec<Image>, Instant), Refusal> {
    let (mut images, prints) = inspect(inner, core)?;
    if let Some((clones, targets)) = clones {
        let copied =
            files.iter().zip(&targets).try_for_each(|(file, target)| inner.options.reflink.reflink(file, target));
        match copied {
            Ok(()) => {
                freeze.go_on(&*inner.options.clock);
                for ((image, path), target) in images.iter_mut().zip(&clones.0).zip(&targets) {
                    image.path.clone_from(path);
                    sync(path, target)?;
                }
                let instant =
                    Instant { method: FreezeMethod::Cloned, run: core.run, prints, clones, _locks: Vec::new() };
                return Ok((images, instant));
            }
            Err(error) => core.no_reflink = cannot_ever(&error),
        }
    }
    for (image, file) in images.iter().zip(files) {
        sync(&image.path, file)?;
    }
    let method = FreezeMethod::Stopped;
    Ok((images, Instant { method, run: core.run, prints, clones: Clones::default(), _locks: Vec::new() }))
}

/// Returns true if `error` means that the file system, or this pair of files, does not support reflinks.
fn cannot_ever(error: &std::io::Error) -> bool {
    let codes = [Errno::OPNOTSUPP, Errno::XDEV, Errno::INVAL, Errno::NOTTY, Errno::NOSYS];
    codes.iter().any(|code| error.raw_os_error() == Some(code.raw_os_error()))
}

/// Creates empty reflink targets next to the images, before the VM is paused.
fn prepare_clones(core: &Core, freeze: &Freeze, images: &[Image]) -> Result<(Clones, Vec<File>), Refusal> {
    let mut clones = Clones::default();
    let mut files = Vec::new();
    for image in images {
        let name = format!("{CLONE_PREFIX}{}-{}-{}", core.id, freeze.id.0, image.target);
        let path = image.path.with_file_name(name);
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path);
        files.push(file.map_err(|error| unusable(&path, &error.to_string()))?);
        clones.0.push(path);
    }
    Ok((clones, files))
}

/// Deletes the reflink copies that a previous service process left next to the VM's images.
pub(super) fn remove_leftovers(vm: VmId, images: impl Iterator<Item = PathBuf>) {
    let folders: BTreeSet<PathBuf> = images.filter_map(|image| image.parent().map(Path::to_owned)).collect();
    let prefix = format!("{CLONE_PREFIX}{vm}-");
    for entry in folders.iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            _ = fs::remove_file(entry.path());
        }
    }
}
