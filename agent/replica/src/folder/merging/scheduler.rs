//! Runs merges and folds in time slices, so that they never hold the store for long.
//!
//! Applying a change set does the work that fits into one slice. The rest is left to [`ReplicaStore::merge_some`] if
//! the store's policy ([`Wants`](crate::folder::pins::Wants)) promises to call that method. The smallest job runs
//! first, so new overlays do not pile up behind a merge that takes hours.
//!
//! On a host with many unfinished folds, each replica runs its folds of similar size one after another. No replica
//! waits for another one. Merges are exempt, because they free disk space, and each opens only a base and one overlay.

use std::collections::BTreeSet;

use landfall_proto::Refusal;

use super::planner::{ChainSurvey, FoldPurpose};
use crate::folder::chains::fold::Budget;
use crate::folder::chains::fold_counter::FoldCounter;
use crate::folder::chains::job::{Job, Outcome};
use crate::folder::store::ReplicaStore;
use crate::image::durable;

/// Maximum number of concurrent jobs per replica. Each job keeps the files of a chain open.
const JOBS_MAX: usize = 8;
/// On a busy host, a fold starts beside a replica's other folds only if it is this many times smaller. A fold therefore
/// waits only for work of about its own size.
const OVERTAKING_RATIO: u64 = 4;
/// Maximum bytes folded to free space before a failover: a few seconds of work for a hard disk.
const FAILOVER_FOLD_BYTES_MAX: u64 = 512 << 20;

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
    NoRoom(Refusal),
}

/// The merges and folds in progress.
#[derive(Debug, Default)]
pub(in crate::folder) struct MergeQueue {
    pub(in crate::folder) jobs: Vec<Job>,
    /// The files of points that were removed to free space. These files are folded regardless of cost.
    pub(in crate::folder) removed_files: BTreeSet<String>,
    pub(in crate::folder) host_folds: FoldCounter,
}

impl MergeQueue {
    /// Abandons all jobs, so that the caller can write to their files. The jobs restart later.
    pub(in crate::folder) fn abandon(&mut self) {
        self.jobs.clear();
    }

    /// Returns true if a fold is in progress, and so is temporarily using disk space.
    pub(in crate::folder) fn is_folding(&self) -> bool {
        self.jobs.iter().any(|job| !job.is_merge())
    }

    /// Returns the names of the temporary files that the jobs may be writing.
    pub(in crate::folder) fn temporary_names(&self) -> impl Iterator<Item = String> {
        self.jobs.iter().map(|job| format!("{}{}", job.layers[0], durable::TEMPORARY))
    }
}

impl ReplicaStore {
    /// Runs merges and folds for one time slice, and for further slices while `should_continue` returns true.
    pub fn merge_some(&mut self, should_continue: &dyn Fn() -> bool) -> Result<Merges, Refusal> {
        if self.applying.is_some() || !self.overwritten.is_empty() {
            return Ok(Merges::Waiting);
        }
        self.detect_external_changes()?;
        let mut state = self.run_slice(u64::MAX);
        while state == Ok(Merges::Unfinished) && should_continue() {
            state = self.run_slice(u64::MAX);
        }
        self.record_stamps().and(state)
    }

    /// Runs the merges and folds that fit into one time slice, and schedules the rest for later.
    pub(in crate::folder) fn run_small_jobs(&mut self) -> Result<(), Refusal> {
        // Without new file stamps, a partly merged base would appear to have been modified by another program.
        let state =
            self.run_slice(self.shared.slice_bytes().unwrap_or(u64::MAX)).inspect_err(|_| _ = self.record_stamps())?;
        if state != Merges::Done {
            self.shared.merge_later();
        }
        Ok(())
    }

    /// Frees disk space for an imminent failover by dropping unfinished folds and folding away superseded blocks. Skips
    /// points whose files are open, and folds that would take long.
    pub fn fold_superseded(&mut self) -> Result<(), Refusal> {
        if self.applying.is_some() || !self.overwritten.is_empty() {
            return Ok(());
        }
        self.detect_external_changes()?;
        self.merge_queue.jobs.retain(Job::is_merge);
        let mut bytes_left = FAILOVER_FOLD_BYTES_MAX;
        while let Some(mut job) = self.next_fold(&self.survey_chains(FoldPurpose::Room)?, bytes_left)? {
            let Outcome::Complete(file) = job.advance(&mut Budget(u64::MAX))? else { break };
            self.replace_layer(&job.layers[0], &file)?;
            bytes_left = bytes_left.saturating_sub(job.bytes);
            self.remove_unused_files()?;
            self.record_stamps()?;
        }
        Ok(())
    }

