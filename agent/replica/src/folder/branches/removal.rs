//! Finds and deletes all folders of a former replica, with their branches and failover images.
//!
//! All functions perform blocking I/O.

use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::PromotionId;

use super::branch::{FORMER_FOLDER_SUFFIX, branch_folder, ensure_listable, former_folders, list_branches};
use super::run::{list_files, list_runs, run_name};
use crate::evidence::{self, Data, Evidence, Uses};
use crate::folder::leftover::rename_for_removal;
use crate::image::durable::{self, fault};

/// A folder with files of one VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmFolder {
    /// The folder's path.
    pub path: PathBuf,
    /// Whether a copy has replaced the folder, which remains only for its branches.
    pub is_replaced: bool,
    /// The branches in the folder.
    pub branches: Vec<PromotionId>,
    /// The failovers whose images are in the folder and have not become a branch.
    pub failovers: Vec<PromotionId>,
}

impl VmFolder {
    /// Returns the `replica` folder, if it exists, and the folders that it has replaced. Fails if one cannot be listed.
    pub fn find(replica: &Path) -> Result<Vec<Self>, Refusal> {
        let exists = |path: &Path| path.try_exists().map_err(|error| fault("inspect", path, &error));
        if !exists(durable::folder_of(replica))? {
            return Ok(Vec::new());
        }
        ensure_listable(replica)?;
        let own = exists(replica)?.then(|| replica.to_owned());
        let load = |path: PathBuf| -> Result<Self, Refusal> {
            let failovers = list_runs(&path)?.into_iter().filter(|(_, is_test)| !is_test).map(|(id, _)| id).collect();
            Ok(Self { is_replaced: path != replica, branches: list_branches(&path)?, failovers, path })
        };
        own.into_iter().chain(former_folders(replica)).map(load).collect()
    }

    /// Returns the folders in the storage `location` that a copy has replaced, each with its VM.
    pub fn replaced_in(location: &Path) -> Vec<(VmId, PathBuf)> {
        let entries = std::fs::read_dir(location).into_iter().flatten().flatten();
        let vm_of = |name: &str| name.split_once(FORMER_FOLDER_SUFFIX)?.0.parse().ok();
        entries.filter_map(|entry| Some((vm_of(entry.file_name().to_str()?)?, entry.path()))).collect()
    }

    /// Returns true if the folder has guest data that its recovery points may lack.
    pub fn has_guest_writes(&self) -> bool {
        !self.branches.is_empty() || !self.failovers.is_empty()
    }

    /// Returns the evidence that permits deleting all `folders` because an operator discarded them.
    pub fn discarded(folders: &[Self], uses: &Uses) -> Result<Evidence, Refusal> {
        let mut files = Vec::new();
        for folder in folders {
            files.extend(list_files(&folder.path)?.into_iter().map(|file| (file, Data::Discarded)));
        }
        evidence::decide(files, uses)
    }

    /// Fails unless `evidence` covers the branches and failover images that the folder has now. Recovery points are not
    /// compared, because merges rename their files at any time.
    pub fn require(&self, evidence: &Evidence) -> Result<(), Refusal> {
        let branches = list_branches(&self.path)?.into_iter().map(|id| branch_folder(&self.path, id));
        let runs = list_runs(&self.path)?.into_iter().map(|(id, is_test)| self.path.join(run_name(id, is_test)));
        for folder in branches.chain(runs) {
            list_files(&folder)?.iter().try_for_each(|file| evidence.require(file))?;
        }
        Ok(())
    }

    /// Renames a replaced folder of `vm` for deletion and returns the new path. No store has such a folder open, so it
    /// needs no lock.
    pub fn set_aside_replaced(&self, vm: VmId) -> Result<PathBuf, Refusal> {
        rename_for_removal(&self.path, vm)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::evidence::{FileUse, IN_USE, ONLY_COPY, User};
    use crate::folder::leftover::remove;

    #[test]
    fn superseded_replica_folder_is_found_and_deleted_only_if_its_images_are_verified_unused() {
        let root = tempfile::tempdir().unwrap();
        let (vm, branch) = (VmId(uuid::Uuid::from_u128(7)), PromotionId(9));
        let images = root.path().join(format!("{vm}.branches-1/branch-{branch}/images"));
        fs::create_dir_all(&images).unwrap();
        fs::write(images.join("vda.raw"), "data").unwrap();
        let found = VmFolder::find(&root.path().join(vm.to_string())).unwrap();
        let [folder] = found.as_slice() else { panic!("{found:?}") };
        assert!(folder.is_replaced && folder.branches == [branch], "{folder:?}");
        assert_eq!(VmFolder::replaced_in(root.path()), [(vm, folder.path.clone())]);

        let clone = User::Vm(VmId(uuid::Uuid::from_u128(8)), "clone".to_owned());
        let as_base = FileUse { is_base: true, ..FileUse::named(images.join("vda.raw"), &clone) };
        assert_eq!(VmFolder::discarded(&found, &Ok(vec![as_base])).unwrap_err().code, IN_USE);

        let evidence = VmFolder::discarded(&found, &Ok(Vec::new())).unwrap();
        folder.require(&evidence).unwrap();
        fs::write(images.join("vdb.raw"), "newer").unwrap();
        assert_eq!(folder.require(&evidence).unwrap_err().code, ONLY_COPY);

        remove(&folder.set_aside_replaced(vm).unwrap()).unwrap();
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }
}
