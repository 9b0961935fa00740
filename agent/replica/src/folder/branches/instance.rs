//! Runs: the writable images of a failed-over or tested VM, based on a recovery point and stored in a subfolder.
//!
//! ```text
//!   run-<id>/needs       the number of the point that backs the images, which is kept while this file exists
//!   run-<id>/images/     one complete image per disk: an overlay on the point, or a raw copy
//!   run-<id>/images.tmp  images being created; recreated after a crash
//!   run-<id>/own         the disks that use the VM's own images instead, or why none does
//!   run-<id>/network     the network settings of the VM's adapters, once decided
//!   run-<id>/seed.img    the image that passes those settings to the guest
//!   branch-<id>/         a former run whose data is kept: see `branch`
//!   origin-<id>          the branch from whose disks run <id> starts: see `branch_disks`
//!   taken-<id>           records that the disks used here before failover <id> are a point: see `closing`
//! ```
//!
//! An overlay is available immediately and keeps its point listed. A raw image, for commands that support no other
//! format, is a copy that is verified as it is written and no longer needs the point. The replica's own files are only
//! read, so replication continues during a test.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::id::{DiskTarget, UnixMillis, VmId};
use landfall_proto::model::{Action, FailoverId, PointName};
use landfall_proto::{Class, Refusal};

use super::Branches;
use super::branch::{EXPIRY_FILE, list_branches};
use super::branch_disks::{origin_branch, origin_file};
pub use super::own_disks::OwnDisks;
use super::own_disks::{OWN_DISKS_FILE, read_own_disks};
use crate::codes;
use crate::evidence::Evidence;
use crate::folder::chains::chain;
use crate::folder::core::Core;
use crate::folder::damage::Verifier;
use crate::folder::damage::overwritten::marked_in;
use crate::folder::layout::Layout;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::open_check::list_folder;
use crate::folder::open_check::list_names;
use crate::folder::pins::{Pin, Shared};
use crate::folder::reading::export::PinnedPoint;
use crate::image::durable::{self, fault, none_if_missing};
use crate::image::links;

/// Name prefixes of test and failover folders. Only a test's folder is ever treated as a leftover.
const TEST_PREFIX: &str = "test-";
const RUN_PREFIX: &str = "run-";
pub(in crate::folder) const STARTED_FILE: &str = "started";
const BASE_POINT_FILE: &str = "needs";
pub(in crate::folder) const IMAGES_FOLDER: &str = "images";
/// Landfall's metadata files in an instance's folder.
const METADATA_FILES: [&str; 7] =
    [BASE_POINT_FILE, OWN_DISKS_FILE, EXPIRY_FILE, "network", "seed.img", STARTED_FILE, "switch"];
/// Name suffix of an instance's folder while it is being created or deleted.
const PARTIAL_SUFFIX: &str = ".begun";

/// The in-memory state of an instance.
#[derive(Debug)]
pub(in crate::folder) struct InstanceState {
    pub(super) is_test: bool,
    /// Pins the instance's base point. `None` once the images no longer depend on it.
    pin: Option<Pin>,
}

pub(in crate::folder) fn instance_name(id: FailoverId, is_test: bool) -> String {
    format!("{}{id}", if is_test { TEST_PREFIX } else { RUN_PREFIX })
}

fn parse_instance_name(name: &str) -> Option<(FailoverId, bool)> {
    let test = name.strip_prefix(TEST_PREFIX).map(|digits| (digits, true));
    let (digits, test) = test.or_else(|| name.strip_prefix(RUN_PREFIX).map(|digits| (digits, false)))?;
    let number = u128::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 32)?;
    Some((FailoverId(number), test))
}

/// Returns the instances in a replica's folder, each with whether it is a test. Skips instances kept in place as
/// branches.
pub(in crate::folder) fn list_instances(folder: &Path) -> Result<Vec<(FailoverId, bool)>, Refusal> {
    let (names, branches) = (list_names(folder)?, list_branches(folder)?);
    Ok(names.iter().filter_map(|name| parse_instance_name(name)).filter(|(id, _)| !branches.contains(id)).collect())
}

/// Returns the name of an instance's folder while it is being created or deleted.
fn partial_name(id: FailoverId, is_test: bool) -> String {
    format!("{}{PARTIAL_SUFFIX}", instance_name(id, is_test))
}

