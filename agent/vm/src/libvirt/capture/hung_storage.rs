//! Abandons work on a stopped VM's images if their mount starts to hang meanwhile.
//!
//! A system call on such a mount never returns. The work would keep the VM's reader lock, so the VM could not be
//! replicated even after a restore into new images.

use std::path::PathBuf;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::file_system::hung_mounts::check_responds;
use tokio::time::sleep;

use crate::aside::blocking;
use crate::libvirt::catalog::Catalog;
use crate::libvirt::disks::image::DiskImage;

/// How often the storage is probed during the work. Normal work ends before the first probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the paths of `disks` and of their backing files.
pub(in crate::libvirt) fn image_paths<'a>(disks: impl Iterator<Item = &'a DiskImage>) -> Vec<PathBuf> {
    disks.flat_map(|disk| disk.layers.iter().map(|layer| &layer.path).chain([&disk.image.path])).cloned().collect()
}

/// Runs `work`, unless one of `paths` hangs while `vm` is off. A running VM may have a backup job, which must be ended.
pub(in crate::libvirt) async fn unless_storage_hangs<T>(
    catalog: &Catalog,
    vm: VmId,
    paths: Vec<PathBuf>,
    work: impl Future<Output = T>,
) -> Result<T, Refusal> {
    let hang = async {
        loop {
            sleep(PROBE_INTERVAL).await;
            let paths = paths.clone();
            if let Err(why) = blocking(move || paths.iter().try_for_each(|path| check_responds(path))).await
                && catalog.get(vm).ok().is_none_or(|entry| entry.domain.run.is_none())
            {
                return why;
            }
        }
    };
    tokio::select! {
        biased;
        result = work => Ok(result),
        why = hang => Err(why),
    }
}
