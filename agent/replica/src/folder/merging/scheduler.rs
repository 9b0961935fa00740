//! Runs merges and folds in time slices, so that they never hold the store for long.
//!
//! Applying a change set does the work that fits into one slice. The rest is left to `ReplicaStore::merge_some` if
//! the store's policy ([`Wants`](crate::folder::pins::Wants)) promises to call that method. The smallest job runs
//! first, so new overlays do not pile up behind a merge that takes hours.
//!
//! On a host with many unfinished folds, each replica runs its folds of similar size one after another. No replica
//! waits for another one. Merges are exempt, because they free disk space, and each opens only a base and one overlay.

use std::collections::BTreeSet;

use landfall_proto::Refusal;

use super::MergeQueue;
use super::planner::{ChainSurvey, FoldPurpose, survey_chains};
use crate::folder::branches::Branches;
use crate::folder::chains::fold::Budget;
use crate::folder::chains::job::{Job, Outcome};
use crate::folder::core::Core;
use crate::folder::damage::Verifier;
use crate::image::durable;

/// Maximum number of concurrent jobs per replica. Each job keeps the files of a chain open.
const JOBS_MAX: usize = 8;
/// On a busy host, a fold starts beside a replica's other folds only if it is this many times smaller. A fold therefore
/// waits only for work of about its own size.
const OVERTAKING_RATIO: u64 = 4;

/// The state of a replica's remaining merges and folds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Merges {
    /// No work remains.
    Done,
    /// At least one job can continue immediately.
    Unfinished,
    /// The jobs are waiting for a reader, for a change set to be applied, or for a VM to start.
    Waiting,
    /// A merge is waiting for disk space.
    NoSpace(Refusal),
}

impl MergeQueue {
    /// Runs the merges and folds that fit into one time slice, and schedules the rest for later.
    pub(in crate::folder) fn run_small_jobs(
        &mut self,
        core: &Core,
        verifier: &mut Verifier,
        branches: &Branches,
    ) -> Result<(), Refusal> {
        // Without new file stamps, a partly merged base would appear to have been modified by another program.
        let state = self
            .run_slice(core, verifier, branches, core.shared.slice_bytes().unwrap_or(u64::MAX))
            .inspect_err(|_| _ = verifier.record_stamps(core))?;
        if state != Merges::Done {
            core.shared.merge_later();
        }
        Ok(())
    }

    /// Runs jobs of up to `job_bytes_max` bytes for one time slice.
    pub(in crate::folder) fn run_slice(
        &mut self,
        core: &Core,
        verifier: &mut Verifier,
        branches: &Branches,
        job_bytes_max: u64,
    ) -> Result<Merges, Refusal> {
        let mut budget = Budget(core.shared.slice_bytes().unwrap_or(u64::MAX));
        let mut survey = survey_chains(core, FoldPurpose::Routine)?;
        let mut blocked_bases = BTreeSet::new();
        let mut space_error = None;
        loop {
            self.drop_outdated_jobs(branches, &survey);
            let Some(index) = self.choose_job(core, branches, &survey, &budget, &blocked_bases)? else {
                let idle = if self.jobs.is_empty() { Merges::Done } else { Merges::Waiting };
                return Ok(space_error.map_or(idle, Merges::NoSpace));
            };
            if budget.0 == 0 || self.jobs[index].bytes > job_bytes_max {
                return Ok(Merges::Unfinished);
            }
            let mut job = self.jobs.remove(index);
            if job.is_merge() {
                verifier.announce_write(core, &job.backing)?;
            }
            match job.advance(&mut budget)? {
                Outcome::Unfinished => self.jobs.insert(index, job),
                // Drop the fold, which deletes its temporary file and leaves that space to other writers.
                Outcome::NoSpace(_) if !job.is_merge() => return Ok(Merges::Waiting),
                Outcome::NoSpace(refusal) => {
                    blocked_bases.insert(job.backing.clone());
                    space_error = Some(refusal);
                    self.jobs.insert(index, job);
                }
                Outcome::Complete(file) => {
                    verifier.replace_layer(core, &job.layers[0], &file)?;
                    survey = survey_chains(core, FoldPurpose::Routine)?;
                    let mut unused = job.layers.iter().filter(|name| !survey.contains(name));
                    unused.try_for_each(|name| durable::remove(&core.layout().path(name)))?;
                    blocked_bases.clear();
                    space_error = None;
                }
            }
        }
    }