/// Returns the tests that have images in the replica `folder`. Does not need an open store.
pub fn tests_in(folder: &Path) -> Vec<FailoverId> {
    list_instances(folder).unwrap_or_default().into_iter().filter(|(_, is_test)| *is_test).map(|(id, _)| id).collect()
}

/// Returns true if the replica `folder` contains the images of a failover. Does not need an open store.
pub fn has_failovers(folder: &Path) -> bool {
    check_for_failovers(folder).unwrap_or(false)
}

/// Like [`has_failovers`], but fails if `folder` cannot be listed.
pub(super) fn check_for_failovers(folder: &Path) -> Result<bool, Refusal> {
    Ok(list_instances(folder)?.iter().any(|(_, is_test)| !is_test))
}

/// Returns the path of the images folder of failover `id` within the replica `folder`.
pub fn images_of(folder: &Path, id: FailoverId) -> PathBuf {
    folder.join(instance_name(id, false)).join(IMAGES_FOLDER)
}

pub(in crate::folder) fn link_into_instance(
    folder: &Path,
    id: FailoverId,
    target: &DiskTarget,
    name: &str,
) -> Result<(), Refusal> {
    let (file, images) = (folder.join(name), images_of(folder, id));
    // Backing file names are relative, so only a base image can replace the disk's image in another folder.
    let link = if links::bases(&file)?.is_empty() { image_path(&images, target, false) } else { images.join(name) };
    if !images.exists() || links::identity(&link) == links::identity(&file) {
        return Ok(());
    }
    if link.exists() {
        durable::rename(&link, &link.with_extension("committed"))?;
    }
    fs::hard_link(&file, &link).map_err(|error| fault("link", &link, &error))?;
    durable::sync_folder(&images)
}

/// Returns true if a start of the VM is recorded for failover `id`. Does not need an open store.
pub fn was_started(folder: &Path, id: FailoverId) -> bool {
    folder.join(instance_name(id, false)).join(STARTED_FILE).exists()
}

/// Returns the point files that `blockcommit` could overwrite for the instances in the replica `folder`: each image's
/// direct backing file and its base. Does not need an open store.
pub fn below_instances(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let runs = entries.filter(|entry| entry.file_name().to_str().and_then(parse_instance_name).is_some());
    let images = runs.filter_map(|run| list_files(&run.path().join(IMAGES_FOLDER)).ok()).flatten();
    // Inspect only Landfall's overlays: the guest controls the first bytes of a raw image.
    let overlays = images.filter(|image| image.extension().is_some_and(|extension| extension == "qcow2"));
    let chains = overlays.filter_map(|image| links::bases(&image).ok());
    let ends = chains.flat_map(|bases| [bases.first().cloned(), bases.last().cloned()]).flatten();
    // Skip files that a VM has already taken over, since it must be able to start from them.
    let overwritten = marked_in(folder);
    let is_overwritten = |file: &PathBuf| overwritten.iter().any(|name| file.ends_with(name));
    ends.filter(|file| links::identity(durable::folder_of(file)) == links::identity(folder) && !is_overwritten(file))
        .collect()
}

/// Lists all files in `folder` recursively, sorted by path.
pub(in crate::folder) fn list_files(folder: &Path) -> Result<Vec<PathBuf>, Refusal> {
    let list_error = |error| fault("list", folder, &error);
    let Some(entries) = none_if_missing("list", folder, fs::read_dir(folder))? else { return Ok(Vec::new()) };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(list_error)?;
        match entry.file_type().map_err(list_error)?.is_dir() {
            true => files.extend(list_files(&entry.path())?),
            false => files.push(entry.path()),
        }
    }
    files.sort();
    Ok(files)
}

/// Returns true if `file` in an instance's `folder` is Landfall's metadata, or an image that is still being created.
pub(in crate::folder) fn is_metadata_file(folder: &Path, file: &Path) -> bool {
    let matches_file = |record: PathBuf| file == record || file == durable::temporary(&record);
    METADATA_FILES.iter().any(|name| matches_file(folder.join(name)))
        || file.starts_with(durable::temporary(&folder.join(IMAGES_FOLDER)))
}

