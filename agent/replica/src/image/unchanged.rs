//! Detects whether an image has changed since it was hashed.
//!
//! Files are checked by their metadata. Volumes (block devices) are held open exclusively and checked by the kernel's
//! write counters. All functions perform blocking I/O.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use rustix::fs::{Advice, Mode, OFlags, major, minor};
use rustix::io::Errno;

use super::durable::fault;
use super::indirect::is_indirect;
use super::nbd::{self, Export, NbdClient};
use super::qemu::is_device;
use super::source::direct::AlignedBuffer;
use super::tree::BLOCK_BYTES;
use super::{FileStamp, links};
use crate::codes;
use crate::evidence::IN_USE;

/// Volumes held open exclusively, so that nothing on this host can mount them. Dropping the last clone releases them.
#[derive(Clone, Debug, Default)]
pub struct Volumes(Arc<Mutex<OpenVolumes>>);

#[derive(Debug, Default)]
struct OpenVolumes {
    devices: BTreeMap<PathBuf, Volume>,
    exports: BTreeMap<PathBuf, ExportedDisk>,
}

/// A network or encrypted disk that the VM service keeps open and exports over NBD.
#[derive(Debug)]
struct ExportedDisk {
    export: Export,
    /// A connection that stays usable only while the export has been open without interruption.
    liveness_probe: NbdClient,
    is_recorded: bool,
}

#[derive(Debug)]
struct Volume {
    file: File,
    /// The volume's write counters at the time its content was last recorded.
    recorded_writes: Option<String>,
}

impl Volume {
    /// Returns the counts of written and discarded sectors (`Documentation/block/stat.rst`). They reveal writers such
    /// as `dd`, which an exclusive open does not stop.
    fn write_counters(&self) -> Option<String> {
        self.file.sync_all().ok()?;
        let counts = fs::read_to_string(sysfs_folder(&self.file)?.join("stat")).ok()?;
        let counts: Vec<&str> = counts.split_whitespace().collect();
        Some(format!("{} {}", counts.get(6)?, counts.get(13).unwrap_or(&"")))
    }
}

fn sysfs_folder(device: &File) -> Option<PathBuf> {
    let number = device.metadata().ok()?.rdev();
    Some(format!("/sys/dev/block/{}:{}", major(number), minor(number)).into())
}

/// Fails if the kernel's counters stand still for `device`, which is the open volume at `path`.
fn ensure_writes_are_counted(path: &Path, device: &File) -> Result<(), Refusal> {
    let Some(folder) = sysfs_folder(device) else { return Ok(()) };
    // A partition follows the setting of its disk.
    let setting = folder.join(if folder.join("partition").exists() { "../queue/iostats" } else { "queue/iostats" });
    if !fs::read_to_string(&setting).is_ok_and(|value| value.trim() == "0") {
        return Ok(());
    }
    // Some drivers count regardless of the setting. A read shows that without changing the volume.
    let sectors_read = || fs::read_to_string(folder.join("stat")).ok()?.split_whitespace().nth(2).map(str::to_owned);
    let before = sectors_read();
    let direct = File::options().read(true).custom_flags(OFlags::DIRECT.bits() as i32).open(path);
    let mut block = AlignedBuffer::default();
    direct
        .and_then(|file| file.read_at(block.slice_mut(BLOCK_BYTES as usize), 0))
        .map_err(|error| fault("read", path, &error))?;
    if sectors_read() != before {
        return Ok(());
    }
    // The command is part of the message, because a plan that falls back to a new image shows no remedy.
    let message = format!(
        "the volume {} has its I/O statistics turned off, so writes by other programs cannot be detected (run `echo 1 \
         > {}` to turn them on)",
        quoted(&path.to_string_lossy()),
        setting.display()
    );
    Err(Refusal::new(Class::Refused, codes::OLD_IMAGE_UNUSABLE, message))
}

impl Volumes {
    /// Registers `export` for all I/O on the network or encrypted disk at `path`. Returns the disk's size.
    pub fn serve(&mut self, path: &Path, export: Export) -> Result<u64, Refusal> {
        let mut volumes = self.0.lock();
        if let Some(served) = volumes.exports.get(path).filter(|served| served.export == export) {
            return Ok(served.liveness_probe.bytes());
        }
        let liveness_probe = NbdClient::open(&export, nbd::DEADLINE)?;
        let bytes = liveness_probe.bytes();
        volumes.exports.insert(path.to_owned(), ExportedDisk { export, liveness_probe, is_recorded: false });
        Ok(bytes)
    }

