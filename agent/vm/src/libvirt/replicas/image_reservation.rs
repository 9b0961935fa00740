//! Reserves a VM's images during a failback or restore, so that no domain starts on them while they are written.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::indirect::{network_name, stored_in};
use landfall_replica::image::links::{identity, with_data_files};
use landfall_replica::image::qemu::is_device;
use landfall_replica::image::unchanged::uncache_volumes;

use super::Replicas;
use crate::aside::blocking;
use crate::codes;
use crate::libvirt::tracking::checkpoints::remove_stored_bitmaps;
use crate::service::{Image, VmReport};
use crate::site::{Bars, Reservation, check_images_unused};
use crate::xml::escaped;

/// How deep to search `/dev` for links to a volume. `disk/by-id` needs two levels, nested ZFS datasets more.
const MAX_LINK_DEPTH: u8 = 6;

impl Replicas {
    /// Returns the start blocks and image reservations; see [`VmService::bars`](crate::VmService::bars).
    pub async fn bars(&self) -> Result<Bars, Refusal> {
        let hook = self.hook.clone();
        blocking(move || Ok(hook.bars())).await
    }

    /// Implements [`VmService::reserve_images`](crate::VmService::reserve_images). `host_vms` lists this host's VMs.
    pub async fn reserve_images(
        &self,
        vm: VmId,
        reservation: Reservation,
        host_vms: Vec<VmReport>,
    ) -> Result<(), Refusal> {
        let (Reservation { images, terms }, hook) = (reservation, self.hook.clone());
        let are_retired_images = !terms.for_other_node && !terms.in_place;
        if !images.is_empty() {
            if are_retired_images && (terms.retired.is_none() || !terms.left_from_here) {
                let message = "this host does not have the VM's definition from before the failover";
                return Err(Refusal::new(Class::Refused, codes::NOT_RETIRED, message));
            }
            self.prove_lock().await?;
        }
        blocking(move || {
            check_images_unused(vm, &images, host_vms.iter())?;
            hook.reserve(vm, &with_data_files(&images)?.iter().flat_map(source_patterns).collect::<Vec<_>>())?;
            // Only the host that writes a volume can be expected to open it. A DRBD secondary cannot.
            images.iter().filter(|_| !terms.for_other_node).try_for_each(|image| uncache_volumes(&image.path))?;
            // Remove the old bitmaps now: their marks were deleted with the domain, so nothing else would.
            images.iter().filter(|_| are_retired_images).try_for_each(remove_stored_bitmaps)
        })
        .await
    }
}

/// Returns the XML fragments by which a definition can refer to `image`: its paths, volume name or network name.
fn source_patterns(image: &Image) -> Vec<String> {
    if let Some(name) = network_name(&image.path) {
        return vec![format!(" name='{}'", escaped(name))];
    }
    let path = stored_in(&image.path);
    let mut paths = vec![path.to_owned()];
    paths.extend(fs::canonicalize(path));
    if is_device(path) {
        paths.extend(find_symlinks(path, Path::new("/dev"), MAX_LINK_DEPTH));
    }
    paths.sort();
    paths.dedup();
    let mut sources: Vec<String> =
        paths.iter().map(|path| format!("='{}'", escaped(&path.to_string_lossy()))).collect();
    sources.push(format!(" volume='{}'", escaped(&path.file_name().unwrap_or_default().to_string_lossy())));
    sources
}

/// Finds the symlinks to `device` up to `depth` levels below `folder`. LVM and udev create several per volume.
fn find_symlinks(device: &Path, folder: &Path, depth: u8) -> Vec<PathBuf> {
    let mut links = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        match entry.file_type() {
            Ok(kind) if kind.is_dir() && depth > 0 => links.extend(find_symlinks(device, &path, depth - 1)),
            Ok(kind) if kind.is_symlink() && identity(&path) == identity(device) => links.push(path),
            _ => {}
        }
    }
    links
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::service::ImageFormat;

    #[test]
    fn blocking_vm_starts_on_a_disk_covers_all_symlinks_to_that_disk() {
        let folder = tempfile::tempdir().unwrap();
        let dev = folder.path().canonicalize().unwrap();
        for folder in ["mapper", "vg", "disk/by-id"] {
            fs::create_dir_all(dev.join(folder)).unwrap();
        }
        let [volume, other] = ["dm-1", "dm-2"].map(|name| dev.join(name));
        for file in [&volume, &other] {
            fs::write(file, "").unwrap();
        }
        let names = ["disk/by-id/dm-name-vg-db", "mapper/vg-db", "vg/db"].map(|name| dev.join(name));
        for name in &names {
            symlink(&volume, name).unwrap();
        }
        symlink(&other, dev.join("vg/mail")).unwrap();
        let mut found = find_symlinks(&names[2], &dev, MAX_LINK_DEPTH);
        found.sort();
        assert_eq!(found, names);

        let image =
            Image { target: "vda".parse().unwrap(), path: names[2].clone(), format: ImageFormat::Raw, bytes: 0 };
        let named = |path: &Path| format!("='{}'", path.display());
        assert_eq!(source_patterns(&image), [named(&volume), named(&names[2]), " volume='db'".to_owned()]);
    }
}
