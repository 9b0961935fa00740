//! Which raw disks of a running VM the agent may read without a job, and what the guest feels of that.

use std::fs;
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::DirectFile;
use landfall_replica::image::indirect::{is_encrypted, is_indirect};

use crate::instant::DiskWaits;
use crate::libvirt::daemon::virsh::{ASK, Failure, Trouble, Virsh};
use crate::libvirt::disks::open_files::descriptors;
use crate::service::{Image, ImageFormat};

/// Each of `images` that can be read directly. QEMU must have that very file open: after a rename, the path in the VM's
/// definition leads to other data. Blocks.
pub(super) fn files(vm: VmId, images: &[Image]) -> Vec<Option<DirectFile>> {
    let open = descriptors(vm);
    let file = |image: &Image| {
        let is_plain = image.format == ImageFormat::Raw && !is_indirect(&image.path) && !is_encrypted(&image.path);
        let path = fs::canonicalize(&image.path).ok().filter(|_| is_plain)?;
        let file = DirectFile::at(path.clone(), image.bytes)?;
        let is_it = |descriptor: &PathBuf| fs::read_link(descriptor).is_ok_and(|to| to == path) && file.is(descriptor);
        open.iter().any(is_it).then_some(file)
    };
    images.iter().map(file).collect()
}

/// How long the guest of `vm` has waited for all its disks; `None` if it does not run here.
pub(in crate::libvirt) async fn waits(virsh: &Virsh, vm: VmId) -> Result<Option<DiskWaits>, Refusal> {
    match virsh.run(ASK, &["domblkstat", &vm.to_string()]).await {
        Ok(figures) => Ok(Some(parse(&figures))),
        Err(Failure { trouble: Trouble::NoDomain | Trouble::NotRunning, .. }) => Ok(None),
        Err(failure) => Err(failure.into()),
    }
}

fn parse(figures: &str) -> DiskWaits {
    let sum = |names: [&str; 3]| {
        let rows = figures.lines().filter_map(|line| line.trim().split_once(' '));
        rows.filter(|(name, _)| names.contains(name)).filter_map(|(_, number)| number.parse::<u64>().ok()).sum()
    };
    DiskWaits {
        requests: sum(["rd_req", "wr_req", "flush_operations"]),
        nanos: sum(["rd_total_times", "wr_total_times", "flush_total_times"]),
    }
}
