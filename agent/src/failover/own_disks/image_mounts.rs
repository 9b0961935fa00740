//! Records where the file system of each replicated image is mounted, while the image is readable.
//!
//! Once a file system is gone, its mount point looks like any empty directory, and many are not in fstab. A new image
//! that a restore or failback created there would be hidden when the file system returns.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::file_system::hung_mounts::check_responds;
use landfall_replica::image::file_system::mounts::mount_point_of;
use landfall_replica::image::indirect::stored_in;
use landfall_vm::service::{VmRole, VmState};

use crate::node::Node;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

/// How often the VMs are checked when no change has been reported.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Each VM's state and images at the time when their mount points were last looked up.
type Inspected = BTreeMap<VmId, (VmState, Vec<PathBuf>)>;

fn record_path(data_dir: &Path, vm: VmId) -> PathBuf {
    data_dir.join("mounts").join(vm.to_string())
}

/// Returns the recorded mount point of each image of `vm`. Performs blocking I/O.
pub(super) fn read(data_dir: &Path, vm: VmId) -> BTreeMap<PathBuf, PathBuf> {
    serde_json::from_slice(&fs::read(record_path(data_dir, vm)).unwrap_or_default()).unwrap_or_default()
}

/// Records the mount points of `images`. An image that cannot be found keeps its entry. Performs blocking I/O.
fn record(data_dir: &Path, vm: VmId, images: &[PathBuf]) -> Result<(), Refusal> {
    let before = read(data_dir, vm);
    let entry = |image: &PathBuf| {
        let current = check_responds(image).ok().and_then(|()| mount_point_of(stored_in(image)));
        Some((image.clone(), current.or_else(|| before.get(image).cloned())?))
    };
    let mount_points: BTreeMap<PathBuf, PathBuf> = images.iter().filter_map(entry).collect();
    if mount_points == before {
        return Ok(());
    }
    let file = record_path(data_dir, vm);
    let write_error = |error: std::io::Error| fault("write", &file, &error);
    fs::create_dir_all(durable::folder_of(&file)).map_err(write_error)?;
    durable::replace(&file, &serde_json::to_vec(&mount_points).map_err(|error| write_error(error.into()))?)
}

/// Starts the worker that keeps the records current.
pub(in crate::failover) fn start_worker(node: &Node) {
    node.start_worker("image-mounts", Wake::on_change(CHECK_INTERVAL), node, |node, inspected| {
        Box::pin(update_records(node, inspected))
    });
}

async fn update_records(node: &Node, inspected: &mut Inspected) -> Result<(), Refusal> {
    let Some(reports) = node.vms.vms() else { return Ok(()) };
    let state = node.state();
    for report in reports.iter() {
        let vm = report.vm.id;
        if report.role != VmRole::Primary || report.fault.is_some() || !state.vm(vm).primary().is_some() {
            continue;
        }
        let images: Vec<PathBuf> = report.images.iter().map(|image| image.path.clone()).collect();
        if inspected.get(&vm).is_some_and(|(power, known)| *power == report.state && *known == images) {
            continue;
        }
        let (data_dir, recorded) = (node.config.data_dir.clone(), images.clone());
        blocking(move || record(&data_dir, vm, &recorded)).await?;
        inspected.insert(vm, (report.state, images));
    }
    // A VM that is at the other site needs its record for the failback.
    let ended: Vec<VmId> = inspected.keys().copied().filter(|vm| state.vm(*vm).peer().is_none()).collect();
    for vm in ended {
        let file = record_path(&node.config.data_dir, vm);
        blocking(move || durable::remove(&file)).await?;
        inspected.remove(&vm);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_mount_point_of_missing_image_is_kept_while_the_vm_references_the_image() {
        let folder = tempfile::tempdir().unwrap();
        let (data_dir, vm) = (folder.path(), VmId(uuid::Uuid::nil()));
        let images = [data_dir.join("db.qcow2")];
        fs::write(&images[0], "").unwrap();
        let expected = BTreeMap::from([(images[0].clone(), mount_point_of(&images[0]).unwrap())]);
        record(data_dir, vm, &images).unwrap();
        fs::remove_file(&images[0]).unwrap();
        record(data_dir, vm, &images).unwrap();
        assert_eq!(read(data_dir, vm), expected);
        record(data_dir, vm, &[]).unwrap();
        assert!(read(data_dir, vm).is_empty());
    }
}
