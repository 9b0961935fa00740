//! Propagates changes to a replicated VM's disks, network adapters or launch command.
//!
//! The replica's cluster is notified first. Then this cluster commits the change, and the sender continues with the new
//! specification. A grown disk is grown in the replica, an added disk is copied before the next recovery point, and a
//! removed disk is omitted from later points. Older points keep their disks. A smaller disk is copied like an added
//! one if it has replaced its namesake. If that has only shrunk, the sender reports an error with a remedy.

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::{Command, DiskSpec, Primary, VmSpec};
use landfall_replica::image::MIN_DISK_BYTES;
use landfall_store::State;

use super::{Senders, failed_over};
use crate::codes;
use crate::decide::send::disk_size;
use crate::send::destination::Destination;
use crate::send::source::baseline::format_change_error;
use crate::send::source::unsupported_disks;

impl Senders {
    /// Propagates layout changes of the VMs that this node replicates, in one task per VM.
    pub(super) fn reconcile_layouts(&self, state: &State) {
        let node = self.node();
        for primary in state.vms.primaries.values().filter(|primary| primary.sender == Some(node.me)) {
            let vm = primary.vm.id;
            let can_commit = can_change_layout(state, primary);
            let Some(report) = node
                .vms
                .vm(vm)
                .filter(|report| can_commit && unsupported_disks::blocking_error(primary, report).is_none())
            else {
                continue;
            };
            let unsent = unsupported_disks::unsent_disks(primary, &report);
            let current = report.vm.without(&unsent);
            let replacements = self.sender_folder(vm).smaller_replacements.lock().clone();
            let is_unsupported = has_shrunk_disk(&primary.vm, &current, &replacements)
                || format_change_error(&primary.vm, &current).is_some();
            if current == primary.vm || current.disks.is_empty() || is_unsupported || !self.try_begin_commit(vm) {
                continue;
            }
            let (this, primary) = (self.clone(), primary.clone());
            node.tasks.spawn(async move {
                let result = this.commit_supported_layout(&primary, current).await;
                if this.layout_errors.record(vm, &result)
                    && let Err(refusal) = result
                {
                    let message = format!(
                        "the change to the disk layout of {} is not replicated yet: {refusal}",
                        primary.vm.name
                    );
                    this.node().events.record(Happening::warning("disks_not_followed", message).vm(vm));
                }
                this.end_commit(vm);
            });
        }
    }

    /// Returns the reason why a newly added disk of `vm` is not replicated, if there is such a disk.
    pub(crate) fn skipped_disk_error(&self, vm: VmId) -> Option<Refusal> {
        let (state, report) = (self.node().state(), self.node().vms.vm(vm)?);
        let primary = state.vm(vm).sending()?;
        let has_new = report.vm.disks.iter().any(|disk| unsupported_disks::is_new(&primary, &disk.target));
        let too_large = match Destination::from_primary(&state, &primary) {
            Destination::LocalReplica => failed_over::oversized_new_disks(&primary, &report).into_values().next(),
            Destination::Peer(_) | Destination::ThirdSite(..) => {
                self.layout_errors.disk_size_error(vm).filter(|_| has_new)
            }
        };
        unsupported_disks::skip_reason(&primary, &report).or(too_large)
    }

    /// Commits the `current` layout without any new disks of unsupported size, so that they do not block other changes.
    async fn commit_supported_layout(&self, primary: &Primary, mut current: VmSpec) -> Result<(), Refusal> {
        let mut skip_result = Ok(());
        while current != primary.vm && !current.disks.is_empty() {
            let new_disks = current.disks.iter().filter(|disk| disk_bytes(&primary.vm, &disk.target).is_none());
            let suspect_disk =
                new_disks.max_by_key(|disk| if disk.bytes < MIN_DISK_BYTES { u64::MAX } else { disk.bytes }).cloned();
            match (self.commit_layout(primary, &current).await, suspect_disk) {
                (Err(refusal), Some(suspect_disk)) if refusal.code == codes::DISK_SIZE => {
                    current = current.without(&[suspect_disk.target]);
                    skip_result = Err(refusal);
                }
                (result, _) => return result.and(skip_result),
            }
        }
        skip_result
    }

