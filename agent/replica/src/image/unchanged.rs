//! Whether an image is still what it was when it was hashed: files by their stamps, volumes by being held meanwhile.
//!
//! Everything here blocks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use rustix::fs::{Advice, Mode, OFlags, major, minor};
use rustix::io::Errno;

use super::durable::fault;
use super::qemu::is_device;
use super::{FileStamp, links};
use crate::evidence::IN_USE;

/// The volumes that are held exclusively, so that nobody on this host mounts them. Dropping this lets them go.
#[derive(Debug, Default)]
pub struct Volumes(BTreeMap<PathBuf, Volume>);

#[derive(Debug)]
struct Volume {
    file: File,
    /// Its count of writes when it was last known.
    known: Option<String>,
}

impl Volume {
    /// The sectors that were written and discarded (`Documentation/block/stat.rst`). `dd` does not heed an exclusive holder.
    fn writes(&self) -> Option<String> {
        self.file.sync_all().ok()?;
        let device = self.file.metadata().ok()?.rdev();
        let counts = fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device))).ok()?;
        let counts: Vec<&str> = counts.split_whitespace().collect();
        Some(format!("{} {}", counts.get(6)?, counts.get(13).unwrap_or(&"")))
    }
}

impl Volumes {
    /// Holds the volumes of the image at `path`. Refused if one is mounted, or part of another device.
    pub fn hold(&mut self, path: &Path) -> Result<(), Refusal> {
        for path in links::written(path)?.into_iter().filter(|path| is_device(path)) {
            if self.0.contains_key(&path) {
                continue;
            }
            let file = match rustix::fs::open(&path, OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()) {
                Err(Errno::BUSY) => {
                    let message = format!("the volume {} is mounted or in use", quoted(&path.to_string_lossy()));
                    return Err(Refusal::new(Class::Refused, IN_USE, message));
                }
                opened => opened.map_err(|error| fault("open", &path, &error.into()))?,
            };
            self.0.insert(path, Volume { file: file.into(), known: None });
        }
        Ok(())
    }

    /// Records the image at `path` as it is now. Returns the stamps of its files, which outlast this process.
    pub fn record(&mut self, path: &Path) -> Result<Vec<FileStamp>, Refusal> {
        let mut stamps = Vec::new();
        for file in files(path)? {
            match self.0.get_mut(&file) {
                Some(volume) => volume.known = volume.writes(),
                None => stamps.extend(FileStamp::of(&file)?),
            }
        }
        Ok(stamps)
    }

    /// Whether the image at `path` is certainly as it was when `stamps` were recorded.
    pub fn is_unchanged(&self, path: &Path, stamps: &[FileStamp]) -> Result<bool, Refusal> {
        let mut stamps = stamps.iter();
        for file in files(path)? {
            let is_same = match self.0.get(&file) {
                Some(volume) => volume.known.is_some() && volume.known == volume.writes(),
                None => FileStamp::of(&file)?.is_some_and(|now| stamps.next() == Some(&now)),
            };
            if !is_same {
                return Ok(false);
            }
        }
        Ok(stamps.next().is_none())
    }
}

fn files(path: &Path) -> Result<Vec<PathBuf>, Refusal> {
    Ok([links::written(path)?, links::bases(path)?].concat())
}

/// Takes the image at `path` out of the page cache, so that the next reading shows what is on the disk.
pub fn uncache(path: &Path) -> Result<(), Refusal> {
    links::written(path)?.iter().try_for_each(|path| {
        let file = File::open(path).and_then(|file| file.sync_all().map(|()| file));
        let file = file.map_err(|error| fault("sync", path, &error))?;
        rustix::fs::fadvise(&file, 0, None, Advice::DontNeed).map_err(|error| fault("read", path, &error.into()))
    })
}