    /// Runs jobs of up to `job_bytes_max` bytes for one time slice.
    fn run_slice(&mut self, job_bytes_max: u64) -> Result<Merges, Refusal> {
        let mut budget = Budget(self.shared.slice_bytes().unwrap_or(u64::MAX));
        let mut survey = self.survey_chains(FoldPurpose::Routine)?;
        let mut blocked_bases = BTreeSet::new();
        let mut space_error = None;
        loop {
            self.drop_outdated_jobs(&survey);
            let Some(index) = self.choose_job(&survey, &budget, &blocked_bases)? else {
                let idle = if self.merge_queue.jobs.is_empty() { Merges::Done } else { Merges::Waiting };
                return Ok(space_error.map_or(idle, Merges::NoRoom));
            };
            if budget.0 == 0 || self.merge_queue.jobs[index].bytes > job_bytes_max {
                return Ok(Merges::Unfinished);
            }
            let mut job = self.merge_queue.jobs.remove(index);
            if job.is_merge() {
                self.announce_write(&job.backing)?;
            }
            match job.advance(&mut budget)? {
                Outcome::Unfinished => self.merge_queue.jobs.insert(index, job),
                // Drop the fold, which deletes its temporary file and leaves that space to other writers.
                Outcome::NoRoom(_) if !job.is_merge() => return Ok(Merges::Waiting),
                Outcome::NoRoom(refusal) => {
                    blocked_bases.insert(job.backing.clone());
                    space_error = Some(refusal);
                    self.merge_queue.jobs.insert(index, job);
                }
                Outcome::Complete(file) => {
                    self.replace_layer(&job.layers[0], &file)?;
                    survey = self.survey_chains(FoldPurpose::Routine)?;
                    let mut unused = job.layers.iter().filter(|name| !survey.contains(name));
                    unused.try_for_each(|name| durable::remove(&self.layout().path(name)))?;
                    blocked_bases.clear();
                    space_error = None;
                }
            }
        }
    }

    /// Drops jobs whose files have changed or are gone, and merges into a base that another chain now needs unchanged.
    /// Also drops folds in the backing chain of a failed-over or tested VM, which may run for weeks.
    fn drop_outdated_jobs(&mut self, survey: &ChainSurvey) {
        let has_runs = !self.runs.is_empty();
        self.merge_queue.removed_files.retain(|name| survey.contains(name));
        self.merge_queue.jobs.retain(|job| {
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
        survey: &ChainSurvey,
        budget: &Budget,
        blocked_bases: &BTreeSet<String>,
    ) -> Result<Option<usize>, Refusal> {
        // Merges change and rename base images. They wait while the replica's files are copied to another host, and
        // while a VM starts, because libvirt reads the file names some time before QEMU opens them.
        let may_merge =
            !self.shared.is_being_copied() && (self.shared.slice_bytes().is_none() || !self.has_starting_run());
        let is_runnable = |job: &Job| match job.is_merge() {
            true => may_merge && !blocked_bases.contains(&job.backing),
            false => !survey.is_fixed(&job.layers[0]),
        };
        loop {
            let jobs = &self.merge_queue.jobs;
            let smallest = (0..jobs.len()).filter(|at| is_runnable(&jobs[*at])).min_by_key(|at| jobs[*at].bytes);
            if smallest.is_some_and(|at| jobs[at].bytes <= budget.0) || jobs.len() >= JOBS_MAX {
                return Ok(smallest);
            }
            // Waiting merges must leave job slots for folds.
            let has_slot = jobs.iter().filter(|job| job.is_merge()).count() < JOBS_MAX / 2;
            let mut next = if has_slot { self.next_merge(survey)? } else { None };
            if next.is_none() {
                let folds = jobs.iter().filter(|job| !job.is_merge() && is_runnable(job));
                let is_limited = self.merge_queue.host_folds.is_busy() && !survey.has_overlong_chain();
                let bytes_max = match folds.map(|job| job.bytes).min() {
                    Some(bytes) if is_limited => bytes / OVERTAKING_RATIO,
                    _ => u64::MAX,
                };
                next = self.next_fold(survey, bytes_max)?;
            }
            let Some(mut next) = next else { return Ok(smallest) };
            next.count_in(&self.merge_queue.host_folds);
            self.merge_queue.jobs.push(next);
        }
    }
}
