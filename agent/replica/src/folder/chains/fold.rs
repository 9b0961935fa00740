//! Making one overlay of several that nothing lists: what the change sets between two points leave behind.
//!
//! The new overlay shows what the topmost of them did. It is written under a temporary name, synced, and takes that
//! one's name, so that whatever stands on it goes on to; nothing that exists is ever written into, and a crash leaves
//! the old files or the new one. Which are folded when is [`folding`]: each byte is written again a few times between
//! two points, however many change sets there are. What a pin may read is left alone until it is dropped.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};

use super::chain::{self, Copied, Overlay, OwnClusters};
use super::folding;
use crate::folder::layout::Layout;
use crate::folder::manifest::{POINTS_MAX, PointEntry};
use crate::folder::reading::export::Progress;
use crate::folder::store::ReplicaStore;
use crate::image::durable::{self, fault};
use crate::image::source::{Layers, Readable};

impl ReplicaStore {
    /// Folds what lies between listed points, as far as it is due and no pin reads it.
    pub(in crate::folder) fn fold(&mut self) -> Result<(), Refusal> {
        let newest = self.manifest.newest().map(|point| point.sequence);
        let mut head: BTreeSet<String> = self.files_of(|point| Some(point.sequence) == newest).collect();
        // Above the points from before a failover, a chain has no room for overlays that wait to be folded.
        if self.manifest.points.len() + folding::FOLD_MOST >= POINTS_MAX - 2 {
            head.clear();
        }
        self.fold_between(&head, |sequence| self.shared.is_read(sequence))
    }

    /// Gives back the room of blocks that a later change set has superseded, for a failover that is about to begin. Only
    /// a point whose files are open stays as it is.
    pub fn fold_superseded(&mut self) -> Result<(), Refusal> {
        if self.applying.is_some() {
            return Ok(());
        }
        self.check_untouched()?;
        self.fold_between(&BTreeSet::new(), |sequence| self.shared.is_open(sequence))?;
        self.collect()?;
        self.record_stamps()
    }

    /// More change sets are to come above the files `head`, so what is below them is folded only when that is due.
    fn fold_between(&self, head: &BTreeSet<String>, is_read: impl Fn(u64) -> bool) -> Result<(), Refusal> {
        let listed: BTreeSet<String> = self.files_of(|_| true).collect();
        let mut read = BTreeSet::new();
        for file in self.files_of(|point| is_read(point.sequence)) {
            read.extend(chain::chain(self.layout(), &file)?);
        }
        for file in &listed {
            let names = chain::chain(self.layout(), file)?;
            let between =
                names.iter().skip(1).take_while(|name| !listed.contains(*name) && !read.contains(*name)).count();
            // A base is never folded: it is what the oldest point is settled into.
            let between = between.min(names.len().saturating_sub(2));
            if between == 0 {
                continue;
            }
            if head.contains(file) {
                let sizes = names[1..=between].iter().map(|name| self.size(name)).collect::<Result<Vec<_>, _>>()?;
                if let Some(count) = folding::fold(&sizes) {
                    self.fold_layers(&names[1..=count], &names[1 + count])?;
                }
            } else if !read.contains(file) {
                self.fold_layers(&names[..=between], &names[1 + between])?;
            }
        }
        Ok(())
    }

    /// Refuses where nothing can be built upon the newest point: a chain that cannot be followed, or is too deep.
    pub(in crate::folder) fn check_depth(&self) -> Result<(), Refusal> {
        for disk in self.manifest.newest().iter().flat_map(|point| &point.disks) {
            let depth = chain::chain(self.layout(), &disk.file)?.len();
            if depth >= POINTS_MAX {
                let message = format!("disk {} is {depth} overlays deep", disk.target);
                return Err(Refusal::new(Class::Failed, "too_many_points", message)
                    .remedy("check with `landfall vm show` why older points are not merged"));
            }
        }
        Ok(())
    }

    fn files_of(&self, which: impl Fn(&PointEntry) -> bool) -> impl Iterator<Item = String> {
        let points = self.manifest.points.iter().filter(|point| which(point));
        points.flat_map(|point| point.disks.iter().map(|disk| disk.file.clone())).collect::<Vec<_>>().into_iter()
    }

    fn size(&self, name: &str) -> Result<u64, Refusal> {
        let path = self.layout().path(name);
        Ok(std::fs::metadata(&path).map_err(|error| fault("inspect", &path, &error))?.len())
    }

    /// Replaces `layers`, which follow each other with the topmost first, by one overlay over `below`.
    fn fold_layers(&self, layers: &[String], below: &str) -> Result<(), Refusal> {
        let Some(top) = layers.first() else { return Ok(()) };
        let folded = self.draft_fold(layers, below, &mut |_| Ok(()))?;
        self.replace_layer(top, &folded)
    }

    /// Writes that overlay under a temporary name, which it gives. A refusal of `progress` leaves no file.
    pub(in crate::folder) fn draft_fold(
        &self,
        layers: &[String],
        below: &str,
        progress: Progress<'_>,
    ) -> Result<PathBuf, Refusal> {
        let layout = self.layout();
        let folded = write_folded(layout, layers, below, None, progress).and_then(Overlay::complete);
        // On a full storage, the part that was written would take the last room.
        folded.inspect_err(|_| _ = durable::remove(&durable::temporary(&layout.path(&layers[0]))))
    }

    /// Gives the file `draft` the name of `layer`.
    pub(in crate::folder) fn replace_layer(&self, layer: &str, draft: &Path) -> Result<(), Refusal> {
        let _names = self.shared.renaming();
        durable::rename(draft, &self.layout().path(layer))?;
        durable::sync_folder(self.layout().folder())
    }
}

/// Content that takes the place of what a layer has.
pub(in crate::folder) struct Patch {
    /// Where in the disk: the start of a leaf.
    pub(in crate::folder) offset: u64,
    pub(in crate::folder) data: Vec<u8>,
}

impl Patch {
    fn end(&self) -> u64 {
        self.offset + self.data.len() as u64
    }
}

/// Begins an overlay over `below` that shows what `layers` do, with `patch` in place of what it covers, which is not
/// read and need not be theirs: tables that are damaged may have lost it.
pub(in crate::folder) fn write_folded(
    layout: &Layout,
    layers: &[String],
    below: &str,
    patch: Option<&Patch>,
    progress: Progress<'_>,
) -> Result<Overlay, Refusal> {
    let view = Layers::open(&layout.path(&layers[0]))?;
    let own = layers.iter().map(|name| OwnClusters::open(&layout.path(name))).collect::<Result<Vec<_>, _>>()?;
    let overlay = Overlay::create(layout, &layers[0], below, view.bytes())?;
    let mut at = 0;
    while at < view.bytes() {
        if let Some(patch) = patch.filter(|patch| patch.offset == at) {
            overlay.write(at, &patch.data)?;
            at = patch.end();
            continue;
        }
        let stop = patch.map(|patch| patch.offset).filter(|start| *start > at);
        let (mut found, mut until) = (false, stop.unwrap_or(view.bytes()));
        for layer in &own {
            let (own, end) = layer.run_at(at)?;
            (found, until) = (found | own, until.min(end));
        }
        if found {
            chain::copy_range(layout, &view, at..until, &mut |at, stretch| match stretch {
                Copied::Data(data) => progress(at).and_then(|()| overlay.write(at, data)),
                Copied::Zeroes(length) => overlay.zero(at, length),
            })?;
        }
        at = until.max(at);
    }
    Ok(overlay)
}
