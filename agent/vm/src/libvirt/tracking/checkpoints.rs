//! Temporarily declares Landfall's dirty bitmaps as libvirt checkpoints, and deletes bitmaps.
//!
//! A permanent checkpoint would block `virsh undefine` and offline snapshots, and other backup programs would reject
//! the VM. So a checkpoint exists only while a backup job needs the bitmap, or while the bitmap is being deleted.

use std::collections::BTreeSet;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::evidence::refuse_used;
use landfall_replica::folder::old_images::with_neighbours;
use landfall_replica::image::qemu;

use super::marks::{BITMAP_PREFIX, MarkRecord};
use super::memory::{MemoryBitmaps, query_block_nodes, top_node};
use crate::aside::blocking;
use crate::libvirt::daemon::guard::{SOCKET_PREFIX, job_socket};
use crate::libvirt::daemon::virsh::{ASK, CHANGE, Failure, Trouble, Virsh};
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::disks::layers;
use crate::libvirt::disks::uses;
use crate::libvirt::domain::Domain;
use crate::libvirt::host::{Host, TempFile};
use crate::retired::REPLICAS_FOLDER;
use crate::service::{Image, ImageFormat};
use crate::xml::escaped;

/// The maximum number of stale bitmaps deleted per image and cycle. Other jobs of the VM wait meanwhile.
const MAX_DELETES_PER_IMAGE: usize = 8;

/// A bitmap's name and the target of its disk.
pub(in crate::libvirt) type Bitmap = (String, String);

/// Returns Landfall's checkpoints from the output of `virsh checkpoint-list --name`.
pub(in crate::libvirt) fn landfall_checkpoints(listed: &str) -> Vec<String> {
    listed.lines().map(str::trim).filter(|name| name.starts_with(BITMAP_PREFIX)).map(str::to_owned).collect()
}

/// Writes the XML that declares the bitmaps `name` on `disks` as a libvirt checkpoint.
pub(in crate::libvirt) async fn write_checkpoint_xml(
    host: &Host,
    name: &str,
    disks: &[String],
) -> Result<TempFile, Refusal> {
    let (name, created) = (escaped(name), host.clock.wall().0 / 1000);
    let disk = |target: &String| format!("<disk name='{}' checkpoint='bitmap' bitmap='{name}'/>", escaped(target));
    let disks: String = disks.iter().map(disk).collect();
    host.xml_file(format!(
        "<domaincheckpoint><name>{name}</name><creationTime>{created}</creationTime><disks>{disks}</disks>\
         </domaincheckpoint>"
    ))
    .await
}

/// Returns bitmaps that no mark in `kept` refers to. They belong to `earlier` marks or to lost ones; a transient VM
/// loses its marks whenever it stops.
pub(in crate::libvirt) fn stale_bitmaps(
    disks: &[DiskImage],
    earlier: &[MarkRecord],
    kept: &[MarkRecord],
) -> BTreeSet<Bitmap> {
    disks.iter().flat_map(|disk| unreferenced_bitmaps(disk, earlier, kept).take(MAX_DELETES_PER_IMAGE)).collect()
}

fn unreferenced_bitmaps<'a>(
    disk: &'a DiskImage,
    earlier: &'a [MarkRecord],
    kept: &'a [MarkRecord],
) -> impl Iterator<Item = Bitmap> + 'a {
    let target = disk.image.target.as_str();
    let marked = earlier.iter().filter(move |mark| mark.disks.contains_key(target)).map(|mark| &mark.checkpoint);
    // Skip backing files, which other VMs may share.
    let stored = disk.stored_bitmaps().iter().map(|(name, _)| name);
    let is_stale = move |name: &&String| disk.can_store_bitmaps() && kept.iter().all(|kept| kept.checkpoint != **name);
    marked.chain(stored).filter(is_stale).map(move |name| (name.clone(), target.to_owned()))
}

/// A batch of `virsh` commands, with the temporary files that they read.
#[derive(Default)]
pub(in crate::libvirt) struct Script {
    commands: Vec<Vec<String>>,
    files: Vec<TempFile>,
}

