//! Branches: saved versions of a VM's disks, such as the writes of a failover or the content of old images.
//!
//! A branch is stored in a folder next to the replica's files until an operator removes it or it expires.
//!
//! ```text
//!   <uuid>/branch-<id>/              laid out as in `instance`; a symlink to the run's folder if a VM refers to its
//!   images
//!   <uuid>/branch-<id>/expires       the expiry time, if any
//!   <uuid>.branches-<n>/branch-<id>/ a branch and its backing files, after a copy replaced the replica's folder
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::id::UnixMillis;
use landfall_proto::model::FailoverId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use super::Branches;
use super::branch_disks::origin_file;
use super::instance::{
    check_for_failovers, instance_name, is_metadata_file, list_files, read_base_point, remove_folder, remove_instance,
};
use crate::evidence::{self, Data, Evidence, Uses};
use crate::folder::core::Core;
use crate::folder::damage::Verifier;
use crate::folder::layout::{Layout, is_plain};
use crate::folder::open_check::list_names;
use crate::folder::pins::{BranchPin, FolderLock, Shared};
use crate::image::durable::{self, fault};

/// The name prefix of a branch folder.
const BRANCH_PREFIX: &str = "branch-";
/// Appended, with a number, to the name of a replaced replica folder that is kept for its branches.
pub(super) const FORMER_FOLDER_SUFFIX: &str = ".branches-";

/// The file that stores a branch's expiry time.
pub(in crate::folder) const EXPIRY_FILE: &str = "expires";

/// A branch on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The branch's id.
    pub id: FailoverId,
    /// The folder that contains the branch's files.
    pub folder: PathBuf,
    /// The recovery point that backs the branch's images.
    pub point: Option<u64>,
    /// The branch's images and any other files stored with them.
    pub files: Vec<PathBuf>,
    /// When the branch is deleted automatically.
    pub expires_at: Option<UnixMillis>,
}

impl Branch {
    /// Loads the branch `id` from the folder `replica`.
    fn load(replica: &Path, id: FailoverId) -> Self {
        let folder = branch_folder(replica, id);
        let mut files = list_files(&folder).unwrap_or_default();
        files.retain(|file| !is_metadata_file(&folder, file));
        let expires_at =
            fs::read_to_string(folder.join(EXPIRY_FILE)).ok().and_then(|at| at.parse().ok()).map(UnixMillis);
        Self { id, point: read_base_point(&folder).ok().flatten(), files, expires_at, folder }
    }

    /// Returns when the branch's files were last written.
    pub fn written_at(&self) -> Option<UnixMillis> {
        let newest = self.files.iter().filter_map(|file| fs::metadata(file).ok()?.modified().ok()).max()?;
        newest.duration_since(std::time::UNIX_EPOCH).ok()?.as_millis().try_into().ok().map(UnixMillis)
    }

    /// Returns the evidence that permits deleting the branch because an operator discarded it by name.
    pub fn discarded(&self, uses: &Uses) -> Result<Evidence, Refusal> {
        evidence::decide(list_files(&self.folder)?.into_iter().map(|file| (file, Data::Discarded)).collect(), uses)
    }

    /// Returns the evidence that permits deleting the branch because it has expired.
    pub fn expired(&self, now: UnixMillis, uses: &Uses) -> Result<Evidence, Refusal> {
        let modified = |file: &Path| fs::metadata(file).and_then(|metadata| metadata.modified()).ok();
        let expiry_set_at = modified(&self.folder.join(EXPIRY_FILE));
        let with_data = |file: PathBuf| {
            let is_unchanged = modified(&file).is_some_and(|modified| Some(modified) <= expiry_set_at);
            (file, self.expires_at.map_or(Data::Unique, |at| Data::Expiring { is_unchanged, at, now }))
        };
        evidence::decide(list_files(&self.folder)?.into_iter().map(with_data).collect(), uses)
    }
}

/// Sets the expiry time of the branch in `folder`. `None` keeps the branch until an operator removes it.
pub fn set_expiry(folder: &Path, at: Option<UnixMillis>) -> Result<(), Refusal> {
    match at {
        Some(at) => durable::replace(&folder.join(EXPIRY_FILE), at.0.to_string().as_bytes()),
        None => durable::remove(&folder.join(EXPIRY_FILE)).and_then(|()| durable::sync_folder(folder)),
    }
}

