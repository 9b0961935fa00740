//! The point-in-time view of a running VM with no writes since its last mark. It needs no backup job.

use std::path::PathBuf;

use landfall_proto::id::VmId;
use roxmltree::Document;

use crate::instant::{Mark, View};
use crate::libvirt::daemon::virsh::CHANGE;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::{DomainState, Host};
use crate::libvirt::tracking::marks::MarkRecord;
use crate::libvirt::tracking::memory::MemoryBitmaps;

/// A point-in-time view without changes, with the state needed to close it.
#[derive(Debug)]
pub(in crate::libvirt) struct IdleInstant {
    vm: VmId,
    persistent: bool,
    since: MarkRecord,
    marks: Vec<MarkRecord>,
}

impl IdleInstant {
    /// Returns an idle view if QEMU has recorded no write to `disks`, and `None` in case of doubt. If any image stores
    /// its bitmap, the caller must first define the checkpoint of the mark `since` in libvirt.
    pub(in crate::libvirt) async fn detect(
        host: &Host,
        vm_state: &DomainState,
        since: &MarkRecord,
        disks: &[&DiskImage],
        memory: &MemoryBitmaps,
    ) -> Option<Self> {
        let (stored_disks, other_disks): (Vec<&DiskImage>, Vec<&DiskImage>) =
            disks.iter().partition(|disk| disk.tracked);
        let is_clean = other_disks.iter().all(|disk| memory.dirty_bytes(disk.image.target.as_str(), since) == Some(0));
        if !is_clean || since.stamp.is_none() || since.stamp != modification_stamp(disks.iter().copied()) {
            return None;
        }
        let vm = vm_state.domain.id;
        let command = ["checkpoint-dumpxml", &vm.to_string(), &since.checkpoint, "--size", "--no-domain"];
        let sizes =
            if stored_disks.is_empty() { String::new() } else { host.virsh.run(CHANGE, &command).await.ok()? };
        let is_idle = stored_disks.iter().all(|disk| is_unwritten(&sizes, disk.image.target.as_str()));
        is_idle.then(|| Self {
            vm,
            persistent: vm_state.persistent,
            since: since.clone(),
            marks: vm_state.domain.marks.clone(),
        })
    }

    /// Returns a placeholder view that reports `disk` as unchanged. No NBD server backs it.
    pub(in crate::libvirt) fn view(disk: &DiskImage) -> View {
        View { unchanged: true, ..View::new(disk.image.target.clone(), PathBuf::new(), String::new()) }
    }

    /// Closes the view. `marks` holds the mark to record and the one earlier mark to keep. The mark differs from the
    /// last one only if the VM's definition has changed, and then reuses the existing bitmaps, which were empty.
    pub(in crate::libvirt) async fn end(self, host: &Host, marks: Option<(Mark, Option<Mark>)>) {
        let Some((mark, keep)) = marks.filter(|(mark, _)| *mark != self.since.mark) else { return };
        let earlier_marks = self.marks.into_iter().filter(|old| Some(old.mark) == keep && old.mark != mark);
        let kept_marks: Vec<MarkRecord> =
            [MarkRecord { mark, ..self.since }].into_iter().chain(earlier_marks).collect();
        if let Err(failure) = host.write_marks(self.vm, self.persistent, true, &kept_marks).await {
            tracing::warn!(vm = %self.vm, %failure, "cannot save the dirty bitmap state; the VM's disks will be resynced automatically");
        }
    }
}

/// Returns the modification times of `disks`, or `None` if one is unknown. Shrinking and regrowing a disk loses data
/// without dirtying its bitmap, but updates this time. A raw volume, which QEMU cannot shrink, contributes its size.
pub(in crate::libvirt) fn modification_stamp<'a>(disks: impl Iterator<Item = &'a DiskImage>) -> Option<String> {
    let disk_stamp = |disk: &DiskImage| disk.modified.or(disk.in_memory.then_some(disk.image.bytes.into()));
    let times: Option<Vec<String>> = disks.map(|disk| Some(disk_stamp(disk)?.to_string())).collect();
    Some(times?.join(" "))
}

/// Returns true if the `checkpoint` XML reports no dirty bytes for `disk`. A broken bitmap reports no size.
fn is_unwritten(checkpoint: &str, disk: &str) -> bool {
    Document::parse(checkpoint).is_ok_and(|checkpoint| {
        let mut disks = checkpoint.descendants().filter(|node| node.has_tag_name("disk"));
        disks.any(|node| node.attribute("name") == Some(disk) && node.attribute("size") == Some("0"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_counts_as_unchanged_only_if_libvirt_checkpoint_reports_zero_dirty_bytes() {
        let checkpoint = "<domaincheckpoint><disks><disk name='vda' checkpoint='bitmap' size='0'/>\
                          <disk name='vdb' checkpoint='bitmap' size='65536'/><disk name='vdc' checkpoint='bitmap'/>\
                          </disks></domaincheckpoint>";
        let unwritten = ["vda", "vdb", "vdc", "vdd"].map(|disk| is_unwritten(checkpoint, disk));
        assert_eq!(unwritten, [true, false, false, false]);
        assert!(!is_unwritten("", "vda"));
    }
}
