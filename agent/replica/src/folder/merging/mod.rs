//! Combines the files of points that are no longer listed. `planner` finds such files, using the rules in
//! `fold_policy`, and `scheduler` runs the resulting jobs in time slices.

mod fold_policy;
pub(super) mod planner;
pub(super) mod scheduler;

#[cfg(test)]
mod scheduler_tests;

use std::collections::BTreeSet;

use super::chains::fold_counter::FoldCounter;
use super::chains::job::Job;
use super::manifest::PointEntry;
use crate::image::durable;

/// The merges and folds in progress.
#[derive(Debug, Default)]
pub(super) struct MergeQueue {
    jobs: Vec<Job>,
    /// The files of points that were removed to free space. These files are folded regardless of cost.
    removed_files: BTreeSet<String>,
    host_folds: FoldCounter,
}

impl MergeQueue {
    /// Abandons all jobs, so that the caller can write to their files. The jobs restart later.
    pub(super) fn abandon(&mut self) {
        self.jobs.clear();
    }

    pub(super) fn drop_folds(&mut self) {
        self.jobs.retain(Job::is_merge);
    }

    pub(super) fn fold_regardless_of_cost<'a>(&mut self, removed: impl Iterator<Item = &'a PointEntry>) {
        self.removed_files.extend(removed.flat_map(|point| &point.disks).map(|disk| disk.file.clone()));
    }

    pub(super) fn count_in(&mut self, counter: FoldCounter) {
        if counter.is_busy() {
            // Opening the store has started folds regardless of the host's load. They restart later.
            self.drop_folds();
        }
        self.jobs.iter_mut().for_each(|job| job.count_in(&counter));
        self.host_folds = counter;
    }

    /// Returns true if a fold is in progress, and so is temporarily using disk space.
    pub(super) fn is_folding(&self) -> bool {
        self.jobs.iter().any(|job| !job.is_merge())
    }

    /// Returns the names of the temporary files that the jobs may be writing.
    pub(super) fn temporary_names(&self) -> impl Iterator<Item = String> {
        self.jobs.iter().map(|job| format!("{}{}", job.layers[0], durable::TEMPORARY))
    }
}