/// Deletes the `folder` of the instance or branch `id`. No other function deletes their files.
pub(super) fn remove_instance(folder: &Path, id: FailoverId, evidence: &Evidence) -> Result<(), Refusal> {
    list_files(folder)?.iter().try_for_each(|file| evidence.require(file))?;
    // Rename first, so that a crash cannot leave a partial folder under the original name.
    let trash = folder.with_file_name(partial_name(id, false));
    remove_folder(&trash)?;
    if folder.exists() {
        durable::rename(folder, &trash)?;
    }
    durable::sync_folder(durable::folder_of(folder))?;
    remove_folder(&trash)
}

/// Finds the instances in a replica's folder and pins their base points. Removes partial run folders left by a crash.
pub(in crate::folder) fn load_instances(
    shared: &std::sync::Arc<Shared>,
) -> Result<BTreeMap<FailoverId, InstanceState>, Refusal> {
    let layout = &shared.layout;
    let mut runs = BTreeMap::new();
    let branches = list_branches(layout.folder())?;
    for name in list_folder(layout)? {
        if name.strip_suffix(PARTIAL_SUFFIX).and_then(parse_instance_name).is_some() {
            remove_folder(&layout.path(&name))?;
        }
        let Some((id, is_test)) = parse_instance_name(&name).filter(|(id, _)| !branches.contains(id)) else { continue };
        let pin = read_base_point(&layout.path(&name))?.map(|point| Pin::new(shared, vec![point], false));
        runs.insert(id, InstanceState { is_test, pin });
    }
    Ok(runs)
}

/// The paths of an instance's network configuration files.
#[derive(Clone, Debug)]
pub struct NetworkPlaces {
    /// The network settings of the VM's adapters.
    pub network: PathBuf,
    /// The seed image that passes the settings to the guest.
    pub seed: PathBuf,
}

/// Returns the sequence number of the point that backs the images in `folder`, if any.
pub(in crate::folder) fn read_base_point(folder: &Path) -> Result<Option<u64>, Refusal> {
    let path = folder.join(BASE_POINT_FILE);
    let Some(text) = none_if_missing("read", &path, fs::read_to_string(&path))? else { return Ok(None) };
    let parse_error = |_| fault("read", &path, &std::io::Error::other("it does not name a recovery point"));
    text.trim().parse().map(Some).map_err(parse_error)
}

/// The folder of an instance (a failover or test), whose images may not exist yet.
#[derive(Debug)]
pub struct InstanceDir {
    id: FailoverId,
    point: PinnedPoint,
    folder: PathBuf,
    layout: Layout,
}

/// The error for a point that retention pruned between its selection and the start of the instance.
fn point_pruned_error(vm: VmId, sequence: u64, is_test: bool) -> Refusal {
    let message = format!("recovery point {sequence} was pruned just after it was selected");
    Refusal::new(Class::NotFound, codes::NOT_FOUND, message).field("point").remedy(choose_again_remedy(vm, is_test))
}

fn choose_again_remedy(vm: VmId, is_test: bool) -> String {
    let undo = if is_test { Action::StopTest } else { Action::Cancel };
    format!("run {}, then choose another point from `landfall point list {vm}`", undo.of(vm))
}

impl InstanceDir {
    /// Returns the path of a disk's image, which may not exist yet.
    pub fn image(&self, target: &DiskTarget, raw: bool) -> PathBuf {
        image_path(&self.folder.join(IMAGES_FOLDER), target, raw)
    }

    /// Returns the paths of the instance's network settings and seed image.
    pub fn places(&self) -> NetworkPlaces {
        NetworkPlaces { network: self.folder.join("network"), seed: self.folder.join("seed.img") }
    }

    /// Returns true if the instance's point has the disk `target`.
    pub fn has(&self, target: &DiskTarget) -> bool {
        self.point.entry().disk(target).is_some()
    }

    /// Returns the recovery point from which the instance starts.
    pub fn point(&self) -> &PinnedPoint {
        &self.point
    }

    /// Returns which disks use the VM's own images, or `None` if that is not decided yet.
    pub fn own_disks(&self) -> Result<Option<OwnDisks>, Refusal> {
        read_own_disks(&self.folder)
    }

