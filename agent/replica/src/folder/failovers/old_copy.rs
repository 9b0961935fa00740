//! Saves a VM's old copy (the disks left at its home site) as a branch before a failback overwrites them.
//!
//! The home site uploads only the differences from a recovery point. The images appear in the branch only after all of
//! them have been verified. An old copy that equals the failover's start point does without a branch if none can be
//! created. All functions perform blocking I/O.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::message::data::{Content, Extent};
use landfall_proto::message::rounds::OldCopyBranch;
use landfall_proto::model::{DiskSpec, FailoverId, PointName};
use landfall_proto::{Class, Code, Refusal};

use crate::codes;
use crate::evidence::{self, Data, Evidence};
use crate::folder::branches::branch::{EXPIRY_FILE, branch_folder, described_in, set_expiry};
use crate::folder::branches::closing::{End, Host};
use crate::folder::branches::instance::{IMAGES_FOLDER, read_base_point, remove_folder};
use crate::folder::chains::chain;
use crate::folder::manifest::PointEntry;
use crate::folder::reading::export::PinnedPoint;
use crate::folder::reading::read_back;
use crate::folder::store::ReplicaStore;
use crate::image::durable::{self, fault};
use crate::image::qemu::{self, WritableImage};
use crate::image::unchanged::{Volumes, uncache};
use crate::image::{Image, ImageFormat, Source, extent, tree};

/// Another site cannot start an upload once a VM has this many branches. Each branch retains a point.
const BRANCHES_MAX: usize = 32;

/// An upload of a VM's old copy into a branch, in progress.
pub struct Upload {
    /// The state of the branch, as reported to the home site.
    pub branch: OldCopyBranch,
    folder: PathBuf,
    /// Whether `base` stands in for a branch that could not be created.
    is_point_only: bool,
    disks: Vec<(DiskSpec, Root)>,
    base: PinnedPoint,
    expires_at: UnixMillis,
    open_image: Option<OpenImage>,
}

struct OpenImage {
    disk_index: u16,
    image: WritableImage,
    evidence: Evidence,
}

fn disk_image(folder: &Path, disk: &DiskSpec) -> Image {
    let path = folder.join(format!("{}.qcow2", disk.target));
    Image { target: disk.target.clone(), path, format: ImageFormat::Qcow2, bytes: disk.bytes }
}

/// Derives a branch's id from its content, so that a later connection resumes the same upload.
fn branch_id(start: Root, content: Root) -> FailoverId {
    let digest = blake3::keyed_hash(&start.0, &content.0);
    FailoverId(u128::from_be_bytes(std::array::from_fn(|at| digest.as_bytes()[at])))
}

/// Returns the id under which `point` stands in for a branch.
fn stand_in_id(point: &PointEntry) -> FailoverId {
    branch_id(point.root, Root([0; 32]))
}

impl ReplicaStore {
    /// Starts or resumes the upload of a branch with these `disks`.
    ///
    /// The branch is based on a point with identical disks if there is one, otherwise on the point numbered `near` or
    /// the newest. `start` is the point from which the failed-over VM started. The branch expires at `expires_at` if it
    /// is never completed, or if `start` already has its content. In that case `start` itself stands in for a branch
    /// that cannot be created.
    pub fn begin_upload(
        &mut self,
        disks: Vec<(DiskSpec, Root)>,
        start: PointName,
        near: Option<u64>,
        expires_at: UnixMillis,
    ) -> Result<Upload, Refusal> {
        if !disks.is_empty() {
            tree::check_disks(&disks.iter().map(|(disk, _)| disk.clone()).collect::<Vec<_>>())?;
        }
        let id = branch_id(start.root, tree::content_root_of(&disks));
        let why = match self.begin_branch(id, disks.clone(), start, near, expires_at) {
            Ok(upload) => return Ok(upload),
            Err(why) => why,
        };
        // A fork may have listed the start point again under another number.
        let has_old_copy = |point: &&PointEntry| {
            let is_intact = || !self.verifier.is_damaged(&self.core, point);
            point.root == start.root && is_intact() && disks.iter().all(|disk| point.specs().contains(disk))
        };
        let Some(point) = self.core.manifest.points.iter().find(has_old_copy).cloned() else { return Err(why) };
        let base = self.pin(Some(point.sequence))?;
        tracing::info!(vm = %self.core.manifest.vm, %why, "the old copy gets no branch; a recovery point has its content");
        if let Err(refusal) = self.remove_incomplete_branch(id) {
            tracing::warn!(%id, %refusal, "failed to remove the incomplete branch of an old copy");
        }
        let branch = OldCopyBranch { id: stand_in_id(&point), was_sent: true, is_whole: true };
        let folder = self.folder().to_owned();
        Ok(Upload { branch, folder, is_point_only: true, disks, base, expires_at, open_image: None })
    }

