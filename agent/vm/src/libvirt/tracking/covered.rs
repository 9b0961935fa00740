//! What the bitmaps of a mark had recorded when the mark was set on a VM that was off.
//!
//! No bitmap can be begun then, so the mark shares an earlier one. That covers the changes since the mark only while it
//! has every bit that it had: an image that is restored from a copy has the bitmap too, but not the later writes. The
//! ranges are too many for the VM's metadata, and lie in a file of this node. Without it the disks are compared.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use landfall_proto::id::VmId;
use landfall_replica::image::{Export, Source};

use super::marks::Recorded;
use crate::aside::aside;
use crate::instant::View;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::Host;

/// The most ranges that are kept of a disk: 6 MB of text.
const RANGES_MAX: usize = 1 << 18;

/// What was written, by disk.
pub(in crate::libvirt) type Written = BTreeMap<String, Vec<Range<u64>>>;

fn file(host: &Host, vm: VmId) -> PathBuf {
    host.private.join("covered").join(format!("{vm}.json"))
}

fn key(mark: &Recorded) -> String {
    format!("{} {}", mark.mark.0, mark.checkpoint)
}

async fn load(host: &Host, vm: VmId) -> BTreeMap<String, Written> {
    let file = file(host, vm);
    aside(move || serde_json::from_slice(&fs::read(file).ok()?).ok()).await.ok().flatten().unwrap_or_default()
}

/// What the servers of `views` report as written. A disk of which that is not known is left out.
pub(in crate::libvirt) async fn written(views: &[View], found: &[DiskImage]) -> Written {
    let export = |view: &View| {
        let bytes = found.iter().find(|found| found.image.target == view.target)?.image.bytes;
        let changed = Some(view.changed.clone()?);
        Some((
            view.target.to_string(),
            Export { socket: view.socket.clone(), name: view.export.clone(), changed },
            bytes,
        ))
    };
    let exports: Vec<(String, Export, u64)> = views.iter().filter_map(export).collect();
    let ask = |(disk, export, bytes)| Some((disk, Source::view(&export, bytes).ok()?.changed().ok()??));
    aside(move || exports.into_iter().filter_map(ask).collect()).await.unwrap_or_default()
}

/// Takes the changes from each view whose bitmap lacks something that it had at `since`. It has `now`.
pub(in crate::libvirt) async fn verify(host: &Host, vm: VmId, since: &Recorded, now: &Written, views: &mut [View]) {
    let then = load(host, vm).await.remove(&key(since)).unwrap_or_default();
    for view in views {
        let both = then.get(view.target.as_str()).zip(now.get(view.target.as_str()));
        view.changed.take_if(|_| !both.is_some_and(|(then, now)| contains(now, then)));
    }
}

/// Keeps what was `written` at `mark`, and what is known of the marks that are `kept`. Nothing is synced: a file that
/// is lost costs a comparison.
pub(in crate::libvirt) async fn save(host: &Host, vm: VmId, mark: &Recorded, mut written: Written, kept: &[Recorded]) {
    let (mut all, file) = (load(host, vm).await, file(host, vm));
    all.retain(|known, _| kept.iter().any(|kept| key(kept) == *known));
    written.retain(|_, ranges| ranges.len() <= RANGES_MAX);
    all.insert(key(mark), written);
    let write = move || {
        file.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(file, serde_json::to_vec(&all)?)
    };
    if let Ok(Err(error)) = aside(write).await {
        tracing::warn!(%vm, %error, "cannot save the dirty bitmap state; the VM's disks will be resynced automatically");
    }
}

/// The VM has no such mark any more.
pub(in crate::libvirt) fn forget(host: &Host, vm: VmId) {
    _ = fs::remove_file(file(host, vm));
}

/// Whether each of `parts` lies within one of `all`, which are in order and do not touch.
fn contains(all: &[Range<u64>], parts: &[Range<u64>]) -> bool {
    parts
        .iter()
        .all(|part| all.get(all.partition_point(|one| one.end < part.end)).is_some_and(|one| one.start <= part.start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bitmap_that_has_lost_a_bit_covers_nothing() {
        let all = [0..10, 20..30];
        assert!(contains(&all, &[]) && contains(&all, &all) && contains(&all, &[2..4, 29..30]));
        for lost in [5..11, 19..21, 5..25, 30..31] {
            assert!(!contains(&all, &[0..1, lost.clone()]), "{lost:?}");
        }
    }
}
