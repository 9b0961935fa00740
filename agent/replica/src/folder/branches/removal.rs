//! Finds, renames and deletes the folders of former replicas, with their branches and failover images.
//!
//! All functions perform blocking I/O.

use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::FailoverId;

use super::branch::{
    FORMER_FOLDER_SUFFIX, branch_folder, ensure_listable, ensure_no_vm_images, former_folders, list_branches,
};
use super::instance::{instance_name, list_files, list_instances};
use crate::codes;
use crate::evidence::{self, Data, Evidence, Uses};
use crate::folder::layout::Layout;
use crate::folder::leftover::rename_for_removal;
use crate::folder::pins::FolderLock;
use crate::folder::record::{read_former_name, read_record};
use crate::image::durable::{self, fault};

/// Appended, with a number, to the name of an earlier replica's folder that has made room for the current replica.
const EARLIER_FOLDER_SUFFIX: &str = "-earlier-";

/// Returns the folders in the storage `location` that are named after a VM and `suffix`, each with its VM.
fn renamed_in(location: &Path, suffix: &str) -> Vec<(VmId, PathBuf)> {
    let entries = std::fs::read_dir(location).into_iter().flatten().flatten();
    let vm_of = |name: &str| name.split_once(suffix)?.0.parse().ok();
    entries.filter_map(|entry| Some((vm_of(entry.file_name().to_str()?)?, entry.path()))).collect()
}

/// A folder with files of one VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmFolder {
    /// The folder's path.
    pub path: PathBuf,
    /// Whether a copy has replaced the folder, which remains only for its branches.
    pub is_replaced: bool,
    /// The branches in the folder.
    pub branches: Vec<FailoverId>,
    /// The failovers whose images are in the folder and have not become a branch.
    pub failovers: Vec<FailoverId>,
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
            let failovers =
                list_instances(&path)?.into_iter().filter(|(_, is_test)| !is_test).map(|(id, _)| id).collect();
            Ok(Self { is_replaced: path != replica, branches: list_branches(&path)?, failovers, path })
        };
        own.into_iter().chain(former_folders(replica)).map(load).collect()
    }

    /// Returns the folders in the storage `location` that a copy has replaced, each with its VM.
    pub fn replaced_in(location: &Path) -> Vec<(VmId, PathBuf)> {
        renamed_in(location, FORMER_FOLDER_SUFFIX)
    }

    /// Returns the folders in the storage `location` that [`Self::rename_earlier`] has renamed, each with its VM.
    pub fn earlier_in(location: &Path) -> Vec<(VmId, PathBuf)> {
        renamed_in(location, EARLIER_FOLDER_SUFFIX)
    }

    /// Returns true if `folder` is from a version without records, or its record is damaged. A new folder, whose record
    /// is still to be written, does not count.
    pub fn lacks_record(folder: &Path, vm: VmId) -> bool {
        match read_record(folder, vm) {
            Ok(record) => record.is_none() && read_former_name(folder).is_some(),
            Err(why) => why.code == codes::BAD_RECORD,
        }
    }

    /// Gives the `folder` of an earlier replica of `vm` a name under which nothing deletes it, and returns the new
    /// path. Fails if the folder is open, or a VM may use its images.
    pub fn rename_earlier(folder: &Path, vm: VmId) -> Result<PathBuf, Refusal> {
        let _lock = FolderLock::acquire(&Layout::new(folder))?;
        ensure_no_vm_images(folder)?;
        let path = |number: u64| folder.with_file_name(format!("{vm}{EARLIER_FOLDER_SUFFIX}{number}"));
        let renamed = path((1..).find(|number| !path(*number).exists()).unwrap_or_default());
        durable::rename(folder, &renamed)?;
        durable::sync_folder(durable::folder_of(folder)).map(|()| renamed)
    }

    /// Returns true if the folder has guest data that its recovery points may lack.
    pub fn has_guest_writes(&self) -> bool {
        !self.branches.is_empty() || !self.failovers.is_empty()
    }

    /// Returns the disk images in `folders`: those of recovery points, branches and failovers.
    pub fn images(folders: &[Self]) -> Result<Vec<PathBuf>, Refusal> {
        let mut files: Vec<PathBuf> = Vec::new();
        for folder in folders {
            files.extend(list_files(&folder.path)?);
        }
        files.retain(|file| file.extension().is_some_and(|extension| extension == "qcow2" || extension == "raw"));
        Ok(files)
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
        let runs =
            list_instances(&self.path)?.into_iter().map(|(id, is_test)| self.path.join(instance_name(id, is_test)));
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
        let (vm, branch) = (VmId(uuid::Uuid::from_u128(7)), FailoverId(9));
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