    /// Removes what a failed `begin_branch` has left. It has no expiry time yet, and would retain its base point.
    fn remove_incomplete_branch(&mut self, id: FailoverId) -> Result<(), Refusal> {
        self.close_instance(id, &End::Unmade, &Host { uses: Ok(Vec::new()), own_disks: &[] })?;
        match described_in(self.folder()).into_iter().find(|branch| branch.id == id && branch.files.is_empty()) {
            Some(branch) => self.drop_branch(id, &branch.discarded(&Ok(Vec::new()))?).map(drop),
            None => Ok(()),
        }
    }

    fn begin_branch(
        &mut self,
        id: FailoverId,
        disks: Vec<(DiskSpec, Root)>,
        start: PointName,
        near: Option<u64>,
        expires_at: UnixMillis,
    ) -> Result<Upload, Refusal> {
        let has_disks = |point: &&PointEntry| disks.iter().all(|disk| point.specs().contains(disk));
        let matching_start = self.core.manifest.point(start.sequence).filter(has_disks);
        let identical = matching_start.or_else(|| self.core.manifest.points.iter().find(has_disks));
        let base = identical.or_else(|| self.core.manifest.point(near?)).or(self.core.manifest.newest());
        let base = base.ok_or_else(|| Refusal::not_found("point", "newest"))?;
        let base = PointName { sequence: base.sequence, root: base.root };
        let was_sent = matching_start.is_some();
        if !self.branches.saved.contains_key(&id) {
            if self.branches.saved.len() >= BRANCHES_MAX {
                let message =
                    format!("the VM has reached the limit of {BRANCHES_MAX} branches (saved versions of its disks)");
                return Err(Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(
                    "at the site where the VM is running, list the branches with `landfall failover status \
                         VM` and discard some",
                ));
            }
            self.begin_instance(id, base, false)?;
            self.branches.keep_as_branch(&self.core, &mut self.verifier, id, false)?;
        }
        let folder = branch_folder(self.folder(), id);
        let branch = OldCopyBranch { id, was_sent, is_whole: folder.join(IMAGES_FOLDER).exists() };
        let base = self.pin(read_base_point(&folder)?)?;
        let upload = Upload { branch, folder, is_point_only: false, disks, base, expires_at, open_image: None };
        if !branch.is_whole {
            upload.create_images()?;
            set_expiry(&upload.folder, Some(expires_at))?;
        }
        Ok(upload)
    }

    /// Fails unless the branch `id` is complete, or an intact point stands in for it. If the branch has an expiry time,
    /// postpones it to `until`.
    pub fn require_uploaded(&self, id: FailoverId, until: UnixMillis) -> Result<(), Refusal> {
        let mut stand_ins = self.core.manifest.points.iter().filter(|point| stand_in_id(point) == id);
        if stand_ins.any(|point| !self.verifier.is_damaged(&self.core, point)) {
            return Ok(());
        }
        let folder = branch_folder(self.folder(), id);
        if !self.branches.saved.contains_key(&id) || !folder.join(IMAGES_FOLDER).exists() {
            return Err(Refusal::not_found("branch", &id.to_string()));
        }
        match set_expiry(&folder, folder.join(EXPIRY_FILE).exists().then_some(until)) {
            // A complete branch expires only if the start point has its content, and never during a failback.
            Err(refusal) if Code::of(&refusal) == Some(Code::DiskFull) => Ok(()),
            postponed => postponed,
        }
    }
}

