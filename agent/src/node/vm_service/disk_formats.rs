//! Synchronizes the image formats of replicated VMs between this node's VM service and the committed state.
//!
//! A guest can forge an image header. Reported formats are therefore trusted only after the service has received the
//! VM's committed formats, which it lacks if the VM has just arrived on this host.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::{DiskFormat, DiskTarget, VmId};
use landfall_proto::model::Command;
use landfall_proto::{Class, Code, Refusal};
use landfall_vm::attach::status::VmServiceStatus;
use landfall_vm::service::{KnownImage, VmRole};
use parking_lot::Mutex;

use crate::decide::send::disk_format::{committed_images, has_format_mismatch, uncommitted_formats};
use crate::node::Node;

/// The committed formats that the VM service has accepted. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct RetainedFormats(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// The process ID of the VM service. A restarted service must be sent all formats again.
    pid: u32,
    /// Each VM's accepted formats, and whether the service has reported since it accepted them. The first such report
    /// may have been prepared earlier, so it is not trusted.
    images: BTreeMap<VmId, (Vec<KnownImage>, bool)>,
    busy: bool,
}

/// The formats to send to the VM service and to commit after a report.
#[derive(Default)]
struct FormatUpdates {
    to_send: Vec<(VmId, Vec<KnownImage>)>,
    to_commit: Vec<(VmId, BTreeMap<DiskTarget, DiskFormat>)>,
}

/// Clears the `busy` flag on drop.
struct BusyGuard(RetainedFormats);

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.0.lock().busy = false;
    }
}

/// Flags reported VMs whose images were read in the wrong format, and spawns a task that supplies missing formats to
/// the VM service and the committed state.
pub fn sync_formats(node: &Node, status: &mut VmServiceStatus) {
    let retained = node.vms.retained_formats.clone();
    let updates = plan_updates(node, &mut retained.0.lock(), status);
    if (updates.to_send.is_empty() && updates.to_commit.is_empty())
        || std::mem::replace(&mut retained.0.lock().busy, true)
    {
        return;
    }
    let (node, busy) = (node.clone(), BusyGuard(retained));
    node.tasks.clone().spawn(async move {
        apply_updates(&node, updates).await;
        drop(busy);
    });
}

fn plan_updates(node: &Node, retained: &mut Inner, status: &mut VmServiceStatus) -> FormatUpdates {
    let (state, mut updates) = (node.state(), FormatUpdates::default());
    if retained.pid != status.pid {
        (retained.pid, retained.images) = (status.pid, BTreeMap::new());
    }
    for report in status.vms.iter_mut().filter(|report| report.role == VmRole::Primary) {
        let id = report.vm.id;
        let primary = state.vm(id).primary();
        let committed = primary.map(committed_images).unwrap_or_default();
        let is_trusted = match retained.images.get_mut(&id) {
            Some((accepted, has_reported)) if *accepted == committed => std::mem::replace(has_reported, true),
            None if committed.is_empty() => true,
            _ => {
                updates.to_send.push((id, committed.clone()));
                false
            }
        };
        if !is_trusted && has_format_mismatch(report, &committed) {
            report.fault.get_or_insert_with(unchecked_images_error);
        }
        let local_primary = primary.filter(|primary| is_trusted && primary.sender == Some(node.me));
        let formats =
            local_primary.map(|primary| uncommitted_formats(primary, report)).filter(|formats| !formats.is_empty());
        updates.to_commit.extend(formats.map(|formats| (id, formats)));
    }
    updates
}

async fn apply_updates(node: &Node, updates: FormatUpdates) {
    let Ok(service) = node.vms.service() else { return };
    for (vm, images) in updates.to_send {
        match service.retain_formats(vm, &images).await {
            Ok(()) => _ = node.vms.retained_formats.0.lock().images.insert(vm, (images, false)),
            Err(refusal) => {
                tracing::debug!(%vm, %refusal, "the VM service does not accept the recorded formats of the images")
            }
        }
    }
    for (vm, formats) in updates.to_commit {
        if let Err(refusal) = node.proposer.commit(Command::RecordFormats { vm, formats }).await {
            tracing::debug!(%vm, %refusal, "the formats of the disks are not committed yet");
        }
    }
}

fn unchecked_images_error() -> Refusal {
    let message = "the VM is new on this host, and its disk images have not been checked yet";
    Refusal::new(Class::Failed, Code::NotMeasured.word(), message).field("disk").remedy("try again in a second")
}
