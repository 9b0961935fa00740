//! Carries out merges and folds in slices, so that nobody waits long for the store.
//!
//! A commit does what fits one slice. The rest is left to [`ReplicaStore::merge_some`], if the store's
//! [`Wants`](crate::folder::pins::Wants) promises to call that. The smallest job goes first: new overlays do not pile up
//! behind a merge that takes hours.

use std::collections::BTreeSet;

use landfall_proto::Refusal;

use super::fold::Budget;
use super::job::{Job, Outcome};
use super::planning::{Purpose, Survey};
use crate::folder::store::ReplicaStore;
use crate::image::durable;

/// The most jobs under way in one replica. Each has the files of a chain open.
const JOBS_MAX: usize = 8;
/// What is folded at most before a failover that is short of room: some seconds of a hard disk.
const BEFORE_FAILOVER_BYTES: u64 = 512 << 20;

/// What is left of the merges and folds of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Merges {
    /// Nothing.
    Done,
    /// Some can go on immediately.
    Unfinished,
    /// They wait for a reader, a commit or the start of a VM.
    Waiting,
    /// One waits for room.
    NoRoom(Refusal),
}

/// The merges and folds under way.
#[derive(Debug, Default)]
pub(in crate::folder) struct Merging {
    pub(super) jobs: Vec<Job>,
    /// The files of points that were removed to free room. They are folded whatever that costs.
    pub(super) removed: BTreeSet<String>,
}

impl Merging {
    /// Gives all up, before somebody else writes their files. They begin again later.
    pub(in crate::folder) fn abandon(&mut self) {
        self.jobs.clear();
    }

    /// Whether a fold holds room that it will give back.
    pub(in crate::folder) fn is_folding(&self) -> bool {
        self.jobs.iter().any(|job| !job.is_merge())
    }

    /// The names of the files that are being written.
    pub(super) fn drafts(&self) -> impl Iterator<Item = String> {
        self.jobs.iter().map(|job| format!("{}{}", job.layers[0], durable::TEMPORARY))
    }
}

impl ReplicaStore {
    /// Works on merges and folds for one slice, and for more while `goes_on` says so.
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

    /// Does the merges and folds that fit one slice, and asks for the others to be done later.
    pub(super) fn merge_small(&mut self) -> Result<(), Refusal> {
        // Without new stamps, a base that is merged in part would count as changed by another program.
        let left =
            self.work(self.shared.slice_bytes().unwrap_or(u64::MAX)).inspect_err(|_| _ = self.record_stamps())?;
        if left != Merges::Done {
            self.shared.merge_later();
        }
        Ok(())
    }

    /// Gives back the room of drafts, and of blocks that a later change set has superseded, for a failover that is about
    /// to begin. A point whose files are open stays as it is, and so does what would take long.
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

    /// Works for one slice, on jobs of up to `largest` bytes.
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
                // Its draft gives way to whoever has taken the room.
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

    /// Gives up the jobs whose files have changed or gone, and the folds below a VM, which may run for weeks.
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

    /// The place of the smallest job that can go on. Unless it fits `budget`, all others that are due are begun first.
    /// The merges into the bases `lacking` have no room.
    fn choose_job(
        &mut self,
        survey: &Survey,
        budget: &Budget,
        lacking: &BTreeSet<String>,
    ) -> Result<Option<usize>, Refusal> {
        // A copy reads the bytes of the files, and libvirt reads their names some time before QEMU opens them.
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
            // Merges that wait must leave places for folds.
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
