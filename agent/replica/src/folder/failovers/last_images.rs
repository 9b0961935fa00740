//! Returns the images that a failover took over from a branch, when that failover is cancelled.

use landfall_proto::Refusal;
use landfall_proto::model::PromotionId;

use crate::evidence::{Uses, refuse_used};
use crate::folder::branches::branch::{branch_folder, described_in, retain_base};
use crate::folder::branches::branch_disks::origin_file;
use crate::folder::branches::run::{IMAGES_FOLDER, list_files, run_name};
use crate::folder::store::ReplicaStore;
use crate::image::durable;

impl ReplicaStore {
    /// Ends the failover `run` by making its folder the branch `branch` again, which does not expire. Needs no space.
    /// Does nothing if the branch still has files, or if a VM uses the run's files. Performs blocking I/O.
    pub(crate) fn return_images(&mut self, run: PromotionId, branch: PromotionId, uses: &Uses) -> Result<(), Refusal> {
        let folder = self.layout().path(&run_name(run, false));
        if !self.branches.runs.contains_key(&run)
            || !folder.join(IMAGES_FOLDER).exists()
            || list_files(&folder)?.iter().any(|file| refuse_used(file, uses, |_| true).is_err())
        {
            return Ok(());
        }
        if let Some(emptied) = described_in(self.folder()).into_iter().find(|other| other.id == branch) {
            if !emptied.files.is_empty() {
                return Ok(());
            }
            self.drop_branch(branch, &emptied.discarded(uses)?)?;
        }
        durable::rename(&folder, &branch_folder(self.folder(), branch))?;
        self.branches.saved.insert(branch, retain_base(&self.core.shared, branch)?);
        self.branches.accept_relabeling(&self.core, &mut self.verifier);
        self.branches.runs.remove(&run);
        durable::remove(&origin_file(self.layout(), run))?;
        durable::sync_folder(self.folder())
    }
}