    /// Durably records which disks use the VM's own images. Call before any image is created.
    pub fn record_own_disks(&self, own: &OwnDisks) -> Result<(), Refusal> {
        let path = self.folder.join(OWN_DISKS_FILE);
        durable::replace(&path, &serde_json::to_vec(own).map_err(|error| fault("write", &path, &error.into()))?)
    }

    /// Returns true if the instance starts from the disks of a branch.
    pub fn is_of_branch(&self) -> bool {
        origin_file(&self.layout, self.id).exists()
    }

    /// Returns true if all images are empty overlays, and so are identical to the instance's point.
    pub fn is_unwritten(&self) -> bool {
        let is_empty = |disk: &DiskEntry| links::is_empty(&self.image(&disk.target, false));
        !self.is_of_branch() && self.point.entry().disks.iter().all(is_empty)
    }

    /// Returns true if the images have been created.
    pub fn is_made(&self) -> bool {
        self.folder.join(IMAGES_FOLDER).exists()
    }

    /// Creates the images: a raw copy for each disk that `raw` selects, and otherwise an overlay.
    ///
    /// Blocks until copying is done. `progress` receives the bytes copied so far and can abort the copy.
    pub fn make(
        &self,
        raw: &dyn Fn(&DiskTarget) -> bool,
        progress: &mut dyn FnMut(u64) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        if self.is_made() {
            return Ok(());
        }
        let temporary = durable::temporary(&self.folder.join(IMAGES_FOLDER));
        remove_folder(&temporary)?;
        fs::create_dir(&temporary).map_err(|error| fault("create", &temporary, &error))?;
        let (own_disks, mut done) = (self.own_disks()?.unwrap_or_default().disks, 0);
        let origin = origin_branch(&self.layout, self.id)?;
        for disk in self.point.entry().disks.iter().filter(|disk| !own_disks.contains(&disk.target)) {
            let raw = raw(&disk.target);
            let path = image_path(&temporary, &disk.target, raw);
            let mut report = |bytes| progress(done + bytes);
            if origin.as_ref().map_or(Ok(false), |branch| branch.copy_disk(&disk.target, &path, &mut report))? {
                done += disk.bytes;
            } else if raw {
                self.point.write_raw(&disk.target, &path, &mut |bytes| progress(done + bytes))?;
                done += disk.bytes;
            } else {
                // "../../" leads from `run-<id>/images` to the replica's folder.
                chain::create_writable(&self.layout, &disk.file, "../../", &path, disk.bytes)?;
            }
        }
        durable::sync_folder(&temporary)?;
        durable::rename(&temporary, &self.folder.join(IMAGES_FOLDER))?;
        durable::sync_folder(&self.folder)
    }

    /// Takes over the images of `branch`, which are based on the same point. Unlike a copy, this needs no space.
    /// The empty branch then expires. Idempotent.
    pub fn resume(&self, branch: FailoverId) -> Result<(), Refusal> {
        let from = super::branch::branch_folder(self.layout.folder(), branch);
        if !self.is_made() {
            durable::replace(&origin_file(&self.layout, self.id), branch.to_string().as_bytes())?;
            durable::rename(&from.join(IMAGES_FOLDER), &self.folder.join(IMAGES_FOLDER))?;
        }
        durable::sync_folder(&self.folder)?;
        if from.exists() { super::branch::set_expiry(&from, Some(UnixMillis(0))) } else { Ok(()) }
    }

    /// Records the id of the host boot during which the VM was last started.
    pub fn record_start(&self, boot: &str) -> Result<(), Refusal> {
        durable::replace(&self.folder.join(STARTED_FILE), boot.as_bytes())
    }

    /// Clears the start record, so that the VM is started again as after a host reboot.
    pub fn forget_start(&self) -> Result<(), Refusal> {
        durable::remove(&self.folder.join(STARTED_FILE))
    }

    /// Returns the id of the host boot during which the VM was last started.
    pub fn started_in(&self) -> Option<String> {
        fs::read_to_string(self.folder.join(STARTED_FILE)).ok()
    }
}

fn image_path(folder: &Path, target: &DiskTarget, raw: bool) -> PathBuf {
    folder.join(format!("{target}.{}", if raw { "raw" } else { "qcow2" }))
}

