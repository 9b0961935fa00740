//! Saves a failover's images as a recovery point, from which the VM's next failover starts. Performs blocking I/O.

use std::os::unix::fs::MetadataExt;

use landfall_proto::model::DiskSpec;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::folder::branches::instance::InstanceDir;
use crate::folder::manifest::DiskEntry;
use crate::folder::receiving::local::Local;
use crate::image::{FileStamp, Image, ImageFormat, Readable, Source, links};

impl InstanceDir {
    /// Returns the run's image of `disk`, or `None` if the disk runs from the VM's own image.
    fn find_image(&self, disk: &DiskEntry) -> Option<Image> {
        // After stopping a VM, a VM service leaves its internal disks as raw images next to the overlays.
        let mut files = [(true, ImageFormat::Raw), (false, ImageFormat::Qcow2)].into_iter();
        files.find_map(|(raw, format)| {
            let path = self.image(&disk.target, raw);
            path.exists().then(|| Image { target: disk.target.clone(), path, format, bytes: disk.bytes })
        })
    }

    fn images(&self) -> Vec<Image> {
        self.point().entry().disks.iter().filter_map(|disk| self.find_image(disk)).collect()
    }

    pub(super) fn image_stamps(&self) -> Vec<FileStamp> {
        self.images().iter().filter_map(|image| FileStamp::of(&image.path).ok()?).collect()
    }

    /// Returns an upper bound on the bytes that the VM wrote to `current_image`. Fails if a point made from this run's
    /// images would miss some of that data.
    pub fn written_bytes(&self, current_image: &Image) -> Result<u64, Refusal> {
        let own_disks = self.own_disks()?.unwrap_or_default();
        let why = match self.point().entry().disk(&current_image.target).and_then(|disk| self.find_image(disk)) {
            _ if own_disks.excluded.contains(&current_image.target) => return Ok(0),
            None if own_disks.disks.contains(&current_image.target) => "has moved",
            None => "has been added",
            Some(image) if image.path != current_image.path => "has switched to a different image",
            Some(image) if image.bytes != current_image.bytes => "has been resized",
            Some(image) if links::has_snapshots(&image.path) => "has new snapshots",
            Some(image) => {
                let file = std::fs::metadata(&image.path);
                return Ok(file.map_or(image.bytes, |file| 512 * file.blocks()));
            }
        };
        let message = format!("the VM's disk {} {why} since the failover", quoted(current_image.target.as_str()));
        Err(Refusal::new(Class::Refused, codes::OLD_IMAGE_UNUSABLE, message))
    }

    /// Opens the run's disks, and passes them to `read`.
    pub(super) fn read_disks<T>(&self, read: impl FnOnce(&[Local<'_>]) -> Result<T, Refusal>) -> Result<T, Refusal> {
        let (point, images) = (self.point(), self.images());
        let open = |disk: &DiskEntry| -> Result<Box<dyn Readable>, Refusal> {
            Ok(match images.iter().find(|image| image.target == disk.target) {
                Some(image) => Box::new(Source::open_at_rest(image)?),
                None => Box::new(point.open_disk(disk)?),
            })
        };
        let sources = point.entry().disks.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let specs = point.entry().disks.iter().map(|disk| DiskSpec { target: disk.target.clone(), bytes: disk.bytes });
        let disks: Vec<Local<'_>> = specs.zip(&sources).map(|(spec, source)| (spec, source.as_ref())).collect();
        read(&disks)
    }

    /// Fails if an image has been written since `stamps` were taken.
    pub(super) fn ensure_unmodified(&self, stamps: &[FileStamp]) -> Result<(), Refusal> {
        if self.image_stamps().iter().map(|stamp| stamp.mtime_nanos).eq(stamps.iter().map(|stamp| stamp.mtime_nanos)) {
            return Ok(());
        }
        let message = "the VM's disks were modified while Landfall was reading them";
        Err(Refusal::new(Class::Failed, codes::DISKS_CHANGED, message)
            .remedy("make sure that the VM is off and no other program writes to its images, then try again"))
    }
}
