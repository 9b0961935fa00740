//! Inspects a VM's images on this host, and passes the findings to `decide::failover::own_disks`, which plans the
//! writes.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::id::{DiskTarget, VmId, VmName};
use landfall_proto::model::{DiskSpec, RunChoices, RunStep, VmSpec};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{USE_UNKNOWN, Uses};
use landfall_replica::folder::old_images::{refuse_unfit, with_neighbours};
use landfall_replica::image::file_system::hung_mounts::{check_data_responds, check_responds, inspect_concurrently};
use landfall_replica::image::file_system::shared_bytes;
use landfall_replica::image::indirect::{is_encrypted, stored_in};
use landfall_replica::image::unchanged::Volumes;
use landfall_replica::image::{Image, durable, file_system::mounts, links, space};

use super::damage::disk_damaged_error;
use super::encryption::{check_plaintext_disk, encrypted_disks};
use super::failback::arrival_step;
use crate::codes;
use crate::decide::failover::own_disks::{
    self, Change, Disk, DiskAction, DiskInspection, FileSystemSpace, FileUsage, NewImageLocation, Plan, PlanInputs,
    Purpose,
};
use crate::failover::context::file_uses_by_others;
use crate::failover::own_disks::OwnImages;
use crate::node::workers::blocking::blocking;

/// Maximum number of characters of a VM's name that are used in a file name.
const NAME_MAX: usize = 60;

/// The disks whose images must not be overwritten, each with the reason.
pub(super) type Objections = BTreeMap<DiskTarget, Refusal>;

/// The input for planning writes to a VM's images.
pub(super) struct PlanRequest {
    pub(super) vm: VmSpec,
    pub(super) purpose: Purpose,
    pub(super) disks: Vec<Disk>,
    /// Problems with the images that are already known, for example from an earlier attempt.
    pub(super) objections: Objections,
    /// Where the file systems of the images were mounted when the VM left.
    pub(super) mount_points: Vec<PathBuf>,
    /// The operator's options for damaged images.
    pub(super) choices: RunChoices,
}

/// A disk plan, with the resources needed to carry it out.
pub(super) struct PlannedWrite {
    pub(super) plan: Plan,
    /// The files that other VMs use.
    pub(super) uses: Uses,
    /// Open handles of the images that are volumes.
    pub(super) volumes: Volumes,
}

/// Returns the image of `disk` if its content has to change.
fn image_to_write(disk: &Disk) -> Option<&Image> {
    let must_change = !disk.is_excluded && disk.wanted.is_some_and(|content| content.change != Change::None);
    disk.image.as_ref().filter(|_| must_change)
}

impl OwnImages {
    /// Returns an objection for each of `images` that has had a read error or is on a mount or volume that hangs.
    async fn find_unreadable(&self, vm: VmId, images: Vec<Image>) -> Result<Objections, Refusal> {
        let read_error = |image: &Image| Some((image.target.clone(), self.read_error(vm, &image.path)?));
        let mut objections = Objections::from_iter(images.iter().filter_map(read_error));
        blocking(move || {
            let hung = |image: &Image| {
                Some((image.target.clone(), disk_damaged_error(&check_data_responds(&image.path).err()?)))
            };
            objections.extend(inspect_concurrently(&images, hung).into_iter().flatten());
            Ok(objections)
        })
        .await
    }

