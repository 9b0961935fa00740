//! The verification state ("proofs") of a replica: when each point was last verified, the damage found, and the file
//! stamps as this store last saw them.
//!
//! The state describes these particular files, so it is stored separately and never copied to another node. Losing it
//! loses no point: the files are simply verified again.

use std::collections::BTreeMap;
use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use serde::{Deserialize, Serialize};

use crate::folder::chains::chain;
use crate::folder::layout::{Layout, PROOFS};
use crate::folder::manifest::{Manifest, PointEntry, hex};
use crate::image::durable;
use crate::image::scan::skip::FileStamp;

/// Maximum damaged ranges recorded per point: enough for a diagnosis, and to repair a bad sector's damage.
/// Beyond it, each disk gets one range that covers the rest of its damage.
pub const RANGES_MAX: usize = 256;

/// The stamp of a file that the store itself is changing. No real file has it.
const BEING_WRITTEN: FileStamp = FileStamp { size: 0, device: 0, inode: 0, mtime_nanos: 0, ctime_nanos: 0 };

/// The verification state of a replica's files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proofs {
    /// The result for each point, by sequence number.
    points: BTreeMap<u64, Proof>,
    /// The stamp of each file that a listed point needs.
    stamps: BTreeMap<String, FileStamp>,
}

/// The verification result of one recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proof {
    #[serde(with = "hex")]
    root: Root,
    /// When the point was last read in full and found intact.
    pub verified_at: Option<UnixMillis>,
    /// The ranges that do not match their hashes.
    pub damage: Vec<Damage>,
    /// Whether the point's files may have changed since it was last verified. If so, it is verified again soon.
    pub suspect: bool,
}

/// A disk range that does not match the hashes of its recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Damage {
    /// The disk.
    pub disk: DiskTarget,
    /// The offset of the first damaged byte.
    pub start: u64,
    /// The offset just past the last damaged byte.
    pub end: u64,
}

impl std::fmt::Display for Damage {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "disk {}, bytes {} to {}", self.disk, self.start, self.end)
    }
}

impl Proofs {
    /// Loads the state from a replica's folder, or returns an empty state if unreadable. Performs blocking I/O.
    pub fn load(layout: &Layout) -> Self {
        let bytes = std::fs::read(layout.path(PROOFS)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Saves the state durably. Performs blocking I/O.
    pub fn save(&self, layout: &Layout) -> Result<(), Refusal> {
        durable::replace(&layout.path(PROOFS), &self.to_json())
    }

    /// Saves the state without syncing the folder. A power failure may bring back the previous state.
    pub fn save_lightly(&self, layout: &Layout) -> Result<(), Refusal> {
        durable::replace_whole(&layout.path(PROOFS), &self.to_json())
    }

    fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns the verification result of `point`, if any.
    pub fn of(&self, point: &PointEntry) -> Option<&Proof> {
        self.points.get(&point.sequence).filter(|proof| proof.root == point.root)
    }

    /// Returns the verification result of `point` for updating, creating an empty result if needed.
    pub fn of_mut(&mut self, point: &PointEntry) -> &mut Proof {
        let fresh = Proof { root: point.root, verified_at: None, damage: Vec::new(), suspect: false };
        let proof = self.points.entry(point.sequence).or_insert_with(|| fresh.clone());
        if proof.root != point.root {
            *proof = fresh;
        }
        proof
    }

    /// Drops the results of points that are no longer in `manifest`. If one was suspect, the next point becomes suspect,
    /// because it is built on the same data.
    pub fn trim(&mut self, manifest: &Manifest) {
        let suspects = self.points.iter().filter(|(_, proof)| proof.suspect).map(|(sequence, _)| *sequence);
        for unlisted in suspects.filter(|sequence| manifest.point(*sequence).is_none()).collect::<Vec<_>>() {
            if let Some(next) = manifest.points.iter().find(|point| point.sequence > unlisted) {
                self.of_mut(next).suspect = true;
            }
        }
        self.points.retain(|sequence, _| manifest.point(*sequence).is_some());
    }

    /// Updates the stamps of files whose ctime alone changed (owner, mode or label). Returns true if there were any.
    pub(in crate::folder) fn accept_relabeling(&mut self, layout: &Layout) -> bool {
        let mut changed = false;
        for (name, recorded) in &mut self.stamps {
            if let Ok(Some(current)) = FileStamp::of(&layout.path(name))
                && current != *recorded
                && current == (FileStamp { ctime_nanos: current.ctime_nanos, ..*recorded })
            {
                (*recorded, changed) = (current, true);
            }
        }
        changed
    }

    /// Notes that the store is about to write or replace the file `name`. Returns false if that is known already.
    pub(in crate::folder) fn announce_write(&mut self, name: &str) -> bool {
        self.stamps.insert(name.to_owned(), BEING_WRITTEN) != Some(BEING_WRITTEN)
    }

    /// Records the stamps that a crash has lost: those of new files, and of files whose write was announced. Returns true
    /// if there were any. Without any earlier stamp, nothing is known about the files, and none is accepted.
    pub(in crate::folder) fn accept_own_writes(
        &mut self,
        layout: &Layout,
        manifest: &Manifest,
    ) -> Result<bool, Refusal> {
        if self.stamps.is_empty() {
            return Ok(false);
        }
        let mut own = self.clone();
        own.stamp(layout, manifest)?;
        own.stamps.retain(|name, _| self.stamps.get(name).is_none_or(|stamp| *stamp == BEING_WRITTEN));
        let has_any = !own.stamps.is_empty();
        self.stamps.append(&mut own.stamps);
        Ok(has_any)
    }

    /// Records the current stamps of all files of the listed points. Returns the files that are changed or new.
    pub fn stamp(&mut self, layout: &Layout, manifest: &Manifest) -> Result<Vec<String>, Refusal> {
        let (mut current, mut changed) = (BTreeMap::new(), Vec::new());
        for disk in manifest.points.iter().flat_map(|point| &point.disks) {
            for name in chain_files(layout, &disk.file)? {
                if current.contains_key(&name) {
                    continue;
                }
                let Some(stamp) = FileStamp::of(&layout.path(&name))? else { continue };
                // A file system can get another device number whenever it is mounted.
                if self.stamps.get(&name).is_none_or(|old| *old != FileStamp { device: old.device, ..stamp }) {
                    changed.push(name.clone());
                }
                current.insert(name, stamp);
            }
        }
        self.stamps = current;
        Ok(changed)
    }
}

/// Returns the files in the chain of `name`, or only `name` if the chain is broken.
fn chain_files(layout: &Layout, name: &str) -> Result<Vec<String>, Refusal> {
    match chain::chain(layout, name) {
        Ok(names) => Ok(names),
        Err(_) if Path::new(&layout.path(name)).exists() => Ok(vec![name.to_owned()]),
        Err(refusal) => Err(refusal),
    }
}
