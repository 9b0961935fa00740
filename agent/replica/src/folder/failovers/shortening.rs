//! Keeps the chain below a run's overlay short enough for libvirt. Everything blocks.
//!
//! Folds keep chains that short all the time. This is for one that they have not reached, as right after an upgrade.
//!
//! The file of the run's point is written anew, with the data of the overlays below it, and is then based on a lower file.
//! It shows the same disk as before. The points in between keep their files, as those beside a fork do.

use landfall_proto::{Class, Refusal};

use super::run::{RunFolder, run_name};
use crate::codes;
use crate::folder::chains::chain;
use crate::folder::reading::export::Progress;
use crate::folder::store::ReplicaStore;
use crate::image::room;

/// The most files below a run's overlay. A libvirt with json-c's default limit, such as 11.3, reads QEMU's description of
/// 25 files. The overlay takes one of them, a backup job one, and a snapshot of the operator's may take another.
pub(in crate::folder) const FILES_MOST: usize = 22;

impl RunFolder {
    /// Whether [`ReplicaStore::shorten_below`] may have something to do. It needs no lock of the store.
    pub fn may_have_long_chains(&self) -> bool {
        !self.long_chains().is_ok_and(|long| long.is_empty())
    }

    /// The files below each overlay that has too many, the topmost first.
    fn long_chains(&self) -> Result<Vec<Vec<String>>, Refusal> {
        let overlaid = self.point().entry().disks.iter().filter(|disk| self.image(&disk.target, false).exists());
        let chains = overlaid.map(|disk| chain::chain(self.point().layout(), &disk.file));
        let mut chains = chains.collect::<Result<Vec<_>, _>>()?;
        chains.retain(|names| names.len() > FILES_MOST);
        Ok(chains)
    }
}

impl ReplicaStore {
    /// Shortens the chains below the overlays of `run`, whose VM does not run yet. Repeating it is harmless.
    ///
    /// It gives up if `progress` refuses, or if half of the room that was free has gone. Other runs write beside it, and
    /// most versions of libvirt start a VM without this.
    pub fn shorten_below(&mut self, run: &RunFolder, progress: Progress<'_>) -> Result<(), Refusal> {
        let long = run.long_chains()?;
        if long.is_empty() || !self.shared.may_skip_points() {
            return Ok(());
        }
        self.refuse_overwritten()?;
        self.check_untouched()?;
        self.merging.abandon();
        self.shared.merge_later();
        let spared = room::available(self.folder())? / 2;
        let mut progress = |bytes| progress(bytes).and_then(|()| self.require_free(spared));
        let shortened = long.iter().try_for_each(|names| {
            let (folded, below) = names.split_at(names.len() + 1 - FILES_MOST);
            let draft = self.draft_fold(folded, &below[0], &mut progress)?;
            self.shared.outdate_listings();
            self.replace_layer(&folded[0], &draft)
        });
        self.record_stamps().and(shortened)?;
        // A change set that is being applied has files that no point lists yet.
        if self.applying.is_some() { Ok(()) } else { self.collect() }
    }

    /// Whether a run stands on a point, and its VM has yet to open the files.
    pub(in crate::folder) fn is_starting(&self) -> bool {
        let mut standing = self.runs.iter().filter(|(_, held)| held.pin.is_some());
        standing.any(|(id, held)| !self.layout().path(&run_name(*id, held.test)).join("started").exists())
    }

    fn require_free(&self, spared: u64) -> Result<(), Refusal> {
        if room::available(self.folder())? >= spared {
            return Ok(());
        }
        let message = format!(
            "shortening the backing chain needs more than half of the {} MiB of free space",
            (2 * spared) >> 20
        );
        Err(Refusal::new(Class::Refused, codes::NO_ROOM, message))
    }
}