    /// Inspects the images and plans the writes. `volumes` are the volumes still held from an earlier write.
    pub(super) async fn plan_disks(
        &self,
        mut request: PlanRequest,
        mut volumes: Volumes,
    ) -> Result<PlannedWrite, Refusal> {
        let vm = request.vm.id;
        let mut images: Vec<Image> = request.disks.iter().filter_map(image_to_write).cloned().collect();
        request.objections.extend(self.find_unreadable(vm, images.clone()).await?);
        images.retain(|image| !request.is_damaged(&image.target));
        let pool = async {
            if request.disks.iter().any(|disk| request.may_replace(disk)) {
                self.node.vms.service()?.image_folder().await
            } else {
                Ok(None)
            }
        };
        // Each of these searches may wait for a hung mount, so they run at the same time.
        let searched = images.clone();
        let (uses, _outdated, remote, pool) = tokio::join!(
            file_uses_by_others(&self.node, vm),
            blocking(move || with_neighbours(Ok(Vec::new()), &searched)),
            self.remote_uses(vm, images.clone()),
            pool
        );
        let mut remote = remote?;
        let state = self.node.state();
        // Skip this once the VM is stopping, as an earlier plan heard from every host. Skip it for a restore too, which
        // only writes images that the VM itself writes.
        if request.purpose == Purpose::Homecoming && arrival_step(&state, vm) < Some(RunStep::Stopping) {
            remote.note_unreadable(&state, &self.node.name, &uses, &images);
            remote.ensure_all_known(&state, vm)?;
        }
        let uses = uses.map(|uses| [uses, remote.uses].concat());
        request.objections.extend(self.offline_host_objections(self.shared_images(&images).await?));
        let data_bytes = self.node.state().vm(request.vm.id).replica().and_then(|replica| replica.allocated.0);
        let (node, data_dir) = (self.node.name.clone(), self.node.config.data_dir.clone());
        blocking(move || {
            request.mount_points.extend(super::image_mounts::read(&data_dir, vm).into_values());
            // Search again for clones that were created during the wait. The hung paths are known now and fail quickly.
            let uses = with_neighbours(uses, &images);
            let mut disks = Vec::new();
            for disk in &request.disks {
                let mut inspection = request.inspect_image(disk, &uses, &mut volumes)?;
                inspection.is_encrypted |= disk.image.is_none() && encrypted_disks(&state, vm).contains(&disk.target);
                let needs_new_image =
                    disk.wanted.is_some() && (disk.image.is_none() || inspection.write_blocker.is_some());
                if needs_new_image && !disk.is_excluded && request.may_replace(disk) {
                    inspection.new_location = request.new_image_location(disk, pool.clone()?, &uses)?;
                }
                disks.push((disk.clone(), inspection));
            }
            let data_bytes = data_bytes.or(request.disks.iter().map(|disk| request.damaged_bytes(disk)).max());
            let inputs = PlanInputs { purpose: request.purpose, node, disks, data_bytes };
            let plan = own_disks::plan_writes(&inputs)?;
            for ((target, action), (_, inspection)) in plan.actions.iter().zip(&inputs.disks) {
                if let DiskAction::New { why, .. } = action
                    && inspection.is_encrypted
                {
                    check_plaintext_disk(&state, vm, target, why)?;
                }
            }
            Ok(PlannedWrite { plan, uses, volumes })
        })
        .await
    }
}

impl PlanRequest {
    /// Returns true if `disk` may get a new image.
    fn may_replace(&self, disk: &Disk) -> bool {
        self.purpose == Purpose::Homecoming || self.is_damaged(&disk.target)
    }

    /// Returns the disk space that the image of `disk` occupies if it is damaged, or else 0. Performs blocking I/O.
    fn damaged_bytes(&self, disk: &Disk) -> u64 {
        disk.image
            .as_ref()
            .filter(|image| self.is_damaged(&disk.target) && check_responds(&image.path).is_ok())
            .map_or(0, |image| super::growth::allocated_bytes(stored_in(&image.path)))
    }

    fn is_damaged(&self, target: &DiskTarget) -> bool {
        self.objections.get(target).is_some_and(|why| why.code == codes::DISK_DAMAGED)
    }

    /// Checks whether the image of `disk` can be overwritten. Performs blocking I/O.
    fn inspect_image(&self, disk: &Disk, uses: &Uses, volumes: &mut Volumes) -> Result<DiskInspection, Refusal> {
        let Some((image, content)) = image_to_write(disk).zip(disk.wanted) else {
            return Ok(DiskInspection::default());
        };
        // A restore never resizes an image.
        let bytes = if matches!(self.purpose, Purpose::Restore(_)) { image.bytes } else { content.bytes };
        let wanted = DiskSpec { target: image.target.clone(), bytes };
        let check = || refuse_unfit(std::slice::from_ref(image), &[wanted], uses, volumes);
        let unfit = match (!self.is_damaged(&disk.target)).then(check).and_then(Result::err) {
            Some(why) if why.code == USE_UNKNOWN || why.class != Class::Refused => return Err(why),
            unfit => unfit,
        };
        let objection = self.objections.get(&disk.target).cloned().or(unfit);
        let file = if objection.is_none() { file_usage(image)? } else { None };
        Ok(DiskInspection {
            write_blocker: objection,
            file,
            is_encrypted: is_encrypted(&image.path),
            new_location: None,
        })
    }

