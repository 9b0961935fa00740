//! Tells the destination which image each disk of a recovery point was read from, so that it can match disks across
//! points.

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::rewind::RewindRequest;
use landfall_proto::model::{ImageName, Primary, SeenDisk, StayStep};
use landfall_store::state::append_excluded_disks;
use landfall_vm::instant::Instant;
use landfall_vm::launching::is_disk_of_guest;

use crate::decide::vms::verb::stay_command;
use crate::node::{Node, replication::rewind};
use crate::send::destination::Destination;
use crate::send::source::SourceReader;

/// The disk identities to report to the destination.
#[derive(Clone, Debug)]
pub(crate) struct DiskAnnouncement {
    /// The guest's disks. Each replicated one is assumed to keep its data unless a scan shows that it was replaced.
    disks: Vec<SeenDisk>,
    /// Whether a disk was added or removed since the last announcement.
    has_changed_targets: bool,
    pub(super) is_sent: bool,
}

impl SourceReader {
    /// Updates the announcement from the disks of `instant`, and returns it if it has not been sent yet.
    pub(super) fn pending_announcement(&mut self, instant: &Instant) -> Option<&mut DiskAnnouncement> {
        let last = &mut self.announcement;
        let attached = self.node.vms.vm(self.primary.vm.id).map(|report| report.images).unwrap_or_default();
        let images = if instant.originals.is_empty() { &attached } else { &instant.originals };
        let identify = |target: &DiskTarget| {
            let image = images
                .iter()
                .find(|image| image.target == *target)
                .map(|image| ImageName::of(&image.path, image.bytes));
            SeenDisk { target: target.clone(), image, keeps_data: true }
        };
        let targets = self.primary.vm.disks.iter().map(|disk| &disk.target);
        let mut disks: Vec<SeenDisk> =
            targets.filter(|target| is_disk_of_guest(target.as_str())).map(identify).collect();
        if self.destination.is_peer() {
            // `Primary::excluded` would miss a disk that was just included, and is not in the specification yet.
            let excluded = attached.iter().filter(|image| {
                is_disk_of_guest(image.target.as_str())
                    && self.primary.vm.disks.iter().all(|disk| disk.target != image.target)
            });
            append_excluded_disks(&mut disks, excluded.map(|image| ImageName::of(&image.path, image.bytes)));
        }
        if last.as_ref().is_none_or(|last| last.disks != disks) {
            let has_changed_targets = last.as_ref().is_some_and(|last| {
                let is_pending = last.has_changed_targets && !last.is_sent;
                is_pending || !last.disks.iter().map(|disk| &disk.target).eq(disks.iter().map(|disk| &disk.target))
            });
            *last = Some(DiskAnnouncement { disks, has_changed_targets, is_sent: false });
        }
        last.as_mut().filter(|announcement| !announcement.is_sent)
    }
}

impl DiskAnnouncement {
    /// Announces the disks of point `sequence`. A failure is returned only if a disk was added, removed or replaced.
    /// Otherwise the point is safe to send, and the next cycle retries the announcement.
    pub(super) async fn send(
        &mut self,
        node: &Node,
        primary: &Primary,
        sequence: u64,
        replaced: &[DiskTarget],
    ) -> Result<(), Refusal> {
        let is_replaced = |disk: &SeenDisk| replaced.contains(&disk.target);
        let with_scan_result =
            |disk: &SeenDisk| SeenDisk { keeps_data: disk.keeps_data && !is_replaced(disk), ..disk.clone() };
        let disks: Vec<SeenDisk> = self.disks.iter().map(with_scan_result).collect();
        let is_needed = self.has_changed_targets || disks.iter().any(is_replaced);
        match announce_disks(node, primary, sequence, disks).await {
            Ok(()) => self.is_sent = true,
            Err(refusal) if is_needed => return Err(refusal),
            Err(refusal) => {
                tracing::debug!(vm = %primary.vm.name, %refusal, "the other site has not been told of the VM's disks yet")
            }
        }
        Ok(())
    }
}

pub(crate) async fn announce_disks(
    node: &Node,
    primary: &Primary,
    point: u64,
    disks: Vec<SeenDisk>,
) -> Result<(), Refusal> {
    let (state, vm) = (node.state(), primary.vm.id);
    if Destination::from_primary(&state, primary).is_peer() {
        return rewind::ask_replica_site(node, primary, RewindRequest::Disks(point, disks)).await.map(drop);
    }
    if state.vm(vm).are_new_disks(point, &disks) {
        node.proposer.commit(stay_command(vm, StayStep::Disks { point, seen: disks })).await?;
    }
    Ok(())
}
