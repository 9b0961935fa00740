//! Branches: what a failover wrote, or the old images held, kept in a folder beside the replica's files until an operator
//! removes it or its date has come.
//!
//! ```text
//!   <uuid>/branch-<id>/              as it was in the run: see `run`. A link to the run's folder, if a VM names its images
//!   <uuid>/branch-<id>/expires       when it goes, if it does by itself
//!   <uuid>.branches-<n>/branch-<id>/ with the files that it needs, where a copy has taken the place of the replica's folder
//! ```

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::id::UnixMillis;
use landfall_proto::model::{PointName, PromotionId};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use super::run::{files_in, has_failovers, is_record, needed, remove_folder, remove_run, run_name};
use crate::evidence::{self, Data, Evidence, Uses};
use crate::folder::layout::Layout;
use crate::folder::pins::{FolderLock, Retained, Shared};
use crate::folder::store::ReplicaStore;
use crate::image::durable::{self, fault};

/// What the name of a branch's folder begins with.
const PREFIX: &str = "branch-";
/// What follows the name of a replica's folder in that of one that is kept for its branches.
const KEPT: &str = ".branches-";

/// The file with the time at which a branch goes.
pub(super) const EXPIRES: &str = "expires";

/// A branch on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// Its name.
    pub id: PromotionId,
    /// The folder that has its files.
    pub folder: PathBuf,
    /// The point that its images are based on.
    pub point: Option<u64>,
    /// Its images, and whatever else was put beside them.
    pub files: Vec<PathBuf>,
    /// When it goes by itself.
    pub expires_at: Option<UnixMillis>,
}

impl Branch {
    /// The branch `id` in the folder of a replica.
    fn at(replica: &Path, id: PromotionId) -> Self {
        let folder = place(replica, id);
        let mut files = files_in(&folder).unwrap_or_default();
        files.retain(|file| !is_record(&folder, file));
        let expires_at = fs::read_to_string(folder.join(EXPIRES)).ok().and_then(|at| at.parse().ok()).map(UnixMillis);
        Self { id, point: needed(&folder).ok().flatten(), files, expires_at, folder }
    }

    /// The evidence for a person who discards it by name.
    pub fn discarded(&self, uses: &Uses) -> Result<Evidence, Refusal> {
        evidence::decide(files_in(&self.folder)?.into_iter().map(|file| (file, Data::Discarded)).collect(), uses)
    }

    /// The evidence that it has expired.
    pub fn expired(&self, now: UnixMillis, uses: &Uses) -> Result<Evidence, Refusal> {
        let written = |file: &Path| fs::metadata(file).and_then(|found| found.modified()).ok();
        let announced = written(&self.folder.join(EXPIRES));
        let with_data = |file: PathBuf| {
            let is_unchanged = written(&file).is_some_and(|written| Some(written) <= announced);
            (file, self.expires_at.map_or(Data::Unique, |at| Data::Expiring { is_unchanged, at, now }))
        };
        evidence::decide(files_in(&self.folder)?.into_iter().map(with_data).collect(), uses)
    }
}

/// Sets when the branch in `folder` goes; `None` keeps it until an operator removes it.
pub fn set_expiry(folder: &Path, at: Option<UnixMillis>) -> Result<(), Refusal> {
    match at {
        Some(at) => durable::replace(&folder.join(EXPIRES), at.0.to_string().as_bytes()),
        None => durable::remove(&folder.join(EXPIRES)).and_then(|()| durable::sync_folder(folder)),
    }
}

/// The folder with the files of the branch `id` of the `replica`.
pub(in crate::folder) fn place(replica: &Path, id: PromotionId) -> PathBuf {
    replica.join(fs::read_link(replica.join(name(id))).unwrap_or_else(|_| name(id).into()))
}

/// Refuses to replace the `folder` of a replica while a VM may name images in it.
pub(in crate::folder) fn refuse_named(folder: &Path) -> Result<(), Refusal> {
    if !has_failovers(folder) && !branches_in(folder).into_iter().any(|id| folder.join(name(id)).is_symlink()) {
        return Ok(());
    }
    let message = format!("{} contains disk images that a VM may still be using", quoted(&folder.to_string_lossy()));
    let remedy = "move these images elsewhere, then discard the branch listed by `landfall failover status VM`";
    Err(Refusal::new(Class::Failed, evidence::IN_USE, message).remedy(remedy))
}

/// The branches of a replica, each with what it keeps from being de-listed.
pub(in crate::folder) type Branches = BTreeMap<PromotionId, Option<Retained>>;

/// Finds the branches in a replica's folder and keeps the points that they need.
pub(in crate::folder) fn find(shared: &Arc<Shared>) -> Result<Branches, Refusal> {
    let ids = branches_in(shared.layout.folder());
    ids.into_iter().map(|id| Ok((id, base_of(shared, id)?))).collect()
}

/// A branch stays for months, so newer points do not wait for the one that it needs.
fn base_of(shared: &Arc<Shared>, id: PromotionId) -> Result<Option<Retained>, Refusal> {
    Ok(needed(&shared.layout.path(&name(id)))?.map(|point| Retained::new(shared, point)))
}

fn name(id: PromotionId) -> String {
    format!("{PREFIX}{id}")
}