    /// Completes one fold of up to `limit` bytes that frees disk space, and returns its size.
    pub(in crate::folder) fn fold_for_space(
        &self,
        core: &Core,
        verifier: &mut Verifier,
        limit: u64,
    ) -> Result<Option<u64>, Refusal> {
        let Some(mut job) = self.next_fold(core, &survey_chains(core, FoldPurpose::Space)?, limit)? else {
            return Ok(None);
        };
        let Outcome::Complete(file) = job.advance(&mut Budget(u64::MAX))? else { return Ok(None) };
        verifier.replace_layer(core, &job.layers[0], &file).map(|()| Some(job.bytes))
    }

    /// Drops jobs whose files have changed or are gone, and merges into a base that another chain now needs unchanged.
    /// Also drops folds in the backing chain of a failed-over or tested VM, which may run for weeks.
    fn drop_outdated_jobs(&mut self, branches: &Branches, survey: &ChainSurvey) {
        let has_runs = !branches.runs.is_empty();
        self.removed_files.retain(|name| survey.contains(name));
        self.jobs.retain(|job| {
            let top = &job.layers[0];
            let is_blocked =
                if job.is_merge() { survey.is_fork(&job.backing, top) } else { has_runs && survey.is_fixed(top) };
            survey.contains(top) && job.is_current() && !is_blocked
        });
    }

    /// Returns the index of the smallest runnable job. If that job exceeds `budget`, first starts the other jobs that
    /// are due. Skips merges into `blocked_bases`, which lack disk space.
    fn choose_job(
        &mut self,
        core: &Core,
        branches: &Branches,
        survey: &ChainSurvey,
        budget: &Budget,
        blocked_bases: &BTreeSet<String>,
    ) -> Result<Option<usize>, Refusal> {
        // Merges change and rename base images. They wait while the replica's files are copied to another host, and
        // while a VM starts, because libvirt reads the file names some time before QEMU opens them.
        let may_merge = !core.shared.is_being_copied()
            && (core.shared.slice_bytes().is_none() || !branches.has_starting_instance(core));
        let is_runnable = |job: &Job| match job.is_merge() {
            true => may_merge && !blocked_bases.contains(&job.backing),
            false => !survey.is_fixed(&job.layers[0]),
        };
        loop {
            let jobs = &self.jobs;
            let smallest = (0..jobs.len()).filter(|at| is_runnable(&jobs[*at])).min_by_key(|at| jobs[*at].bytes);
            if smallest.is_some_and(|at| jobs[at].bytes <= budget.0) || jobs.len() >= JOBS_MAX {
                return Ok(smallest);
            }
            // Waiting merges must leave job slots for folds.
            let has_slot = jobs.iter().filter(|job| job.is_merge()).count() < JOBS_MAX / 2;
            let mut next = if has_slot { self.next_merge(core, survey)? } else { None };
            if next.is_none() {
                let folds = jobs.iter().filter(|job| !job.is_merge() && is_runnable(job));
                let is_limited = self.host_folds.is_busy() && !survey.has_overlong_chain();
                let bytes_max = match folds.map(|job| job.bytes).min() {
                    Some(bytes) if is_limited => bytes / OVERTAKING_RATIO,
                    _ => u64::MAX,
                };
                next = self.next_fold(core, survey, bytes_max)?;
            }
            let Some(mut next) = next else { return Ok(smallest) };
            next.count_in(&self.host_folds);
            self.jobs.push(next);
        }
    }
}