    async fn commit_layout(&self, primary: &Primary, current: &VmSpec) -> Result<(), Refusal> {
        disk_size::check_limits(&current.disks)?;
        self.place(&primary.to, current, primary.frequency, primary.recovery_points).await?;
        self.node().proposer.commit(Command::Reshape(Box::new(current.clone()))).await?;
        if let Some(phrases) = describe_changes(&primary.vm, current) {
            let event = Happening::info("disks_changed", format!("disks of {}: {phrases}", current.name));
            self.node().events.record(event.vm(current.id).node(&self.node().name));
        }
        Ok(())
    }
}

/// Returns true if changes to the disks of `primary` are committed now. A planned failover waits for them, so they are
/// while it prepares.
pub(super) fn can_change_layout(state: &State, primary: &Primary) -> bool {
    let vm = primary.vm.id;
    primary.rivals.is_empty()
        && primary.stopped.is_none()
        && !state.vm(vm).is_released()
        && !state.vm(vm).inbound().is_some()
}

fn disk_bytes(vm: &VmSpec, target: &DiskTarget) -> Option<u64> {
    vm.disks.iter().find(|disk| disk.target == *target).map(|disk| disk.bytes)
}

fn has_shrunk_disk(before: &VmSpec, current: &VmSpec, replacements: &[DiskSpec]) -> bool {
    current
        .disks
        .iter()
        .filter(|disk| !replacements.contains(disk))
        .any(|disk| disk_bytes(before, &disk.target).is_some_and(|before| disk.bytes < before))
}

/// Describes the added, grown and removed disks, or returns `None` if there are none.
fn describe_changes(before: &VmSpec, current: &VmSpec) -> Option<String> {
    let mut phrases = Vec::new();
    for disk in &current.disks {
        match disk_bytes(before, &disk.target) {
            None => phrases.push(format!("{} was added", disk.target)),
            Some(bytes) if bytes > disk.bytes => {
                phrases.push(format!("{} was replaced by a smaller disk", disk.target))
            }
            Some(bytes) if bytes != disk.bytes => {
                phrases.push(format!("{} has grown from {bytes} to {} bytes", disk.target, disk.bytes));
            }
            Some(_) => {}
        }
    }
    for disk in before.disks.iter().filter(|disk| disk_bytes(current, &disk.target).is_none()) {
        phrases.push(format!("{} was removed", disk.target));
    }
    (!phrases.is_empty()).then(|| phrases.join(", "))
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::VmId;
    use landfall_proto::model::{Launch, LaunchImage};

    use super::*;

    fn vm(disks: &[(&str, u64)]) -> VmSpec {
        let disk = |(target, bytes): &(&str, u64)| DiskSpec { target: target.parse().unwrap(), bytes: *bytes };
        VmSpec {
            id: VmId(uuid::Uuid::from_u128(7)),
            name: "web".parse().unwrap(),
            disks: disks.iter().map(disk).collect(),
            adapters: Vec::new(),
            launch: Default::default(),
        }
    }

    #[test]
    fn disk_layout_changes_are_described_and_shrinking_is_detected() {
        let before = vm(&[("vda", 100), ("vdb", 50)]);
        assert_eq!(describe_changes(&before, &before), None);
        let now = vm(&[("vda", 200), ("vdc", 10)]);
        assert_eq!(
            describe_changes(&before, &now).unwrap(),
            "vda has grown from 100 to 200 bytes, vdc was added, vdb was removed"
        );
        let smaller = vm(&[("vda", 99)]);
        assert!(!has_shrunk_disk(&before, &now, &[]) && has_shrunk_disk(&before, &smaller, &[]));
        assert!(!has_shrunk_disk(&before, &smaller, &smaller.disks));
        assert_eq!(now.without(&["vda".parse().unwrap()]), vm(&[("vdc", 10)]));
    }

    #[test]
    fn raw_image_changing_format_at_the_same_path_requires_administrator_action() {
        let with = |path: &str, raw| {
            let image = LaunchImage { target: "vda".parse().unwrap(), path: path.to_owned(), raw };
            VmSpec { launch: Launch { command: vec!["qemu".to_owned()], images: vec![image] }, ..vm(&[("vda", 100)]) }
        };
        let refusal = format_change_error(&with("disk.img", true), &with("disk.img", false)).unwrap();
        assert!(refusal.remedy.unwrap().contains("landfall vm enable"), "{}", refusal.message);
        for (before, now) in [
            (with("disk.img", true), with("disk.img", true)),
            (with("disk.img", false), with("disk.img", true)),
            (with("disk.raw", true), with("disk.qcow2", false)),
            (vm(&[("vda", 100)]), with("disk.img", false)),
        ] {
            assert_eq!(format_change_error(&before, &now), None);
        }
    }
}
