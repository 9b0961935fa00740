//! Synchronizes the image formats of replicated VMs between this node's VM service and the committed state.
//!
//! A guest can forge an image header. Reported formats are therefore trusted only after the service has received the
//! VM's committed formats, which it lacks if the VM has just arrived on this host.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::feature;
use landfall_proto::id::{DiskFormat, DiskTarget, VmId};
use landfall_proto::level::Form;
use landfall_proto::model::Command;
use landfall_proto::{Class, Code, Refusal};
use landfall_vm::attach::status::VmServiceStatus;
use landfall_vm::service::{KnownImage, VmRole};
use parking_lot::Mutex;

use crate::decide::send::disk_format::{committed, is_misread, unrecorded};
use crate::node::Node;

/// The committed formats that the VM service has accepted. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Retained(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// The process ID of the VM service. A restarted service must be sent all formats again.
    pid: u32,
    /// Each VM's accepted formats, and whether a report has arrived since. The first report may predate the formats.
    images: BTreeMap<VmId, (Vec<KnownImage>, bool)>,
    busy: bool,
}

/// The formats to send to the VM service and to commit after a report.
#[derive(Default)]
struct News {
    retain: Vec<(VmId, Vec<KnownImage>)>,
    record: Vec<(VmId, BTreeMap<DiskTarget, DiskFormat>)>,
}

/// Clears the `busy` flag on drop.
struct Busy(Retained);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.0.lock().busy = false;
    }
}

/// Flags reported VMs whose images were read in the wrong format, and spawns a task that supplies missing formats to
/// the VM service and the committed state.
pub fn follow(node: &Node, status: &mut VmServiceStatus) {
    let retained = node.vms.retained.clone();
    let news = judge(node, &mut retained.0.lock(), status);
    if (news.retain.is_empty() && news.record.is_empty()) || std::mem::replace(&mut retained.0.lock().busy, true) {
        return;
    }
    let (node, busy) = (node.clone(), Busy(retained));
    node.tasks.clone().spawn(async move {
        carry_out(&node, news).await;
        drop(busy);
    });
}

fn judge(node: &Node, retained: &mut Inner, status: &mut VmServiceStatus) -> News {
    let (state, mut news) = (node.state(), News::default());
    if retained.pid != status.pid {
        (retained.pid, retained.images) = (status.pid, BTreeMap::new());
    }
    for report in status.vms.iter_mut().filter(|report| report.role == VmRole::Primary) {
        let id = report.vm.id;
        let primary = state.primaries.get(&id);
        let known = primary.map(committed).unwrap_or_default();
        let counts = match retained.images.get_mut(&id) {
            Some((before, reported)) if *before == known => std::mem::replace(reported, true),
            None if known.is_empty() => true,
            _ => {
                news.retain.push((id, known.clone()));
                false
            }
        };
        if !counts && is_misread(report, &known) {
            report.fault.get_or_insert_with(not_read_yet);
        }
        let sent = primary
            .filter(|primary| counts && primary.sender == Some(node.me) && state.level >= feature::IMAGE_FORMATS);
        let formats = sent.map(|primary| unrecorded(primary, report)).filter(|formats| !formats.is_empty());
        news.record.extend(formats.map(|formats| (id, formats)));
    }
    news
}

async fn carry_out(node: &Node, news: News) {
    let Ok(service) = node.vms.service() else { return };
    for (vm, images) in news.retain {
        match service.retain_formats(vm, &images).await {
            Ok(()) => _ = node.vms.retained.0.lock().images.insert(vm, (images, false)),
            Err(refusal) => {
                tracing::debug!(%vm, %refusal, "the VM service does not accept the recorded formats of the images")
            }
        }
    }
    for (vm, formats) in news.record {
        if let Err(refusal) = node.proposer.commit(Command::RecordFormats { form: Form, vm, formats }).await {
            tracing::debug!(%vm, %refusal, "the formats of the disks are not committed yet");
        }
    }
}

fn not_read_yet() -> Refusal {
    let message = "the VM is new on this host, and its disk images have not been checked yet";
    Refusal::new(Class::Failed, Code::NotMeasured.word(), message).field("disk").remedy("try again in a second")
}
