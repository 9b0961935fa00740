//! Shortens the backing chain of a run (failover or test) so that libvirt can open it. Performs blocking I/O.
//!
//! Routine folds normally keep chains short enough. This handles chains that they have not reached yet, such as right
//! after an upgrade.
//!
//! The file of the run's point is rewritten to include the overlays below it, and rebased on a lower file. Its content
//! does not change. The points in between keep their own files.

use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::folder::branches::run::{RunFolder, run_name};
use crate::folder::chains::chain;
use crate::folder::reading::export::Progress;
use crate::folder::store::ReplicaStore;
use crate::image::room;

/// Maximum number of backing files of a run's overlay.
///
/// With json-c's default nesting limit, libvirt (for example 11.3) can parse QEMU's description of 25 files. The
/// run's overlay, a backup job and an operator's snapshot may each add one file to the chain.
pub(in crate::folder) const BACKING_FILES_MAX: usize = 22;

impl RunFolder {
    /// Returns true if [`ReplicaStore::shorten_below`] may have work to do. Does not need the store's lock.
    pub fn may_have_long_chains(&self) -> bool {
        !self.long_chains().is_ok_and(|chains| chains.is_empty())
    }

    /// Returns the backing chains that are too long, each with its topmost file first.
    fn long_chains(&self) -> Result<Vec<Vec<String>>, Refusal> {
        let overlaid = self.point().entry().disks.iter().filter(|disk| self.image(&disk.target, false).exists());
        let chains = overlaid.map(|disk| chain::chain(self.point().layout(), &disk.file));
        let mut chains = chains.collect::<Result<Vec<_>, _>>()?;
        chains.retain(|names| names.len() > BACKING_FILES_MAX);
        Ok(chains)
    }
}

impl ReplicaStore {
    /// Shortens the backing chains of `run`, whose VM must not be running yet. Idempotent.
    ///
    /// Fails if `progress` fails or half of the initially free space is used up. Other runs need that space, and most
    /// libvirt versions can start the VM anyway.
    pub fn shorten_below(&mut self, run: &RunFolder, progress: Progress<'_>) -> Result<(), Refusal> {
        let long_chains = run.long_chains()?;
        if long_chains.is_empty() || !self.shared.may_skip_points() {
            return Ok(());
        }
        self.ensure_not_overwritten()?;
        self.detect_external_changes()?;
        self.merge_queue.abandon();
        self.shared.merge_later();
        let min_free = room::available(self.folder())? / 2;
        let shortened = long_chains.iter().try_for_each(|names| {
            let mut progress = |bytes| progress(bytes).and_then(|()| self.require_free_space(min_free));
            let (folded, below) = names.split_at(names.len() + 1 - BACKING_FILES_MAX);
            let draft = self.fold_to_temporary(folded, &below[0], &mut progress)?;
            self.shared.abort_running_copies();
            self.replace_layer(&folded[0], &draft)
        });
        self.record_stamps().and(shortened)?;
        // A change set that is being applied has files that no point lists yet.
        if self.applying.is_some() { Ok(()) } else { self.remove_unused_files() }
    }

    /// Returns true if a run is based on a point and its VM has not opened the files yet.
    pub(in crate::folder) fn has_starting_run(&self) -> bool {
        let mut pinned_runs = self.runs.iter().filter(|(_, run)| run.pin.is_some());
        pinned_runs.any(|(id, run)| !self.layout().path(&run_name(*id, run.is_test)).join("started").exists())
    }

    fn require_free_space(&self, min_free: u64) -> Result<(), Refusal> {
        if room::available(self.folder())? >= min_free {
            return Ok(());
        }
        let message = format!(
            "shortening the backing chain needs more than half of the {} MiB of free space",
            (2 * min_free) >> 20
        );
        Err(Refusal::new(Class::Refused, codes::NO_ROOM, message)
            .remedy("if the VM does not start, free up space on the replica's storage"))
    }
}