/// Returns the folder of the branch `id` in `replica`, following a symlink.
pub(in crate::folder) fn branch_folder(replica: &Path, id: FailoverId) -> PathBuf {
    // Only a run in the same folder is a valid target. The link may have come with a folder from elsewhere.
    let target = fs::read_link(replica.join(folder_name(id))).ok();
    match target {
        Some(run) if run.to_str().is_some_and(is_plain) => replica.join(run),
        Some(_) => replica.join(instance_name(id, false)),
        None => replica.join(folder_name(id)),
    }
}

/// Fails if a VM's definition may refer to images in the replica `folder`, which then must not be replaced.
pub(in crate::folder) fn ensure_no_vm_images(folder: &Path) -> Result<(), Refusal> {
    let is_in_place = |id| folder.join(folder_name(id)).is_symlink();
    if !check_for_failovers(folder)? && !list_branches(folder)?.into_iter().any(is_in_place) {
        return Ok(());
    }
    let message = format!("{} contains disk images that a VM may still be using", quoted(&folder.to_string_lossy()));
    let remedy = "move these images elsewhere, then discard the branch listed by `landfall failover status VM`";
    Err(Refusal::new(Class::Failed, evidence::IN_USE, message).remedy(remedy))
}

/// Finds the branches in a replica's folder and retains their base points.
pub(in crate::folder) fn load_branches(
    shared: &Arc<Shared>,
) -> Result<BTreeMap<FailoverId, Option<BranchPin>>, Refusal> {
    let ids = list_branches(shared.layout.folder())?;
    ids.into_iter().map(|id| Ok((id, retain_base(shared, id)?))).collect()
}

/// Keeps a branch's base point listed. Unlike a reader's pin, this does not block folds, as a branch may last months.
fn retain_base(shared: &Arc<Shared>, id: FailoverId) -> Result<Option<BranchPin>, Refusal> {
    Ok(read_base_point(&shared.layout.path(&folder_name(id)))?.map(|point| BranchPin::new(shared, point)))
}

fn folder_name(id: FailoverId) -> String {
    format!("{BRANCH_PREFIX}{id}")
}

/// Like [`branches_in`], but fails if `folder` cannot be listed. Use this before deleting what a branch may need.
pub(in crate::folder) fn list_branches(folder: &Path) -> Result<Vec<FailoverId>, Refusal> {
    Ok(list_names(folder)?.iter().filter_map(|name| name.strip_prefix(BRANCH_PREFIX)?.parse().ok()).collect())
}

/// Returns the ids of the branches in `folder`. Does not need an open store.
pub fn branches_in(folder: &Path) -> Vec<FailoverId> {
    list_branches(folder).unwrap_or_default()
}

/// Returns the former folders of the replica in `folder` that a copy replaced but that still contain branches.
pub(in crate::folder) fn former_folders(folder: &Path) -> Vec<PathBuf> {
    let Some(replica_name) = folder.file_name().and_then(|name| name.to_str()) else { return Vec::new() };
    let parent = durable::folder_of(folder);
    let is_former =
        |name: &String| name.strip_prefix(replica_name).is_some_and(|rest| rest.starts_with(FORMER_FOLDER_SUFFIX));
    list_names(parent).unwrap_or_default().into_iter().filter(is_former).map(|name| parent.join(name)).collect()
}

/// Fails if a folder that may contain a branch of the replica in `folder` cannot be listed.
pub(in crate::folder) fn ensure_listable(folder: &Path) -> Result<(), Refusal> {
    let list = |folder: &Path| {
        let listed = fs::read_dir(folder).and_then(|mut entries| entries.try_for_each(|entry| entry.map(drop)));
        listed.map_err(|error| fault("list", folder, &error))
    };
    list(durable::folder_of(folder))?;
    former_folders(folder).iter().try_for_each(|former| list(former))
}

/// Returns the ids of all branches of the replica in `folder`, including those in its former folders.
pub fn all_of(folder: &Path) -> Vec<FailoverId> {
    let former = former_folders(folder);
    former.iter().map(PathBuf::as_path).chain([folder]).flat_map(branches_in).collect()
}

/// Returns all branches of the replica in `folder`, including those in its former folders, with files and expiry.
pub fn described(folder: &Path) -> Vec<Branch> {
    former_folders(folder).iter().map(PathBuf::as_path).chain([folder]).flat_map(described_in).collect()
}

/// Returns the branches directly in `folder`, with their files and expiry times.
pub fn described_in(folder: &Path) -> Vec<Branch> {
    branches_in(folder).into_iter().map(|id| Branch::load(folder, id)).collect()
}