fn names_in(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// The branches in a folder, which need not be open.
pub fn branches_in(folder: &Path) -> Vec<PromotionId> {
    names_in(folder).iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).collect()
}

/// The folders that are kept for the branches of the replica in `folder`, whose place a copy has taken.
pub(super) fn kept_beside(folder: &Path) -> Vec<PathBuf> {
    let Some(own) = folder.file_name().and_then(|name| name.to_str()) else { return Vec::new() };
    let beside = durable::folder_of(folder);
    let kept = |name: &String| name.strip_prefix(own).is_some_and(|rest| rest.starts_with(KEPT));
    names_in(beside).into_iter().filter(kept).map(|name| beside.join(name)).collect()
}

/// Refuses if a folder cannot be listed that may have a branch of the replica in `folder`.
pub(super) fn refuse_unlistable(folder: &Path) -> Result<(), Refusal> {
    let list = |folder: &Path| {
        let listed = fs::read_dir(folder).and_then(|mut entries| entries.try_for_each(|entry| entry.map(drop)));
        listed.map_err(|error| fault("list", folder, &error))
    };
    list(durable::folder_of(folder))?;
    kept_beside(folder).iter().try_for_each(|kept| list(kept))
}

/// Every branch of the replica in `folder`, wherever it is.
pub fn all_of(folder: &Path) -> Vec<PromotionId> {
    let beside = kept_beside(folder);
    beside.iter().map(PathBuf::as_path).chain([folder]).flat_map(branches_in).collect()
}

/// The same, with their files and dates.
pub fn described(folder: &Path) -> Vec<Branch> {
    kept_beside(folder).iter().map(PathBuf::as_path).chain([folder]).flat_map(described_in).collect()
}

/// The branches in one folder.
pub fn described_in(folder: &Path) -> Vec<Branch> {
    branches_in(folder).into_iter().map(|id| Branch::at(folder, id)).collect()
}

/// A name for the folder of a replica whose place a copy takes.
pub(in crate::folder) fn kept_name(folder: &Path) -> PathBuf {
    let own = folder.file_name().unwrap_or_default().to_string_lossy();
    let free = |number: &u64| !durable::folder_of(folder).join(format!("{own}{KEPT}{number}")).exists();
    let number = (1..).find(free).unwrap_or_default();
    durable::folder_of(folder).join(format!("{own}{KEPT}{number}"))
}

fn remove(replica: &Path, id: PromotionId, evidence: &Evidence) -> Result<(), Refusal> {
    remove_run(&place(replica, id), id, evidence)?;
    durable::remove(&replica.join(name(id)))?;
    durable::sync_folder(replica)
}

/// Removes a branch of the replica in `folder`, which is not open: whether it was there. A folder that was kept for its
/// branches goes with the last of them.
pub fn remove_from(folder: &Path, id: PromotionId, evidence: &Evidence) -> Result<bool, Refusal> {
    if let Some(kept) = kept_beside(folder).into_iter().find(|kept| branches_in(kept).contains(&id)) {
        remove(&kept, id, evidence)?;
        if branches_in(&kept).is_empty() && !has_failovers(&kept) {
            remove_folder(&kept)?;
        }
        durable::sync_folder(durable::folder_of(folder))?;
        return Ok(true);
    }
    if !branches_in(folder).contains(&id) {
        return Ok(false);
    }
    let _lock = FolderLock::take(&Layout::new(folder))?;
    remove(folder, id, evidence).map(|()| true)
}

impl ReplicaStore {
    /// Keeps a run as a branch: what it wrote stays, and so does the point that it needs. With `in_place` its files keep
    /// their paths.
    pub(super) fn retain_branch(&mut self, id: PromotionId, in_place: bool) -> Result<(), Refusal> {
        let Some(held) = self.runs.get(&id) else { return Ok(()) };
        let (run, branch) = (run_name(id, held.test), self.layout().path(&name(id)));
        if !in_place {
            durable::rename(&self.layout().path(&run), &branch)?;
        } else if !branch.is_symlink() {
            std::os::unix::fs::symlink(&run, &branch).map_err(|error| fault("create", &branch, &error))?;
        }
        durable::sync_folder(self.layout().folder())?;
        self.branches.insert(id, base_of(&self.shared, id)?);
        self.accept_labels();
        self.runs.remove(&id);
        Ok(())
    }

    /// Keeps a point as the branch `id`, unless that is there.
    pub fn hold_point(&mut self, id: PromotionId, point: PointName) -> Result<(), Refusal> {
        if self.branches.contains_key(&id) {
            return Ok(());
        }
        self.begin_run(id, point, false)?.make(&|_| false, &mut |_| Ok(()))?;
        self.retain_branch(id, false)
    }

    /// Removes a branch, and lets go of the point that it needs: whether it was here.
    pub fn drop_branch(&mut self, id: PromotionId, evidence: &Evidence) -> Result<bool, Refusal> {
        if !self.branches.contains_key(&id) {
            return Ok(false);
        }
        remove(self.layout().folder(), id, evidence)?;
        self.accept_labels();
        self.branches.remove(&id);
        self.retain().map(|()| true)
    }

    /// The branches that are kept here.
    pub fn branches(&self) -> Vec<PromotionId> {
        all_of(self.layout().folder())
    }
}

#[cfg(test)]
#[path = "branch_tests.rs"]
mod tests;
