//! Finds the next merge or fold that is due in a replica folder.
//!
//! The plan is derived from the files each time, so there is no plan to lose in a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::planted::{self, Bug};

use super::MergeQueue;
use super::fold_policy::{Layer, OverlayStack};
use crate::folder::chains::chain;
use crate::folder::chains::job::Job;
use crate::folder::core::Core;
use crate::folder::manifest::{LAYERS_MAX, PointEntry};
use crate::image::durable::fault;
use crate::image::space;

/// Maximum number of backing files of a run's overlay.
///
/// With json-c's default nesting limit, libvirt (for example 11.3) can parse QEMU's description of 25 files. The
/// run's overlay, a backup job and an operator's snapshot may each add one file to the chain.
pub(in crate::folder) const BACKING_FILES_MAX: usize = 22;
/// Target maximum chain length of a listed point. Leaves a margin of two overlays that may arrive during a fold, so
/// that a failover still has nothing to copy.
const POINT_FILES_MAX: usize = BACKING_FILES_MAX - 2;
/// Target maximum chain length of an unfinished transfer in batches (parts), from which no VM can start.
const UNLISTED_FILES_MAX: usize = 48;
/// Above this chain length, replication is about to stop, so any fold is better than none.
const URGENT_CHAIN_LENGTH: usize = LAYERS_MAX - 8;
/// A point's overlays are folded into one if they total at most twice the point's changes, clamped to this range.
const FOLD_ALLOWANCE_BYTES: Range<u64> = 4 << 20..16 << 30;

/// The backing chain of one disk of one recovery point.
struct Chain {
    /// File names, topmost first.
    names: Vec<String>,
    disk_bytes: u64,
    files_max: usize,
    is_oldest: bool,
}

/// A snapshot of all backing chains of a replica.
#[derive(Default)]
pub(in crate::folder) struct ChainSurvey {
    /// Ordered from the newest point to the oldest.
    chains: Vec<Chain>,
    layers: BTreeMap<String, Layer>,
}

/// The reason for planning folds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::folder) enum FoldPurpose {
    Routine,
    /// An imminent failover needs disk space, so every listed point is folded unless its files are open.
    Space,
}

impl ChainSurvey {
    /// Returns true if the file `name` is in the chain of any point.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.layers.contains_key(name)
    }

    /// Returns true if the file `name` must not be replaced at the moment.
    pub(super) fn is_fixed(&self, name: &str) -> bool {
        self.layers.get(name).is_some_and(|layer| layer.is_fixed)
    }

    /// Returns true if some chain contains `base` but not `overlay`. This happens if a point was built from a rewind
    /// point, follows a fork, or was folded across needed files.
    pub(super) fn is_fork(&self, base: &String, overlay: &String) -> bool {
        let forks = |chain: &Chain| chain.names.contains(base) && !chain.names.contains(overlay);
        self.chains.iter().any(forks) && !planted::is(Bug::ForkMerged)
    }

    /// Returns true if a chain is so long that replication will soon stop unless it is folded.
    pub(super) fn has_overlong_chain(&self) -> bool {
        self.chains.iter().any(|chain| chain.names.len() > UNLISTED_FILES_MAX)
    }

    fn layer_mut(&mut self, name: &str) -> &mut Layer {
        self.layers.entry(name.to_owned()).or_default()
    }

    /// Marks every file that backs several overlays as needed.
    fn mark_forks(&mut self) {
        let links: BTreeSet<&[String]> = self.chains.iter().flat_map(|chain| chain.names.windows(2)).collect();
        let mut backing_files = BTreeSet::new();
        for link in links.into_iter().filter(|link| !backing_files.insert(&link[1])) {
            self.layers.entry(link[1].clone()).or_default().is_needed = true;
        }
    }
}

pub(in crate::folder) fn survey_chains(core: &Core, purpose: FoldPurpose) -> Result<ChainSurvey, Refusal> {
    let mut survey = ChainSurvey::default();
    let tops: Vec<&PointEntry> = core.entries().collect();
    for (index, point) in tops.iter().enumerate().rev() {
        let is_listed = core.manifest.point(point.sequence).is_some();
        let is_in_use = match purpose {
            FoldPurpose::Routine => is_listed && core.shared.is_in_use(point.sequence),
            FoldPurpose::Space => !is_listed || core.shared.is_open(point.sequence),
        };
        let allowance = match purpose {
            FoldPurpose::Space => u64::MAX,
            // The next change set may remove the newest point from the manifest.
            FoldPurpose::Routine if index + 1 >= core.manifest.points.len() => 0,
            FoldPurpose::Routine => {
                point.bytes.saturating_mul(2).clamp(FOLD_ALLOWANCE_BYTES.start, FOLD_ALLOWANCE_BYTES.end)
            }
        };
        for disk in &point.disks {
            let names = chain::chain(core.layout(), &disk.file)?;
            for name in &names {
                let layer = survey.layer_mut(name);
                layer.is_fixed |= is_in_use;
                layer.is_needed |= is_in_use;
            }
            let top = survey.layer_mut(&disk.file);
            top.is_needed = true;
            top.allowance = top.allowance.max(allowance);
            let files_max = if is_listed { POINT_FILES_MAX } else { UNLISTED_FILES_MAX };
            survey.chains.push(Chain { names, disk_bytes: disk.bytes, files_max, is_oldest: index == 0 });
        }
    }
    survey.mark_forks();
    for (name, layer) in &mut survey.layers {
        let path = core.layout().path(name);
        layer.bytes = std::fs::metadata(&path).map_err(|error| fault("inspect", &path, &error))?.len();
    }
    Ok(survey)
}

