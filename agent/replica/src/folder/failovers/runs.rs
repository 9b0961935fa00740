//! Begins and releases the runs of failovers and tests, and holds and drops branches.

use landfall_proto::Refusal;
use landfall_proto::model::{PointName, PromotionId};

use crate::evidence::Evidence;
use crate::folder::branches::branch::{Branch, all_of, remove_branch};
use crate::folder::branches::run::RunFolder;
use crate::folder::store::ReplicaStore;

impl ReplicaStore {
    /// Creates or reopens a run on a listed point, which then remains listed, even across restarts. Fails if the
    /// point's root hash has changed.
    pub fn begin_run(&mut self, id: PromotionId, point: PointName, is_test: bool) -> Result<RunFolder, Refusal> {
        self.intake.ensure_not_rewriting()?;
        self.branches.begin_run(&self.core, id, point, is_test)
    }

    /// Releases the base point of a run whose images no longer depend on it.
    pub fn release_run(&mut self, id: PromotionId) -> Result<(), Refusal> {
        self.branches.release_run(&self.core, id)
    }

    /// Makes the failover or test `id` start from the disks of `branch` instead of its recovery point. Call before the
    /// site commits to that run. `own_disks` names Landfall's internal disks.
    pub fn begin_from(&self, id: PromotionId, branch: &Branch, own_disks: &[&str]) -> Result<(), Refusal> {
        self.branches.begin_from(&self.core, id, branch, own_disks)
    }

    /// Returns the ids of this replica's runs.
    pub fn runs(&self) -> Vec<PromotionId> {
        self.branches.runs.keys().copied().collect()
    }

    /// Keeps `point` as the branch `id`, unless that branch exists.
    pub fn hold_point(&mut self, id: PromotionId, point: PointName) -> Result<(), Refusal> {
        if self.branches.saved.contains_key(&id) {
            return Ok(());
        }
        self.begin_run(id, point, false)?.make(&|_| false, &mut |_| Ok(()))?;
        self.branches.keep_run_as_branch(&self.core, &mut self.verifier, id, false)
    }

    /// Removes a branch and releases its base point. Returns true if the branch existed.
    pub fn drop_branch(&mut self, id: PromotionId, evidence: &Evidence) -> Result<bool, Refusal> {
        if !self.branches.saved.contains_key(&id) {
            return Ok(false);
        }
        remove_branch(self.layout().folder(), id, evidence)?;
        self.branches.accept_relabeling(&self.core, &mut self.verifier);
        self.branches.saved.remove(&id);
        self.apply_retention().map(|()| true)
    }

    /// Returns the ids of the replica's branches on this node.
    pub fn branches(&self) -> Vec<PromotionId> {
        all_of(self.layout().folder())
    }
}