impl Upload {
    /// Returns the sequence number of the point that the branch is based on.
    pub fn base(&self) -> u64 {
        self.base.entry().sequence
    }

    fn images_folder(&self) -> PathBuf {
        let final_path = self.folder.join(IMAGES_FOLDER);
        if self.branch.is_whole { final_path } else { durable::temporary(&final_path) }
    }

    /// Creates the missing images, also for the base point's other disks, so that a VM can start from the branch.
    fn create_images(&self) -> Result<(), Refusal> {
        let folder = self.images_folder();
        fs::create_dir_all(&folder).map_err(|error| fault("create", &folder, &error))?;
        for (disk, _) in self.disks.iter().chain(&self.base.entry().specs()) {
            let image = disk_image(&folder, disk);
            let path = durable::temporary(&image.path);
            durable::remove(&path)?;
            match self.base.entry().disk(&disk.target) {
                _ if image.path.exists() => continue,
                Some(base) => chain::create_writable(self.base.layout(), &base.file, "../../", &path, disk.bytes)?,
                None => qemu::create(&Image { path: path.clone(), ..image.clone() })?,
            }
            durable::rename(&path, &image.path)?;
        }
        durable::sync_folder(&folder)
    }

    /// Writes an extent. Its disk number is an index into the `disks` passed to `begin_upload`.
    pub fn write(&mut self, extent: &Extent) -> Result<(), Refusal> {
        // A complete branch is immutable: with no sizes, every extent is rejected.
        let sizes: Vec<u64> = self.disks.iter().filter(|_| !self.branch.is_whole).map(|(disk, _)| disk.bytes).collect();
        extent::check(extent, &sizes)?;
        let open = match self.open_image.take().filter(|open| open.disk_index == extent.disk) {
            Some(open) => open,
            None => {
                let image = disk_image(&self.images_folder(), &self.disks[usize::from(extent.disk)].0);
                let evidence = evidence::decide(vec![(image.path.clone(), Data::Unwritten)], &Ok(Vec::new()))?;
                let image = WritableImage::open(&image, &Volumes::default())?;
                OpenImage { disk_index: extent.disk, image, evidence }
            }
        };
        let open = self.open_image.insert(open);
        let data = if let Content::Data(data, _) = &extent.content { Some(&data[..]) } else { None };
        open.image.write_at(&open.evidence, extent.offset, extent::length(extent), data)
    }

    /// Verifies every disk and completes the branch. If a root hash differs, the upload must start over.
    pub fn verify(mut self) -> Result<(), Refusal> {
        if self.is_point_only {
            return self.base.verify(&mut |_| Ok(()));
        }
        self.open_image = None;
        let folder = self.images_folder();
        for (disk, root) in &self.disks {
            let image = disk_image(&folder, disk);
            uncache(&image.path)?;
            if read_back::compute_root(&Source::open(&image)?, &mut |_, _| Ok(()))? != Some(root.0) {
                if !self.branch.is_whole {
                    remove_folder(&folder)?;
                }
                let message = format!(
                    "branch {}, the saved copy of the old disk {}, failed verification when read back",
                    self.branch.id, disk.target
                );
                return Err(Refusal::new(Class::Refused, codes::ROOT_MISMATCH, message).remedy(format!(
                    "at the site where the VM runs, run `landfall point verify VM --point {}` to repair the \
                     underlying recovery point, then retry the failback",
                    self.base()
                )));
            }
        }
        set_expiry(&self.folder, self.branch.was_sent.then_some(self.expires_at))?;
        durable::rename(&folder, &self.folder.join(IMAGES_FOLDER))?;
        durable::sync_folder(&self.folder)
    }
}

#[cfg(test)]
#[path = "old_copy_tests.rs"]
mod tests;
