//! The descriptions of VMs that were set aside because they run elsewhere, and the disks that these have left behind.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::model::PromotionId;

use super::domain::{Disk, Domain, Source};
use crate::vm_path::owner::PRIVATE;

/// The folder of all that the service remembers of replicas, within that of its own files.
pub(super) const REPLICAS: &str = "replicas";
const RETIRED: &str = "retired";

/// Where the description of `vm` is kept that has given way to the promotion `id`.
pub(super) fn file(replicas: &Path, vm: VmId, id: PromotionId) -> PathBuf {
    replicas.join(RETIRED).join(format!("{vm}.{id}.xml"))
}

/// The images that `vm` had for itself when it was set aside by the service of `vm_path`, by their targets. Blocks.
pub fn retired_images(vm_path: &Path, vm: VmId) -> Vec<(String, PathBuf)> {
    let (folder, prefix) = (vm_path.join(PRIVATE).join(REPLICAS).join(RETIRED), format!("{vm}."));
    let files = fs::read_dir(folder).into_iter().flatten().flatten();
    let own = files.filter(|file| file.file_name().to_string_lossy().starts_with(&prefix));
    let domains = own.filter_map(|file| Domain::parse(&fs::read_to_string(file.path()).ok()?).ok());
    let image = |Disk { target, source, shareable, read_only, .. }| match source {
        Source::File(path) | Source::Block(path) if !shareable && !read_only => Some((target, path)),
        _ => None,
    };
    domains.flat_map(|domain| domain.disks).filter_map(image).collect()
}