impl MergeQueue {
    /// Creates the next merge job that reduces a chain of the oldest point towards a single base image.
    pub(super) fn next_merge(&self, core: &Core, survey: &ChainSurvey) -> Result<Option<Job>, Refusal> {
        let is_taken = |name| self.jobs.iter().any(|job| job.layers.contains(name));
        for chain in survey.chains.iter().filter(|chain| chain.is_oldest) {
            if let [.., overlay, base] = chain.names.as_slice()
                && !is_taken(overlay)
                && !survey.is_fork(base, overlay)
            {
                return Job::merge(core.layout(), base, overlay).map(Some);
            }
        }
        Ok(None)
    }

    /// Creates the next fold job that is due and writes at most `bytes_max` bytes.
    pub(super) fn next_fold(&self, core: &Core, survey: &ChainSurvey, bytes_max: u64) -> Result<Option<Job>, Refusal> {
        let balance = space::balance(core.folder())?;
        let free_space = balance.available().min(bytes_max);
        let spare = balance.leaving(core.shared.failover_reserve(balance.total)) / 2;
        let stack = |chain: &Chain| OverlayStack {
            layers: self.overlays(survey, chain),
            disk_bytes: chain.disk_bytes,
            free_space,
            spare_space: spare.min(bytes_max),
        };
        let start_fold = |chain: &Chain, stack: &OverlayStack, window: Range<usize>| {
            Job::fold(core.layout(), &chain.names[window.clone()], &chain.names[window.end], stack.cost(&window))
        };
        // Skip the oldest point's chain while it is being merged: a fold would only write its data once more.
        let is_merging = |chain: &&Chain| {
            chain.is_oldest && self.jobs.iter().any(|job| job.is_merge() && chain.names.contains(&job.backing))
        };
        let merging_files: BTreeSet<&String> =
            survey.chains.iter().filter(is_merging).flat_map(|chain| &chain.names).collect();
        for chain in &survey.chains {
            let mut stack = stack(chain);
            stack.layers.truncate(chain.names.iter().take_while(|name| !merging_files.contains(name)).count());
            if let Some(window) = stack.due_fold() {
                return start_fold(chain, &stack, window).map(Some);
            }
        }
        #[cfg(test)]
        if core.shared.policy.builds_long_chains() {
            return Ok(None);
        }
        for chain in &survey.chains {
            let folds = self.jobs.iter().filter(|job| chain.names.contains(&job.layers[0]));
            let pending_removals: usize = folds.map(|job| job.layers.len() - 1).sum();
            let files = chain.names.len();
            let mut stack = stack(chain);
            // No VM could start from this point, so the fold may use the failover reserve. Left to the failover, the
            // work would grow with each point until it no longer fits. A running VM needs the reserve itself.
            let blocks_start = chain.files_max == POINT_FILES_MAX
                && files > BACKING_FILES_MAX + pending_removals
                && stack.layers.iter().all(|layer| !layer.is_fixed);
            if blocks_start {
                stack.spare_space = (balance.available() / 2).min(bytes_max);
            }
            if (files > chain.files_max + pending_removals || files > UNLISTED_FILES_MAX)
                && let Some(window) = stack.shortening_fold(blocks_start || files > URGENT_CHAIN_LENGTH)
            {
                return start_fold(chain, &stack, window).map(Some);
            }
        }
        Ok(None)
    }

    /// Returns the layers of `chain` without its base, which is never folded.
    fn overlays(&self, survey: &ChainSurvey, chain: &Chain) -> Vec<Layer> {
        let mut layers: Vec<Layer> = Vec::new();
        for name in &chain.names[..chain.names.len() - 1] {
            let mut layer = survey.layers.get(name).copied().unwrap_or_default();
            layer.is_busy = self.jobs.iter().any(|job| job.layers.contains(name) || job.backing == *name);
            if !layer.is_needed
                && self.removed_files.contains(name)
                && let Some(above) = layers.iter_mut().rfind(|above| above.is_needed)
            {
                above.allowance = u64::MAX;
            }
            layers.push(layer);
        }
        layers
    }
}
