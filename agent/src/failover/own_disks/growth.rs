//! Reserves the disk space by which thin images will grow, so that no other VM's plan counts on it. All functions
//! perform blocking I/O.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_replica::image::indirect::stored_in;
use landfall_replica::image::space::{self, Reservation};
use landfall_vm::service::Image;

use crate::codes;
use crate::decide::failover::own_disks::{DiskAction, Plan, growth_shortage_error, required_headroom};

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
        Self::while_writing(images).map_err(|why| match &why.remedy {
            Some(remedy) if why.code == codes::NO_ROOM => {
                why.clone().remedy(format!("{remedy}, then repeat the command"))
            }
            _ => why,
        })
    }

    /// Like `for_images`, for an operation that continues by itself once there is space.
    pub(super) fn while_writing(images: impl IntoIterator<Item = (Image, u64)>) -> Result<Self, Refusal> {
        let growing = images.into_iter().filter(|(_, growth)| *growth > 0).map(|(image, growth)| {
            let file = stored_in(&image.path).to_owned();
            Ok((space::balance(&file)?, file, growth))
        });
        let growing = growing.collect::<Result<Vec<_>, Refusal>>()?;
        let mut reserved = Vec::new();
        for (balance, file, growth) in &growing {
            let headroom = required_headroom(balance.total);
            let mut reservation = space::reserve(file, "writing the image", 0)?;
            reservation.resize(*growth, headroom).map_err(|_| {
                let beside = growing.iter().filter(|(other, ..)| other.file_system == balance.file_system);
                let needed = beside.map(|(.., growth)| growth).sum::<u64>() + headroom.max(balance.kept);
                growth_shortage_error(file, needed, balance.free.saturating_sub(balance.reserved))
            })?;
            reserved.push(GrowingImage { allocated_bytes: allocated_bytes(file), file: file.clone(), reservation });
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
