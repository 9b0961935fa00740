//! Begins the bitmaps of a failed-over VM before its first start, so that its first cycle reads only what it has written.
//!
//! No other image gets a bitmap while its VM is off: `qemu-img` locks it, and a start in that moment would fail.

use landfall_proto::Refusal;
use landfall_replica::image::{links, qemu};

use super::marks::{OURS, Recorded, layers};
use crate::aside::blocking;
use crate::instant::Mark;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::{DomainState, Host};
use crate::service::VmRole;

/// Gives each empty overlay among `found` a bitmap that `mark` names. Does nothing for any other VM.
pub(in crate::libvirt) async fn begin_bitmaps(
    host: &Host,
    seen: &DomainState,
    found: Vec<DiskImage>,
    mark: Mark,
) -> Result<(), Refusal> {
    let domain = &seen.domain;
    if domain.role != VmRole::FailedOver || domain.run.is_some() || !domain.marks.is_empty() {
        return Ok(());
    }
    let checkpoint = format!("{OURS}{}-{}", host.node, host.numbers.next()?);
    let recorded = blocking(move || {
        let is_new = |found: &&DiskImage| found.tracked && found.layers.len() > 1 && links::is_empty(&found.image.path);
        let overlays: Vec<&DiskImage> = found.iter().filter(is_new).collect();
        for overlay in &overlays {
            qemu::change(&["bitmap", "--add", "-f", "qcow2"], &overlay.image.path, &checkpoint)?;
        }
        // Only an overlay that is still empty has had no write before its bitmap.
        let disks = overlays.into_iter().filter(is_new).map(layers).collect();
        Ok(Recorded { mark, checkpoint, disks, in_memory: Default::default(), shared: false, stamp: None })
    })
    .await?;
    if !recorded.disks.is_empty() {
        host.write_marks(domain.id, seen.persistent, false, &[recorded]).await?;
    }
    Ok(())
}
