//! Prunes the recovery points of a failed-over VM to free disk space for the VM, whose images have the same data.
//!
//! The newest such point contains all of the VM's writes, so it is pruned too. In its place, the last remaining point
//! is listed again with its original time, so that no sequence number is reused. All functions perform blocking I/O.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

use landfall_proto::Refusal;
use landfall_proto::model::{HoldReason, PointName};

use crate::folder::chains::chain::chain;
use crate::folder::core::Core;
use crate::folder::manifest::PointEntry;

/// Identifies the recovery points that were made of a VM after it failed over.
#[derive(Clone, Copy, Debug)]
pub struct OwnPoints {
    /// The sequence number of the first point since the failover.
    pub first: u64,
    /// The sequence number of the first point since the VM was last started from a point.
    pub fork: u64,
    /// The point from which the VM was last started.
    pub start: PointName,
}

/// The recovery points that can be pruned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surplus {
    /// The sequence numbers, oldest first.
    pub points: Vec<u64>,
    /// The disk space used only by these points and by the parts (batches) on top of them.
    pub bytes: u64,
}

pub(super) fn surplus(core: &Core, own_points: OwnPoints) -> Result<Surplus, Refusal> {
    let is_unheld = |point: &&PointEntry| {
        let holds = core.shared.holds(point.sequence);
        // A running VM matters more than the point before a resync of its own images.
        let is_minor = |reason| matches!(reason, HoldReason::Journal | HoldReason::Replaced);
        point.sequence >= own_points.first && holds.iter().all(|hold| is_minor(hold.reason))
    };
    let (mut prunable, held): (Vec<_>, Vec<_>) = core.manifest.points.iter().partition(is_unheld);
    let needed = chain_files(core, &held)?;
    prunable.retain(|point| point.disks.iter().any(|disk| !needed.contains(&disk.file)));
    let points = prunable.iter().map(|point| point.sequence).collect();
    prunable.extend(core.last_part());
    let size = |name: &String| core.layout().path(name).metadata().map_or(0, |file| 512 * file.blocks());
    let bytes = chain_files(core, &prunable)?.difference(&needed).map(size).sum();
    Ok(Surplus { points, bytes })
}

fn chain_files(core: &Core, points: &[&PointEntry]) -> Result<BTreeSet<String>, Refusal> {
    let mut layers = BTreeSet::new();
    for disk in points.iter().flat_map(|point| &point.disks) {
        layers.extend(chain(core.layout(), &disk.file)?);
    }
    Ok(layers)
}