    pub(crate) fn export(&self, path: &Path) -> Option<Export> {
        self.0.lock().exports.get(path).map(|served| served.export.clone())
    }

    /// Opens the volumes of the image at `path` exclusively. Fails if a volume is mounted or is part of another device,
    /// or if the kernel does not count its writes.
    pub fn hold(&mut self, path: &Path) -> Result<(), Refusal> {
        let mut volumes = self.0.lock();
        for path in links::written(path)?.into_iter().filter(|path| is_device(path)) {
            if let Some(volume) = volumes.devices.get_mut(&path) {
                if let Err(why) = ensure_writes_are_counted(&path, &volume.file) {
                    volume.recorded_writes = None;
                    return Err(why);
                }
                continue;
            }
            let file = match rustix::fs::open(&path, OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()) {
                Err(Errno::BUSY) => {
                    let message = format!("the volume {} is mounted or in use", quoted(&path.to_string_lossy()));
                    return Err(Refusal::new(Class::Refused, IN_USE, message));
                }
                opened => opened.map_err(|error| fault("open", &path, &error.into()))?,
            };
            let file = File::from(file);
            ensure_writes_are_counted(&path, &file)?;
            volumes.devices.insert(path, Volume { file, recorded_writes: None });
        }
        Ok(())
    }

    /// Releases all volumes, for every clone of this value.
    pub fn release(&self) {
        *self.0.lock() = OpenVolumes::default();
    }

    /// Records the current state of the image at `path`. Returns its files' stamps, which remain valid across restarts.
    pub fn record(&mut self, path: &Path) -> Result<Vec<FileStamp>, Refusal> {
        let mut stamps = Vec::new();
        let mut volumes = self.0.lock();
        volumes.exports.get_mut(path).into_iter().for_each(|served| served.is_recorded = true);
        for file in image_files(path)? {
            match volumes.devices.get_mut(&file) {
                Some(volume) => volume.recorded_writes = volume.write_counters(),
                None => stamps.extend(FileStamp::of(&file)?),
            }
        }
        Ok(stamps)
    }

    /// Returns true if the image at `path` is certainly unchanged since `stamps` were recorded.
    pub fn is_unchanged(&self, path: &Path, stamps: &[FileStamp]) -> Result<bool, Refusal> {
        let volumes = self.0.lock();
        let stayed_open = |served: &ExportedDisk| served.is_recorded && served.liveness_probe.flush().is_ok();
        if is_indirect(path) && !volumes.exports.get(path).is_some_and(stayed_open) {
            return Ok(false);
        }
        let mut stamps = stamps.iter();
        for file in image_files(path)? {
            let is_same = match volumes.devices.get(&file) {
                Some(volume) => volume.recorded_writes.is_some() && volume.recorded_writes == volume.write_counters(),
                None => FileStamp::of(&file)?.is_some_and(|now| stamps.next() == Some(&now)),
            };
            if !is_same {
                return Ok(false);
            }
        }
        Ok(stamps.next().is_none())
    }
}

fn image_files(path: &Path) -> Result<Vec<PathBuf>, Refusal> {
    Ok(links::written(path)?.into_iter().chain(links::bases(path)?).filter(|file| !is_indirect(file)).collect())
}

/// Evicts the image at `path` from the page cache, so that the next read comes from the disk.
pub fn uncache(path: &Path) -> Result<(), Refusal> {
    links::written(path)?.iter().filter(|file| !is_indirect(file)).try_for_each(|file| uncache_file(file))
}

/// Evicts only the image's volumes from the page cache. While any program keeps a volume open, its cached pages can
/// hide another host's writes.
pub fn uncache_volumes(path: &Path) -> Result<(), Refusal> {
    links::written(path)?.iter().filter(|file| is_device(file)).try_for_each(|file| uncache_file(file))
}

fn uncache_file(path: &Path) -> Result<(), Refusal> {
    let file = File::open(path).and_then(|file| file.sync_all().map(|()| file));
    let file = file.map_err(|error| fault("sync", path, &error))?;
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed).map_err(|error| fault("read", path, &error.into()))
}
