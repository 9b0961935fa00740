//! Disks that a replicated VM has gained, and that cannot be replicated. Its other disks are sent without them.

use landfall_proto::id::DiskTarget;
use landfall_proto::model::Primary;
use landfall_proto::{Class, Code, Refusal};
use landfall_vm::faults::{concerns, fault_of_sent};
use landfall_vm::service::VmReport;

use crate::codes;

/// Whether `disk` is neither sent nor excluded.
pub(crate) fn is_new(primary: &Primary, disk: &DiskTarget) -> bool {
    !primary.excluded.contains(disk) && primary.vm.disks.iter().all(|sent| sent.target != *disk)
}

/// The new disks of a VM that have a fault, and that fault.
fn faulty_new_disks(primary: &Primary, report: &VmReport) -> Option<(Vec<DiskTarget>, Refusal)> {
    let fault = fault_of_sent(report.fault.clone(), &primary.excluded, &primary.vm)?;
    // A disk that is still being measured is waited for.
    if Code::of(&fault) == Some(Code::NotMeasured) {
        return None;
    }

    let disks = report.vm.disks.iter().map(|disk| disk.target.clone());
    let disks: Vec<DiskTarget> = disks.filter(|disk| is_new(primary, disk) && concerns(&fault, disk)).collect();
    (!disks.is_empty()).then_some((disks, fault))
}

/// Why a new disk is left out, if one is. Points go on without it, which must not pass for healthy.
pub(crate) fn reason(primary: &Primary, report: &VmReport) -> Option<Refusal> {
    faulty_new_disks(primary, report).map(|(_, fault)| fault)
}

/// The disks that are not sent: those that are excluded, and those that are left out.
pub(crate) fn unsent(primary: &Primary, report: &VmReport) -> Vec<DiskTarget> {
    let left_out = faulty_new_disks(primary, report).map(|(disks, _)| disks).unwrap_or_default();
    [primary.excluded.clone(), left_out].concat()
}

/// What keeps the other disks from being sent.
pub(crate) fn fault_of_others(primary: &Primary, report: &VmReport) -> Option<Refusal> {
    fault_of_sent(report.fault.clone(), &unsent(primary, report), &primary.vm)
}

/// The obstacle to a move of a VM with a disk that is left out for this `reason`: the VM would arrive without it.
pub(crate) fn obstacle(primary: &Primary, reason: &Refusal) -> Refusal {
    let vm = primary.vm.id;
    let message = format!(
        "{} would move without a disk, because that disk is not replicated: {}",
        primary.vm.name, reason.message
    );
    Refusal::new(Class::Refused, codes::DISK_LEFT_OUT, message)
        .field("vm")
        .remedy(format!("repair or detach the disk, or exclude it with `landfall vm set {vm} --exclude DISK`"))
}
