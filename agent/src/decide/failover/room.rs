//! Whether the file systems of a VM's images have room for what a restore would add to them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use crate::decide::keep::share::size;

/// A restore leaves this part of a file system free, because other VMs write there.
const PART_LEFT: u64 = 50;
/// It leaves no more than this.
const LEFT_MAX: u64 = 1 << 30;

/// What one image file would grow by, and what its file system has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Growth {
    /// The file.
    pub path: PathBuf,
    /// The most that it grows by.
    pub bytes: u64,
    /// The device number of its file system.
    pub file_system: u64,
    /// What is free there.
    pub free_bytes: u64,
    /// The size of that file system.
    pub total_bytes: u64,
}

/// Refuses unless each file system has room for the growth of all its `images`.
pub fn refuse_short(images: &[Growth]) -> Result<(), Refusal> {
    let mut needed = BTreeMap::<u64, u64>::new();
    for image in images {
        let sum = needed.entry(image.file_system).or_default();
        *sum = sum.saturating_add(image.bytes);
    }
    for image in images.iter().filter(|image| image.bytes > 0) {
        let left = (image.total_bytes / PART_LEFT).min(LEFT_MAX);
        let wanted = needed[&image.file_system].saturating_add(left);
        if wanted > image.free_bytes {
            let message = format!(
                "the restore needs up to {} on the file system of {}, which has {} free",
                size(wanted),
                quoted(&image.path.to_string_lossy()),
                size(image.free_bytes)
            );
            let remedy = "free space there and repeat the restore, or start the VM at the other site: `landfall failover \
                          unplanned VM --before TIME`";
            return Err(Refusal::new(Class::Refused, "no_room", message).remedy(remedy));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_share_their_file_system_and_leave_some_of_it() {
        let image = |bytes, file_system| Growth {
            path: "/images/db.qcow2".into(),
            bytes,
            file_system,
            free_bytes: 120,
            total_bytes: 1000,
        };
        assert!(refuse_short(&[image(100, 1), image(100, 2)]).is_ok());
        assert!(refuse_short(&[image(101, 1)]).is_err());
        assert!(refuse_short(&[image(60, 1), image(60, 1)]).is_err());
        assert!(refuse_short(&[Growth { free_bytes: 0, ..image(0, 1) }]).is_ok(), "it is written in place");
    }
}
