//! Validates the dirty bitmaps of marks that were set while the VM was off.
//!
//! No bitmap can be added to a stopped VM, so such a mark shares an earlier mark's bitmap. That is valid only while the
//! bitmap has every bit that it had at the mark: an image restored from a backup has the bitmap, but not later writes.
//! The dirty ranges at the mark are too large for the VM's metadata, so they are saved in a local file. Without that
//! file, the disks are resynced.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use landfall_proto::id::VmId;
use landfall_replica::image::{Export, Source};

use super::marks::MarkRecord;
use crate::aside::aside;
use crate::instant::View;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::Host;

/// The maximum number of ranges saved per disk, about 6 MB of JSON.
const MAX_RANGES: usize = 1 << 18;
/// The directory of the saved ranges, within the service's private directory.
pub(in crate::libvirt) const RANGES_DIR: &str = "covered";

/// The dirty byte ranges of each disk.
pub(in crate::libvirt) type DirtyRanges = BTreeMap<String, Vec<Range<u64>>>;

fn ranges_file(host: &Host, vm: VmId) -> PathBuf {
    host.private_dir.join(RANGES_DIR).join(format!("{vm}.json"))
}

fn mark_key(mark: &MarkRecord) -> String {
    format!("{} {}", mark.mark.0, mark.checkpoint)
}

async fn load_ranges(host: &Host, vm: VmId) -> BTreeMap<String, DirtyRanges> {
    let file = ranges_file(host, vm);
    aside(move || serde_json::from_slice(&fs::read(file).ok()?).ok()).await.ok().flatten().unwrap_or_default()
}

/// Queries the dirty ranges from the NBD servers of `views`. Omits disks whose changes are unknown.
pub(in crate::libvirt) async fn dirty_ranges(views: &[View], disks: &[DiskImage]) -> DirtyRanges {
    let export = |view: &View| {
        let bytes = disks.iter().find(|disk| disk.image.target == view.target)?.image.bytes;
        let changed = Some(view.changed.clone()?);
        Some((
            view.target.to_string(),
            Export { socket: view.socket.clone(), name: view.export.clone(), changed },
            bytes,
        ))
    };
    let exports: Vec<(String, Export, u64)> = views.iter().filter_map(export).collect();
    let query = |(disk, export, bytes)| Some((disk, Source::view(&export, bytes).ok()?.changed().ok()??));
    aside(move || exports.into_iter().filter_map(query).collect()).await.unwrap_or_default()
}

/// Disables change tracking for each view whose `current` ranges do not include those saved for the mark `since`.
pub(in crate::libvirt) async fn verify(
    host: &Host,
    vm: VmId,
    since: &MarkRecord,
    current: &DirtyRanges,
    views: &mut [View],
) {
    let saved = load_ranges(host, vm).await.remove(&mark_key(since)).unwrap_or_default();
    for view in views {
        let both = saved.get(view.target.as_str()).zip(current.get(view.target.as_str()));
        view.changed.take_if(|_| !both.is_some_and(|(saved, current)| covers_all(current, saved)));
    }
}

/// Saves the dirty ranges for `mark`, and drops those of marks that are not `kept`. The file is not synced, because
/// losing it only causes a resync.
pub(in crate::libvirt) async fn save_ranges(
    host: &Host,
    vm: VmId,
    mark: &MarkRecord,
    mut ranges_by_disk: DirtyRanges,
    kept: &[MarkRecord],
) {
    let (mut ranges_by_mark, file) = (load_ranges(host, vm).await, ranges_file(host, vm));
    ranges_by_mark.retain(|key, _| kept.iter().any(|kept| mark_key(kept) == *key));
    ranges_by_disk.retain(|_, ranges| ranges.len() <= MAX_RANGES);
    ranges_by_mark.insert(mark_key(mark), ranges_by_disk);
    let write = move || {
        file.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(file, serde_json::to_vec(&ranges_by_mark)?)
    };
    if let Ok(Err(error)) = aside(write).await {
        tracing::warn!(%vm, %error, "cannot save the dirty bitmap state; the VM's disks will be resynced automatically");
    }
}

/// Deletes the saved ranges of a VM that no longer has a shared mark.
pub(in crate::libvirt) fn delete_ranges(host: &Host, vm: VmId) {
    _ = fs::remove_file(ranges_file(host, vm));
}

/// Returns true if each of `parts` is within one range of `all`, which must be sorted and non-adjacent.
fn covers_all(all: &[Range<u64>], parts: &[Range<u64>]) -> bool {
    parts.iter().all(|part| {
        all.get(all.partition_point(|range| range.end < part.end)).is_some_and(|range| range.start <= part.start)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dirty_range_superset_check_fails_if_any_range_is_not_fully_covered() {
        let all = [0..10, 20..30];
        assert!(covers_all(&all, &[]) && covers_all(&all, &all) && covers_all(&all, &[2..4, 29..30]));
        for lost in [5..11, 19..21, 5..25, 30..31] {
            assert!(!covers_all(&all, &[0..1, lost.clone()]), "{lost:?}");
        }
    }
}
