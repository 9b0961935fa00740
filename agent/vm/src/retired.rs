//! Reads retired definitions: the libvirt XML saved for VMs that now run at another site. Also finds the disks that
//! those VMs left on this host.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::FailoverId;
use landfall_replica::image::durable::fault;

use crate::vm_path::owner::PRIVATE_FOLDER;
use crate::xml::{self, Disk, Source};

/// The subdirectory of the service's private directory that holds its state for replicas.
pub(crate) const REPLICAS_FOLDER: &str = "replicas";
const RETIRED_FOLDER: &str = "retired";

/// Returns the path of the definition of `vm` that the failover `id` retired.
pub(crate) fn definition_path(replicas: &Path, vm: VmId, id: FailoverId) -> PathBuf {
    replicas.join(RETIRED_FOLDER).join(format!("{vm}.{id}.xml"))
}

/// Returns the path of the definition of `vm` that the service at `vm_path` retired for the failover `id`.
pub fn definition_file(vm_path: &Path, vm: VmId, id: FailoverId) -> PathBuf {
    definition_path(&vm_path.join(PRIVATE_FOLDER).join(REPLICAS_FOLDER), vm, id)
}

/// Reads the definition of `vm` that the service at `vm_path` retired for the failover `id`. Performs blocking I/O.
pub fn retired_definition(vm_path: &Path, vm: VmId, id: FailoverId) -> Option<String> {
    fs::read_to_string(definition_file(vm_path, vm, id)).ok()
}

/// Reads the most recently retired definition of each VM. Performs blocking I/O.
pub(crate) fn newest_definitions(replicas: &Path) -> Result<Vec<String>, Refusal> {
    let files = fs::read_dir(replicas.join(RETIRED_FOLDER)).into_iter().flatten().flatten().map(|file| file.path());
    let mut files: Vec<PathBuf> = files.filter(|file| file.extension().is_some_and(|end| end == "xml")).collect();
    files.sort_by_cached_key(|file| fs::metadata(file).and_then(|metadata| metadata.modified()).ok());
    let vm_of = |file: &Path| file.file_name()?.to_str()?.split('.').next()?.parse::<VmId>().ok();
    let newest: BTreeMap<VmId, PathBuf> = files.into_iter().filter_map(|file| Some((vm_of(&file)?, file))).collect();
    newest.values().map(|file| fs::read_to_string(file).map_err(|error| fault("read", file, &error))).collect()
}

pub(crate) fn definition_disks(definition: &str) -> Vec<Disk> {
    xml::parse_domain(definition).map(|domain| xml::parse_disks(domain.root_element())).unwrap_or_default()
}

/// Returns true if `definition` has the disk `target` and, for a file or device, its path exists on this host. Performs
/// blocking I/O.
pub fn has_disk(definition: &str, target: &str) -> bool {
    definition_disks(definition).into_iter().filter(|disk| disk.target == target).any(|disk| match disk.source {
        Source::File(path) | Source::Block(path) => path.exists(),
        Source::Volume { .. } | Source::Network { .. } | Source::Elsewhere(_) => true,
    })
}

/// Returns the target and path of each unshared, writable image file in the retired definitions of `vm`. Performs
/// blocking I/O.
pub fn retired_images(vm_path: &Path, vm: VmId) -> Vec<(String, PathBuf)> {
    let (folder, prefix) = (vm_path.join(PRIVATE_FOLDER).join(REPLICAS_FOLDER).join(RETIRED_FOLDER), format!("{vm}."));
    let files = fs::read_dir(folder).into_iter().flatten().flatten();
    let definitions = files.filter(|file| file.file_name().to_string_lossy().starts_with(&prefix));
    definitions.filter_map(|file| unused_images(&file.path())).flatten().collect()
}

/// Returns the unused images of one retired definition. An image that is newer than the definition is in use again,
/// perhaps on another host or as a snapshot's backing file.
fn unused_images(xml_file: &Path) -> Option<Vec<(String, PathBuf)>> {
    let modified_at = |path: &Path| fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    let disks = definition_disks(&fs::read_to_string(xml_file).ok()?);
    let retired_at = modified_at(xml_file)?;
    let image = |Disk { target, source, shareable, read_only, .. }| match source {
        Source::File(path) if !shareable && !read_only && modified_at(&path)? <= retired_at => Some((target, path)),
        _ => None,
    };
    Some(disks.into_iter().filter_map(image).collect())
}

/// Returns the targets of the disks in a libvirt `definition` that QEMU encrypts.
pub fn encrypted_disks(definition: &str) -> Vec<String> {
    definition_disks(definition).into_iter().filter(|disk| disk.encrypted).map(|disk| disk.target).collect()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn disk_left_behind_by_vm_moved_to_another_site_is_listed_until_modified() {
        let root = tempfile::tempdir().unwrap();
        let vm = VmId(uuid::Uuid::from_u128(1));
        let (path, description) = (root.path().join("vda"), root.path().join(PRIVATE_FOLDER).join(REPLICAS_FOLDER));
        let (image, description) = (fs::File::create(&path).unwrap(), definition_path(&description, vm, FailoverId(1)));
        fs::create_dir_all(description.parent().unwrap()).unwrap();
        let disk = format!("<disk><source file='{}'/><target dev='vda'/></disk>", path.display());
        fs::write(description, format!("<domain><devices>{disk}</devices></domain>")).unwrap();
        assert_eq!(retired_images(root.path(), vm), [("vda".to_owned(), path)]);
        assert_eq!(retired_images(root.path(), VmId(uuid::Uuid::nil())), []);
        image.set_modified(SystemTime::now() + Duration::from_secs(1)).unwrap();
        assert_eq!(retired_images(root.path(), vm), []);
    }
}
