//! Frees the disk space of expired recovery points without waiting for the next change set. Performs blocking I/O.

use std::collections::BTreeSet;
use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;

use super::ReplicaStore;
use super::chains::chain::chain;
use super::layout::Layout;
use super::leftover::manifest_of;
use super::trail::Trail;

/// Removes expired points from the manifest of `store`, so that their files can be merged.
pub fn expire_points(store: &mut ReplicaStore) -> Result<(), Refusal> {
    if store.applying.is_some() || !store.overwritten.is_empty() {
        return Ok(());
    }
    store.detect_external_changes()?;
    store.apply_retention()
}

/// Returns the maximum bytes that merges can free in the replica `folder` of `vm`: the size of the overlays up to its
/// oldest retained point. `is_held` tells whether the site retains a point. Does not need an open store.
pub fn mergeable_bytes(folder: &Path, vm: VmId, is_held: impl Fn(u64) -> bool) -> u64 {
    let Some(manifest) = manifest_of(folder, vm) else { return 0 };
    let bases: BTreeSet<u64> = Trail::of(folder).legs.iter().map(|leg| leg.base).collect();
    let (held, others): (Vec<_>, Vec<_>) =
        manifest.points.iter().partition(|point| bases.contains(&point.sequence) || is_held(point.sequence));
    let hourly = others.into_iter().rev().filter(|point| point.stays).take(manifest.recovery_points.into());
    let oldest = held.into_iter().chain(hourly).chain(manifest.newest()).min_by_key(|point| point.sequence);
    let layout = Layout::new(folder);
    let chains = oldest.into_iter().flat_map(|point| &point.disks).filter_map(|disk| chain(&layout, &disk.file).ok());
    let overlays = chains.flat_map(|names| names.into_iter().rev().skip(1));
    overlays.filter_map(|name| layout.path(&name).metadata().ok()).map(|file| file.len()).sum()
}
