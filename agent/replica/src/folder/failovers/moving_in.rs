//! The images of a failover become a point, from which the next failover of its VM begins. Everything blocks.

use std::os::unix::fs::MetadataExt;

use landfall_proto::model::{DiskSpec, PointName, PromotionId};
use landfall_proto::refusal::quoted;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};

use super::closing::End;
use super::run::RunFolder;
use crate::codes;
use crate::folder::manifest::DiskEntry;
use crate::folder::receiving::local::Local;
use crate::folder::store::{Epochs, ReplicaStore};
use crate::image::{FileStamp, Image, ImageFormat, Readable, Source, links};

impl RunFolder {
    /// The image of `disk`. There is none of a disk that runs from the VM's own.
    fn image_of(&self, disk: &DiskEntry) -> Option<Image> {
        // A VM service that has stopped its VM leaves its own disks as raw images beside the overlays.
        let mut files = [(true, ImageFormat::Raw), (false, ImageFormat::Qcow2)].into_iter();
        files.find_map(|(raw, format)| {
            let path = self.image(&disk.target, raw);
            path.exists().then(|| Image { target: disk.target.clone(), path, format, bytes: disk.bytes })
        })
    }

    fn images(&self) -> Vec<Image> {
        self.point().entry().disks.iter().filter_map(|disk| self.image_of(disk)).collect()
    }

    fn stamps(&self) -> Vec<FileStamp> {
        self.images().iter().filter_map(|image| FileStamp::of(&image.path).ok()?).collect()
    }

    /// How much the VM has written to its disk `used`, at most. Refused if a point of this run would not have all of it.
    pub fn written_bytes(&self, used: &Image) -> Result<u64, Refusal> {
        let own = self.own_disks()?.unwrap_or_default();
        let why = match self.point().entry().disk(&used.target).and_then(|disk| self.image_of(disk)) {
            _ if own.excluded.contains(&used.target) => return Ok(0),
            None if own.disks.contains(&used.target) => "has moved",
            None => "has been added",
            Some(image) if image.path != used.path => "has switched to a different image",
            Some(image) if image.bytes != used.bytes => "has been resized",
            Some(image) if links::has_snapshots(&image.path) => "has new snapshots",
            Some(image) => {
                let file = std::fs::metadata(&image.path);
                return Ok(file.map_or(image.bytes, |file| 512 * file.blocks()));
            }
        };
        let message = format!("the VM's disk {} {why} since the failover", quoted(used.target.as_str()));
        Err(Refusal::new(Class::Refused, codes::OLD_IMAGE_UNUSABLE, message))
    }
}

impl ReplicaStore {
    /// Makes a point of the images of `run`, whose VM is off, for the failover `next`.
    pub fn take_in_run(
        &mut self,
        run: &RunFolder,
        next: PromotionId,
        epochs: &Epochs,
        clock: &dyn Clock,
    ) -> Result<PointName, Refusal> {
        let point = run.point();
        let images = run.images();
        let before = run.stamps();
        let open = |disk: &DiskEntry| -> Result<Box<dyn Readable>, Refusal> {
            Ok(match images.iter().find(|image| image.target == disk.target) {
                Some(image) => Box::new(Source::open_at_rest(image)?),
                None => Box::new(point.open(disk)?),
            })
        };
        let sources = point.entry().disks.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let specs = point.entry().disks.iter().map(|disk| DiskSpec { target: disk.target.clone(), bytes: disk.bytes });
        let disks: Vec<Local<'_>> = specs.zip(&sources).map(|(spec, source)| (spec, source.as_ref())).collect();
        let taken = self.take_in(epochs, &disks, (point.entry().sequence, clock.wall()), clock)?;
        if run.stamps().iter().map(|now| now.mtime_nanos).ne(before.iter().map(|then| then.mtime_nanos)) {
            return Err(Refusal::new(
                Class::Failed,
                codes::DISKS_CHANGED,
                "the VM's disks were modified while Landfall was reading them",
            ));
        }
        self.record_taken(next, false, &before)?;
        Ok(PointName { sequence: taken.sequence, root: taken.root })
    }

    /// Records that the point of the failover `next` has the images of `run` as they are now.
    pub fn record_run_taken(&mut self, run: &RunFolder, next: PromotionId) -> Result<(), Refusal> {
        self.record_taken(next, false, &run.stamps())
    }

    /// The run whose images became the point of the failover `id`, if it has not ended, and how it ends.
    pub fn moved_out_for(&self, id: PromotionId) -> Result<Option<(PromotionId, End)>, Refusal> {
        let earlier = self.runs.iter().find(|(other, held)| **other != id && !held.test).filter(|_| self.has_taken(id));
        earlier.map(|(earlier, _)| Ok((*earlier, self.end_by(id)?))).transpose()
    }
}