pub(in crate::folder) fn remove_folder(folder: &Path) -> Result<(), Refusal> {
    none_if_missing("remove", folder, fs::remove_dir_all(folder)).map(drop)
}

impl Branches {
    pub(in crate::folder) fn begin_instance(
        &mut self,
        core: &Core,
        id: FailoverId,
        point: PointName,
        is_test: bool,
    ) -> Result<InstanceDir, Refusal> {
        // A fork may have relisted the same content under a new number, and the original point may be gone.
        let relisted = |newest: &&PointEntry| newest.root == point.root && newest.sequence > point.sequence;
        let relisted = core.manifest.newest().filter(relisted);
        let sequence = match core.manifest.point(point.sequence) {
            Some(listed) => listed.sequence,
            None => relisted.ok_or_else(|| point_pruned_error(core.manifest.vm, point.sequence, is_test))?.sequence,
        };
        let pinned = core.pin(Some(sequence))?;
        if pinned.entry().root != point.root {
            let message = format!("the content of recovery point {} has changed since it was selected", point.sequence);
            let remedy = choose_again_remedy(core.manifest.vm, is_test);
            return Err(Refusal::new(Class::Refused, codes::OTHER_CONTENT, message).field("point").remedy(remedy));
        }
        let layout = core.layout().clone();
        let folder = layout.path(&instance_name(id, is_test));
        if let Entry::Vacant(run) = self.runs.entry(id) {
            let partial = layout.path(&partial_name(id, is_test));
            remove_folder(&partial)?;
            fs::create_dir(&partial).map_err(|error| fault("create", &partial, &error))?;
            durable::replace(&partial.join(BASE_POINT_FILE), sequence.to_string().as_bytes())?;
            durable::rename(&partial, &folder)?;
            durable::sync_folder(layout.folder())?;
            let pin = Some(Pin::new(&core.shared, vec![sequence], false));
            run.insert(InstanceState { is_test, pin });
        }
        Ok(InstanceDir { id, point: pinned, folder, layout })
    }

    pub(in crate::folder) fn release_instance(&mut self, core: &Core, id: FailoverId) -> Result<(), Refusal> {
        if let Some(state) = self.runs.get_mut(&id)
            && state.pin.is_some()
        {
            let folder = core.shared.layout.path(&instance_name(id, state.is_test));
            durable::remove(&folder.join(BASE_POINT_FILE))?;
            durable::sync_folder(&folder)?;
            state.pin = None;
        }
        Ok(())
    }

    /// Deletes an instance with all data written to it.
    pub(super) fn delete_instance(
        &mut self,
        core: &Core,
        verifier: &mut Verifier,
        id: FailoverId,
        evidence: &Evidence,
    ) -> Result<(), Refusal> {
        let Some(state) = self.runs.get(&id) else { return Ok(()) };
        remove_instance(&core.layout().path(&instance_name(id, state.is_test)), id, evidence)?;
        self.accept_relabeling(core, verifier);
        self.runs.remove(&id);
        Ok(())
    }

    /// Returns the instances that are not tests.
    pub(in crate::folder) fn failovers(&self) -> Vec<FailoverId> {
        self.runs.iter().filter(|(_, run)| !run.is_test).map(|(id, _)| *id).collect()
    }

    pub(in crate::folder) fn is_tested(&self, point: u64) -> bool {
        self.runs.values().any(|run| run.is_test && run.pin.as_ref().is_some_and(|pin| pin.contains(point)))
    }

    /// Returns true if an instance is based on a point and its VM has not opened the files yet.
    pub(in crate::folder) fn has_starting_instance(&self, core: &Core) -> bool {
        let mut pinned_runs = self.runs.iter().filter(|(_, run)| run.pin.is_some());
        pinned_runs.any(|(id, run)| !core.layout().path(&instance_name(*id, run.is_test)).join(STARTED_FILE).exists())
    }
}

/// Returns true if a replica's `folder` has files of the test failover `id`, including files being created or deleted.
pub fn has_test_files(folder: &Path, id: FailoverId) -> bool {
    // The folder is renamed twice. Checking its names in the order of the renames cannot miss it.
    let is_partial = |test| folder.join(partial_name(id, test)).exists();
    is_partial(true) || tests_in(folder).contains(&id) || is_partial(false)
}
