//! Reserves the disk space by which thin images will grow, so that no other VM's plan counts on it. All functions
//! perform blocking I/O.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};
use landfall_replica::image::indirect::stored_in;
use landfall_replica::image::room::{self, Reservation};
use landfall_vm::service::Image;

use crate::codes;
use crate::decide::failover::own_disks::{DiskAction, Plan, required_headroom};

/// The disk space reserved for all images of one plan. Released on drop.
#[derive(Default)]
pub(super) struct ReservedGrowth(Vec<GrowingImage>);

struct GrowingImage {
    file: PathBuf,
    allocated_bytes: u64,
    reservation: Reservation,
}

/// Returns the disk space that `file` occupies, or 0 if that cannot be determined.
pub(super) fn allocated_bytes(file: &Path) -> u64 {
    std::fs::metadata(file).map_or(0, |metadata| 512 * metadata.blocks())
}

impl ReservedGrowth {
    pub(super) fn reserve(plan: &Plan) -> Result<Self, Refusal> {
        Self::for_images(plan.actions.iter().filter_map(|(_, action)| match action {
            DiskAction::Written { image, growth, .. } => Some((image.clone(), *growth)),
            _ => None,
        }))
    }

    /// Reserves the given number of bytes for each image.
    pub(super) fn for_images(images: impl IntoIterator<Item = (Image, u64)>) -> Result<Self, Refusal> {
        let mut reserved = Vec::new();
        for (image, growth) in images.into_iter().filter(|(_, growth)| *growth > 0) {
            let file = stored_in(&image.path).to_owned();
            let mut reservation = room::reserve(&file, "writing the image", 0)?;
            reservation.resize(growth, required_headroom(room::balance(&file)?.total)).map_err(|why| {
                Refusal::new(Class::Refused, codes::NO_ROOM, why.message)
                    .remedy("free up disk space on that file system, then repeat the command")
            })?;
            reserved.push(GrowingImage { allocated_bytes: allocated_bytes(&file), file, reservation });
        }
        Ok(Self(reserved))
    }

    /// Shrinks each reservation by the amount that its image has grown since the last call.
    pub(super) fn release_written(&mut self) {
        for image in self.0.iter_mut().filter(|image| image.reservation.bytes() > 0) {
            let grown = allocated_bytes(&image.file).saturating_sub(image.allocated_bytes);
            image.allocated_bytes += grown;
            image.reservation.written(grown);
        }
    }
}