impl Script {
    /// Appends a command for `vm`.
    pub(in crate::libvirt) fn add(&mut self, verb: &str, vm: VmId, args: &[&str]) {
        self.commands.push([verb, &vm.to_string()].iter().chain(args).map(|word| (*word).to_owned()).collect());
    }

    /// Appends commands that delete `bitmaps` of a running VM. Each gets its own checkpoint: libvirt deletes nothing if
    /// one bitmap of a checkpoint is missing, and a killed QEMU has not saved its newest bitmaps.
    pub(in crate::libvirt) async fn add_deletions(
        &mut self,
        host: &Host,
        vm: VmId,
        bitmaps: BTreeSet<Bitmap>,
    ) -> Result<(), Refusal> {
        for (name, disk) in bitmaps {
            let file = write_checkpoint_xml(host, &name, &[disk]).await?;
            self.add("checkpoint-create", vm, &[&file.path(), "--redefine"]);
            self.add("checkpoint-delete", vm, &[&name]);
            self.files.push(file);
        }
        Ok(())
    }

    /// Runs all commands, continuing after errors.
    pub(in crate::libvirt) async fn run(self, virsh: &Virsh) -> Result<(), Failure> {
        if self.commands.is_empty() {
            return Ok(());
        }
        let words: Vec<Vec<&str>> =
            self.commands.iter().map(|command| command.iter().map(String::as_str).collect()).collect();
        virsh.run_all(CHANGE, &words.iter().map(Vec::as_slice).collect::<Vec<_>>()).await.map(drop)
    }
}

async fn list_checkpoints(virsh: &Virsh, id: &str) -> Result<Vec<String>, Failure> {
    match virsh.run(ASK, &["checkpoint-list", id, "--name"]).await {
        Err(failure) if failure.trouble == Trouble::NoDomain => Ok(Vec::new()),
        listed => listed.map(|listed| landfall_checkpoints(&listed)),
    }
}

/// Removes Landfall's checkpoints of `vm` from libvirt, keeping the bitmaps that marks refer to. Does nothing if a
/// Landfall backup job runs on a socket other than `ended_socket`: that job belongs to a newer service process, which
/// does its own cleanup.
pub(in crate::libvirt) async fn remove_checkpoints(virsh: &Virsh, vm: VmId, ended_socket: &str) -> Result<(), Failure> {
    let id = vm.to_string();
    // List the checkpoints first. The job that created one is then either still open, or has written its mark.
    let names = list_checkpoints(virsh, &id).await?;
    if names.is_empty()
        || job_socket(virsh, vm)
            .await?
            .is_some_and(|socket| socket.starts_with(SOCKET_PREFIX) && socket != ended_socket)
    {
        return Ok(());
    }
    let marks = Domain::parse(&virsh.run(ASK, &["dumpxml", &id]).await?).map(|domain| domain.marks).unwrap_or_default();
    let mut script = Script::default();
    for name in &names {
        if marks.iter().all(|mark| mark.checkpoint != *name) {
            script.add("checkpoint-delete", vm, &[name]);
        }
        // Remove the metadata even if the full deletion fails because the VM is off or the bitmap is gone.
        script.add("checkpoint-delete", vm, &[name, "--metadata"]);
    }
    match script.run(virsh).await {
        Err(failure) if list_checkpoints(virsh, &id).await?.iter().any(|remaining| names.contains(remaining)) => {
            Err(failure)
        }
        _ => Ok(()),
    }
}

/// Removes Landfall's bitmaps from an image file. Fails if QEMU has it open on any host. Performs blocking I/O.
pub(in crate::libvirt) fn remove_stored_bitmaps(image: &Image) -> Result<(), Refusal> {
    // Skip block devices: their locks are not visible to other hosts, where the VM may be running.
    if qemu::is_device(&image.path) {
        return Ok(());
    }
    let top = layers::chain(&image.path, image.format == ImageFormat::Qcow2).into_iter().next().unwrap_or_default();
    top.bitmaps.iter().try_for_each(|(name, _)| qemu::change(&["bitmap", "--remove", "-f", "qcow2"], &image.path, name))
}