/// Returns an unused path under which to keep the replica `folder` when a copy replaces it.
pub(in crate::folder) fn new_former_path(folder: &Path) -> PathBuf {
    let replica_name = folder.file_name().unwrap_or_default().to_string_lossy();
    let is_unused = |number: &u64| {
        !durable::folder_of(folder).join(format!("{replica_name}{FORMER_FOLDER_SUFFIX}{number}")).exists()
    };
    let number = (1..).find(is_unused).unwrap_or_default();
    durable::folder_of(folder).join(format!("{replica_name}{FORMER_FOLDER_SUFFIX}{number}"))
}

fn remove_branch(replica: &Path, id: FailoverId, evidence: &Evidence) -> Result<(), Refusal> {
    remove_instance(&branch_folder(replica, id), id, evidence)?;
    durable::remove(&replica.join(folder_name(id)))?;
    durable::sync_folder(replica)
}

/// Removes a branch of the replica in `folder`, whose store must be closed. Returns true if the branch existed. A
/// former replica folder is deleted with its last branch.
pub fn remove_from(folder: &Path, id: FailoverId, evidence: &Evidence) -> Result<bool, Refusal> {
    if let Some(former) = former_folders(folder).into_iter().find(|former| branches_in(former).contains(&id)) {
        remove_branch(&former, id, evidence)?;
        if list_branches(&former)?.is_empty() && !check_for_failovers(&former)? {
            remove_folder(&former)?;
        }
        durable::sync_folder(durable::folder_of(folder))?;
        return Ok(true);
    }
    if !branches_in(folder).contains(&id) {
        return Ok(false);
    }
    let _lock = FolderLock::acquire(&Layout::new(folder))?;
    remove_branch(folder, id, evidence).map(|()| true)
}

impl Branches {
    /// Turns a run (failover or test) into a branch, keeping its writes and its base point. With `in_place`, the files
    /// keep their paths.
    pub(in crate::folder) fn keep_as_branch(
        &mut self,
        core: &Core,
        verifier: &mut Verifier,
        id: FailoverId,
        in_place: bool,
    ) -> Result<(), Refusal> {
        let Some(state) = self.runs.get(&id) else { return Ok(()) };
        let (run, branch) = (instance_name(id, state.is_test), core.layout().path(&folder_name(id)));
        if !in_place {
            durable::rename(&core.layout().path(&run), &branch)?;
        } else if !branch.is_symlink() {
            std::os::unix::fs::symlink(&run, &branch).map_err(|error| fault("create", &branch, &error))?;
        }
        durable::sync_folder(core.layout().folder())?;
        self.replace_instance(core, verifier, id, id)
    }

    /// Makes the folder of the failover `run` that of `branch`, which must not exist.
    pub(in crate::folder) fn return_images(
        &mut self,
        core: &Core,
        verifier: &mut Verifier,
        run: FailoverId,
        branch: FailoverId,
    ) -> Result<(), Refusal> {
        durable::rename(&core.layout().path(&instance_name(run, false)), &branch_folder(core.folder(), branch))?;
        self.replace_instance(core, verifier, run, branch)?;
        durable::remove(&origin_file(core.layout(), run))?;
        durable::sync_folder(core.folder())
    }

    fn replace_instance(
        &mut self,
        core: &Core,
        verifier: &mut Verifier,
        run: FailoverId,
        branch: FailoverId,
    ) -> Result<(), Refusal> {
        self.saved.insert(branch, retain_base(&core.shared, branch)?);
        self.accept_relabeling(core, verifier);
        self.runs.remove(&run);
        Ok(())
    }

    pub(in crate::folder) fn delete_branch(
        &mut self,
        core: &Core,
        verifier: &mut Verifier,
        id: FailoverId,
        evidence: &Evidence,
    ) -> Result<(), Refusal> {
        remove_branch(core.folder(), id, evidence)?;
        self.accept_relabeling(core, verifier);
        self.saved.remove(&id);
        Ok(())
    }

    /// Accepts metadata-only changes while a test, failover or branch uses the files. libvirt changes the SELinux label
    /// or owner of a VM's whole backing chain on start and stop, which is no reason to verify it.
    pub(in crate::folder) fn accept_relabeling(&mut self, core: &Core, verifier: &mut Verifier) {
        if !(self.runs.is_empty() && self.saved.is_empty())
            && verifier.proofs.accept_relabeling(core.layout())
            && let Err(refusal) = verifier.proofs.save_lightly(core.layout())
        {
            tracing::warn!(vm = %core.manifest.vm, %refusal, "failed to save the verification state; the replica's files will be verified again after a restart");
        }
    }
}

#[cfg(test)]
#[path = "branch_tests.rs"]
mod tests;
