//! Runs merges and folds in time slices, so that they never hold the store for long.
//!
//! A commit does the work that fits into one slice. It leaves the rest to [`ReplicaStore::merge_some`] if the store's
//! [`Wants`](crate::folder::pins::Wants) promises to call that method. The smallest job runs first, so new overlays do
//! not pile up behind a merge that takes hours.

use std::collections::BTreeSet;

use landfall_proto::Refusal;

use super::fold::Budget;
use super::job::{Job, Outcome};
use super::planning::{Purpose, Survey};
use crate::folder::store::ReplicaStore;
use crate::image::durable;

/// Maximum number of concurrent jobs per replica. Each job keeps the files of a chain open.
const JOBS_MAX: usize = 8;
/// Maximum bytes folded to free space before a failover: a few seconds of work for a hard disk.
const BEFORE_FAILOVER_BYTES: u64 = 512 << 20;

/// The state of a replica's remaining merges and folds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Merges {
    /// No work remains.
    Done,
    /// At least one job can continue immediately.
    Unfinished,
    /// The jobs are waiting for a reader, a commit or the start of a VM.
    Waiting,
    /// A merge is waiting for disk space.
    NoRoom(Refusal),
}

/// The merges and folds in progress.
#[derive(Debug, Default)]
pub(in crate::folder) struct Merging {
    pub(super) jobs: Vec<Job>,
    /// The files of points that were removed to free space. These files are folded regardless of cost.
    pub(super) removed: BTreeSet<String>,
}

impl Merging {
    /// Abandons all jobs, so that the caller can write to their files. The jobs restart later.
    pub(in crate::folder) fn abandon(&mut self) {
        self.jobs.clear();
    }

    /// Returns true if a fold is in progress, and so is temporarily using disk space.
    pub(in crate::folder) fn is_folding(&self) -> bool {
        self.jobs.iter().any(|job| !job.is_merge())
    }

    /// Returns the names of the temporary files that the jobs may be writing.
    pub(super) fn drafts(&self) -> impl Iterator<Item = String> {
        self.jobs.iter().map(|job| format!("{}{}", job.layers[0], durable::TEMPORARY))
    }
}

impl ReplicaStore {
    /// Runs merges and folds for one time slice, and for further slices while `should_continue` returns true.
    pub fn merge_some(&mut self, goes_on: &dyn Fn() -> bool) -> Result<Merges, Refusal> {
        if self.applying.is_some() || !self.overwritten.is_empty() {
            return Ok(Merges::Waiting);
        }
        self.check_untouched()?;
        let mut left = self.work(u64::MAX);
        while left == Ok(Merges::Unfinished) && goes_on() {
            left = self.work(u64::MAX);
        }
        self.record_stamps().and(left)
    }

    /// Runs the merges and folds that fit into one time slice, and schedules the rest for later.
    pub(super) fn merge_small(&mut self) -> Result<(), Refusal> {
        // Without new file stamps, a partly merged base would appear to have been modified by another program.
        let left =
            self.work(self.shared.slice_bytes().unwrap_or(u64::MAX)).inspect_err(|_| _ = self.record_stamps())?;
        if left != Merges::Done {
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
        self.check_untouched()?;
        self.merging.jobs.retain(Job::is_merge);
        let mut left = BEFORE_FAILOVER_BYTES;
        while let Some(mut job) = self.next_fold(&self.survey(Purpose::Room)?, left)? {
            let Outcome::Complete(file) = job.advance(&mut Budget(u64::MAX))? else { break };
            self.replace_layer(&job.layers[0], &file)?;
            left = left.saturating_sub(job.bytes);
            self.collect()?;
            self.record_stamps()?;
        }
        Ok(())
    }

    /// Runs jobs of up to `job_bytes_max` bytes for one time slice.
    fn work(&mut self, largest: u64) -> Result<Merges, Refusal> {
        let mut budget = Budget(self.shared.slice_bytes().unwrap_or(u64::MAX));
        let mut survey = self.survey(Purpose::Routine)?;
        let mut lacking = BTreeSet::new();
        let mut lack = None;
        loop {
            self.drop_outdated(&survey);
            let Some(place) = self.choose_job(&survey, &budget, &lacking)? else {
                let idle = if self.merging.jobs.is_empty() { Merges::Done } else { Merges::Waiting };
                return Ok(lack.map_or(idle, Merges::NoRoom));
            };
            if budget.0 == 0 || self.merging.jobs[place].bytes > largest {
                return Ok(Merges::Unfinished);
            }
            let mut job = self.merging.jobs.remove(place);
            match job.advance(&mut budget)? {
                Outcome::Unfinished => self.merging.jobs.insert(place, job),
                // Drop the fold, which frees its temporary file for the writer that took the space.
                Outcome::NoRoom(_) if !job.is_merge() => return Ok(Merges::Waiting),
                Outcome::NoRoom(refusal) => {
                    lacking.insert(job.below.clone());
                    lack = Some(refusal);
                    self.merging.jobs.insert(place, job);
                }
                Outcome::Complete(file) => {
                    self.replace_layer(&job.layers[0], &file)?;
                    survey = self.survey(Purpose::Routine)?;
                    let mut unused = job.layers.iter().filter(|name| !survey.has(name));
                    unused.try_for_each(|name| durable::remove(&self.layout().path(name)))?;
                    lacking.clear();
                    lack = None;
                }
            }
        }
    }

    /// Drops jobs whose files have changed or are gone, and folds in the chain of a VM, which may run for weeks.
    fn drop_outdated(&mut self, survey: &Survey) {
        let has_runs = !self.runs.is_empty();
        self.merging.removed.retain(|name| survey.has(name));
        self.merging.jobs.retain(|job| {
            let top = &job.layers[0];
            let is_barred =
                if job.is_merge() { survey.is_fork(&job.below, top) } else { has_runs && survey.is_fixed(top) };
            survey.has(top) && job.is_current() && !is_barred
        });
    }

    /// Returns the index of the smallest runnable job. If that job exceeds `budget`, first starts the other jobs that
    /// are due. Skips merges into `blocked_bases`, which lack disk space.
    fn choose_job(
        &mut self,
        survey: &Survey,
        budget: &Budget,
        lacking: &BTreeSet<String>,
    ) -> Result<Option<usize>, Refusal> {
        // A replica copy reads the raw files, and libvirt reads their names some time before QEMU opens them.
        let may_merge = !self.shared.is_copied() && (self.shared.slice_bytes().is_none() || !self.is_starting());
        let can_go_on = |job: &Job| match job.is_merge() {
            true => may_merge && !lacking.contains(&job.below),
            false => !survey.is_fixed(&job.layers[0]),
        };
        loop {
            let jobs = &self.merging.jobs;
            let smallest = (0..jobs.len()).filter(|at| can_go_on(&jobs[*at])).min_by_key(|at| jobs[*at].bytes);
            if smallest.is_some_and(|at| jobs[at].bytes <= budget.0) || jobs.len() >= JOBS_MAX {
                return Ok(smallest);
            }
            // Waiting merges must leave job slots for folds.
            let has_place = jobs.iter().filter(|job| job.is_merge()).count() < JOBS_MAX / 2;
            let mut next = if has_place { self.next_merge(survey)? } else { None };
            if next.is_none() {
                next = self.next_fold(survey, u64::MAX)?;
            }
            let Some(next) = next else { return Ok(smallest) };
            self.merging.jobs.push(next);
        }
    }
}