    /// Chooses where `disk` would get a new image: in `--image-dir`, next to its old image, next to another image of
    /// the VM, or in `pool`, in that order. Performs blocking I/O.
    fn new_image_location(
        &self,
        disk: &Disk,
        pool: Option<PathBuf>,
        uses: &Uses,
    ) -> Result<Option<NewImageLocation>, Refusal> {
        let is_usable = |folder: &PathBuf| is_usable_folder(folder, &self.mount_points);
        let images = disk.image.iter().chain(self.disks.iter().filter_map(|other| other.image.as_ref()));
        let sibling_folders = images.map(|image| durable::folder_of(stored_in(&image.path)).to_owned());
        let image_dir = self.choices.image_dir.as_ref().map(PathBuf::from);
        if let Some(folder) = image_dir.as_ref().filter(|folder| !is_usable(folder)) {
            return Err(Refusal::invalid(
                "image-dir",
                &folder.to_string_lossy(),
                "specify a directory that exists on the VM's host, on a mounted file system",
            ));
        }
        let freed_bytes =
            if self.choices.discard_damaged && image_dir.is_none() { self.damaged_bytes(disk) } else { 0 };
        let Some(folder) = image_dir.into_iter().chain(sibling_folders).chain(pool).find(is_usable) else {
            return Ok(None);
        };
        Ok(Some(NewImageLocation {
            path: unused_path(&folder, &self.vm, &disk.target, uses),
            free_bytes: space::available(&folder)?.saturating_add(freed_bytes),
        }))
    }
}

/// Returns the space usage of an image file, or `None` for a volume, which cannot grow. Performs blocking I/O.
pub(super) fn file_usage(image: &Image) -> Result<Option<FileUsage>, Refusal> {
    let path = stored_in(&image.path);
    let Some(file) = std::fs::metadata(path).ok().filter(|metadata| metadata.is_file()) else { return Ok(None) };
    let space = FileSystemSpace {
        file_system: file.dev(),
        free_bytes: space::available(path)?,
        total_bytes: durable::total_bytes(path)?,
    };
    Ok(Some(FileUsage {
        allocated_bytes: 512 * file.blocks(),
        keeps_old_data: links::keeps_old_data(path)?,
        shared_bytes: shared_bytes(path),
        space,
    }))
}

/// Returns true if new images can be created in `folder`. Its file system may have to be mounted at one of the recorded
/// `mount_points`, or one of `/etc/fstab`. Performs blocking I/O.
pub(super) fn is_usable_folder(folder: &Path, mount_points: &[PathBuf]) -> bool {
    let mut expected = mounts::in_fstab(&std::fs::read_to_string("/etc/fstab").unwrap_or_default());
    expected.extend(mount_points.iter().cloned());
    let is_folder = folder.is_absolute()
        && check_responds(folder).is_ok()
        && folder.read_dir().is_ok_and(|mut names| names.next().is_none_or(|name| name.is_ok()))
        && !folder.starts_with("/dev");
    is_folder && !mounts::awaits_mount(folder, &expected)
}

/// Sanitizes a VM's name, which may come from another site, for use in a file name.
pub(super) fn file_stem(name: &VmName) -> String {
    let sanitize = |letter: char| if letter.is_ascii_alphanumeric() || letter == '-' { letter } else { '_' };
    name.as_str().trim_start_matches('-').chars().map(sanitize).take(NAME_MAX).collect()
}

/// Returns a path in `folder` that neither exists nor appears in a VM definition. Performs blocking I/O.
fn unused_path(folder: &Path, vm: &VmSpec, target: &DiskTarget, uses: &Uses) -> PathBuf {
    let name = file_stem(&vm.name);
    let is_taken =
        |path: &Path| path.symlink_metadata().is_ok() || uses.iter().flatten().any(|file_use| file_use.path == path);
    let mut path = folder.join(format!("{name}-{target}.qcow2"));
    for number in 2.. {
        if !is_taken(&path) {
            break;
        }
        path = folder.join(format!("{name}-{target}-{number}.qcow2"));
    }
    path
}