/// Removes Landfall's bitmaps from the `images` of a VM that is off.
pub(super) async fn remove_offline_bitmaps(host: &Host, images: Vec<Image>) -> Result<(), Refusal> {
    let uses = uses::scan_file_uses(&host.virsh, &host.private_dir.join(REPLICAS_FOLDER)).await;
    blocking(move || {
        // Skip templates: the backing file of another image must not be modified.
        let uses = Ok(with_neighbours(uses, &images)?.into_iter().filter(|file_use| file_use.is_base).collect());
        images
            .iter()
            .filter(|image| refuse_used(&image.path, &uses, |_| true).is_ok())
            .try_for_each(remove_stored_bitmaps)
    })
    .await
}

/// Deletes `bitmaps` of a running VM, and fails if any is left.
async fn delete_live_bitmaps(host: &Host, vm: VmId, bitmaps: BTreeSet<Bitmap>) -> Result<(), Refusal> {
    let mut script = Script::default();
    script.add_deletions(host, vm, bitmaps.clone()).await?;
    let Err(failure) = script.run(&host.virsh).await else { return Ok(()) };
    if failure.trouble != Trouble::Other {
        return Err(failure.into());
    }
    // Deleting a missing bitmap also fails, so use validation to find out whether each one is gone.
    for (name, disk) in bitmaps {
        let file = write_checkpoint_xml(host, &name, &[disk]).await?;
        let validate = ["checkpoint-create", &vm.to_string(), &file.path(), "--redefine", "--redefine-validate"];
        match host.virsh.run(CHANGE, &validate).await {
            Err(validation) if validation.trouble == Trouble::TrackingLost => {}
            _ => return Err(failure.into()),
        }
    }
    Ok(())
}

/// Returns the bitmaps that QEMU will store in images with internal snapshots, any of which would make a revert fail.
/// QEMU is queried because, after an interrupted cycle, neither the marks nor the image list them all.
async fn revert_blocking_bitmaps(host: &Host, vm: VmId, disks: &[DiskImage]) -> Result<BTreeSet<Bitmap>, Failure> {
    let mut bitmaps = BTreeSet::new();
    for disk in disks.iter().filter(|disk| host.uses_monitor && disk.can_store_bitmaps() && disk.snapshots > 0) {
        let nodes = query_block_nodes(&host.virsh, vm).await?;
        let all = top_node(&nodes, disk).into_iter().flat_map(|node| &node.bitmaps);
        let ours = all.filter(|bitmap| bitmap.persistent && bitmap.name.starts_with(BITMAP_PREFIX));
        bitmaps.extend(ours.map(|bitmap| (bitmap.name.clone(), disk.image.target.to_string())));
    }
    Ok(bitmaps)
}

/// Deletes all marks and bitmaps of a VM.
pub(in crate::libvirt) async fn forget_marks(host: &Arc<Host>, vm: VmId) -> Result<(), Refusal> {
    let vm_state = host.query(vm).await?;
    let disks: Vec<DiskImage> = host.inspect_with(&vm_state.domain, None, false).await.into_iter().flatten().collect();
    let is_running = vm_state.domain.run.is_some();
    host.last_writes.forget(vm);
    if is_running {
        MemoryBitmaps::query(&host.virsh, &vm_state.domain, &disks, host.uses_monitor)
            .await
            .remove_stale(&host.virsh, &[])
            .await;
        let mut bitmaps = revert_blocking_bitmaps(host, vm, &disks).await?;
        bitmaps.extend(disks.iter().flat_map(|disk| unreferenced_bitmaps(disk, &vm_state.domain.marks, &[])));
        if let Err(refusal) = delete_live_bitmaps(host, vm, bitmaps).await {
            // Keep the marks for a retry: an image lists a new bitmap only after QEMU has exited.
            drop(remove_checkpoints(&host.virsh, vm, "").await);
            return Err(refusal);
        }
    } else {
        // libvirt removes bitmaps only while the VM runs.
        let images = disks.into_iter().filter(DiskImage::can_store_bitmaps).map(|disk| disk.image);
        remove_offline_bitmaps(host, images.collect()).await?;
    }
    if is_running || !vm_state.domain.marks.is_empty() {
        host.write_marks(vm, vm_state.persistent, is_running, &[]).await?;
    }
    super::offline_marks::delete_ranges(host, vm);
    host.write_maps.forget(vm).await;
    Ok(remove_checkpoints(&host.virsh, vm, "").await?)
}
