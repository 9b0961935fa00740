//! Shortens the backing chain of a run (failover or test) so that libvirt can open it. Performs blocking I/O.
//!
//! Routine folds normally keep chains short enough. This handles chains that they have not reached yet, such as right
//! after an upgrade.
//!
//! The file of the run's point is rewritten to include the overlays below it, and rebased on a lower file. Its content
//! does not change. The points in between keep their own files.

use landfall_proto::display::format_size;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::folder::branches::instance::InstanceDir;
use crate::folder::chains::chain;
use crate::folder::chains::fold::write_folded;
use crate::folder::core::Core;
use crate::folder::damage::Verifier;
use crate::folder::merging::planner::BACKING_FILES_MAX;
use crate::folder::reading::export::Progress;
use crate::image::space;

impl InstanceDir {
    /// Returns true if `ReplicaStore::shorten_below` may have work to do. Does not need the store's lock.
    pub fn may_have_long_chains(&self) -> bool {
        !self.long_chains().is_ok_and(|chains| chains.is_empty())
    }

    /// Returns the backing chains that are too long, each with its topmost file first.
    pub(super) fn long_chains(&self) -> Result<Vec<Vec<String>>, Refusal> {
        let overlaid = self.point().entry().disks.iter().filter(|disk| self.image(&disk.target, false).exists());
        let chains = overlaid.map(|disk| chain::chain(self.point().layout(), &disk.file));
        let mut chains = chains.collect::<Result<Vec<_>, _>>()?;
        chains.retain(|names| names.len() > BACKING_FILES_MAX);
        Ok(chains)
    }
}

pub(super) fn shorten(
    core: &Core,
    verifier: &mut Verifier,
    long_chains: &[Vec<String>],
    progress: Progress<'_>,
) -> Result<(), Refusal> {
    let min_free = space::available(core.folder())? / 2;
    let shortened = long_chains.iter().try_for_each(|names| {
        let mut progress = |bytes| progress(bytes).and_then(|()| require_free_space(core, min_free));
        let (folded, below) = names.split_at(names.len() + 1 - BACKING_FILES_MAX);
        let draft = write_folded(core.layout(), folded, &below[0], None, &mut progress)?.complete()?;
        core.shared.abort_running_copies();
        verifier.replace_layer(core, &folded[0], &draft)
    });
    verifier.record_stamps(core).and(shortened)
}

fn require_free_space(core: &Core, min_free: u64) -> Result<(), Refusal> {
    if space::available(core.folder())? >= min_free {
        return Ok(());
    }
    let message =
        format!("shortening the backing chain needs more than half of the {} of free space", format_size(2 * min_free));
    Err(Refusal::new(Class::Refused, codes::NO_ROOM, message)
        .remedy("if the VM does not start, free up space on the replica's storage"))
}
