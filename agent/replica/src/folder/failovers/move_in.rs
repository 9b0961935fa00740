//! Saves a failover's images as a recovery point, from which the VM's next failover starts. Performs blocking I/O.

use std::os::unix::fs::MetadataExt;

use landfall_proto::model::{DiskSpec, PointName, PromotionId};
use landfall_proto::refusal::quoted;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};

use super::closing::End;
use crate::codes;
use crate::folder::branches::run::RunFolder;
use crate::folder::manifest::DiskEntry;
use crate::folder::receiving::local::Local;
use crate::folder::store::{Epochs, ReplicaStore};
use crate::image::{FileStamp, Image, ImageFormat, Readable, Source, links};

impl RunFolder {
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

    fn image_stamps(&self) -> Vec<FileStamp> {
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
}

impl ReplicaStore {
    /// Saves the images of `run` as a recovery point for the failover `next`. The VM must be off.
    pub fn take_in_run(
        &mut self,
        run: &RunFolder,
        next: PromotionId,
        epochs: &Epochs,
        clock: &dyn Clock,
    ) -> Result<PointName, Refusal> {
        let point = run.point();
        let images = run.images();
        let stamps_before = run.image_stamps();
        let open = |disk: &DiskEntry| -> Result<Box<dyn Readable>, Refusal> {
            Ok(match images.iter().find(|image| image.target == disk.target) {
                Some(image) => Box::new(Source::open_at_rest(image)?),
                None => Box::new(point.open_disk(disk)?),
            })
        };
        let sources = point.entry().disks.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let specs = point.entry().disks.iter().map(|disk| DiskSpec { target: disk.target.clone(), bytes: disk.bytes });
        let disks: Vec<Local<'_>> = specs.zip(&sources).map(|(spec, source)| (spec, source.as_ref())).collect();
        let new_point = self.take_in(epochs, &disks, (point.entry().sequence, clock.wall()), clock)?;
        if run
            .image_stamps()
            .iter()
            .map(|current| current.mtime_nanos)
            .ne(stamps_before.iter().map(|recorded| recorded.mtime_nanos))
        {
            return Err(Refusal::new(
                Class::Failed,
                codes::DISKS_CHANGED,
                "the VM's disks were modified while Landfall was reading them",
            )
            .remedy("make sure that the VM is off and no other program writes to its images, then try again"));
        }
        self.record_taken(next, false, &stamps_before)?;
        Ok(PointName { sequence: new_point.sequence, root: new_point.root })
    }

    /// Records that the point of failover `next` contains the current content of the images of `run`.
    pub fn record_run_taken(&mut self, run: &RunFolder, next: PromotionId) -> Result<(), Refusal> {
        self.record_taken(next, false, &run.image_stamps())
    }

    /// Returns the earlier failover whose images were saved as the starting point of failover `id`, if it has not
    /// ended yet, with the reason for ending it.
    pub fn moved_out_for(&self, id: PromotionId) -> Result<Option<(PromotionId, End)>, Refusal> {
        let earlier =
            self.branches.runs.iter().find(|(other, run)| **other != id && !run.is_test).filter(|_| self.has_taken(id));
        earlier.map(|(earlier, _)| Ok((*earlier, self.end_by(id)?))).transpose()
    }
}
