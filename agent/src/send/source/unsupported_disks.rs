//! Identifies newly added disks that cannot be replicated. They are skipped, so that the VM's other disks remain
//! protected.

use landfall_proto::id::DiskTarget;
use landfall_proto::model::Primary;
use landfall_proto::{Class, Code, Refusal};
use landfall_vm::service::{VmReport, concerns, fault_of_sent};

use crate::codes;

/// Returns true if `disk` is neither replicated nor excluded.
pub(crate) fn is_new(primary: &Primary, disk: &DiskTarget) -> bool {
    !primary.excluded.contains(disk) && primary.vm.disks.iter().all(|sent| sent.target != *disk)
}

/// Returns the newly added disks that the VM's reported error concerns, together with that error.
fn faulty_new_disks(primary: &Primary, report: &VmReport) -> Option<(Vec<DiskTarget>, Refusal)> {
    let fault = fault_of_sent(report.fault.clone(), &primary.excluded, &primary.vm)?;
    // Wait for a disk that is still being measured instead of skipping it.
    if Code::of(&fault) == Some(Code::NotMeasured) {
        return None;
    }

    let disks = report.vm.disks.iter().map(|disk| disk.target.clone());
    let disks: Vec<DiskTarget> = disks.filter(|disk| is_new(primary, disk) && concerns(&fault, disk)).collect();
    (!disks.is_empty()).then_some((disks, fault))
}

/// Returns the reason why a new disk is skipped. Replication continues, but the VM must not be shown as healthy.
pub(crate) fn skip_reason(primary: &Primary, report: &VmReport) -> Option<Refusal> {
    faulty_new_disks(primary, report).map(|(_, fault)| fault)
}

/// Returns the disks that are excluded or skipped.
pub(crate) fn unsent_disks(primary: &Primary, report: &VmReport) -> Vec<DiskTarget> {
    let left_out = faulty_new_disks(primary, report).map(|(disks, _)| disks).unwrap_or_default();
    [primary.excluded.clone(), left_out].concat()
}

/// Returns the error, if any, that blocks replication of the disks that are neither excluded nor skipped.
pub(crate) fn blocking_error(primary: &Primary, report: &VmReport) -> Option<Refusal> {
    fault_of_sent(report.fault.clone(), &unsent_disks(primary, report), &primary.vm)
}

/// Returns the error that blocks a move because the VM would arrive without a disk that is skipped for `reason`.
pub(crate) fn move_blocked_error(primary: &Primary, reason: &Refusal) -> Refusal {
    let vm = primary.vm.id;
    let message = format!(
        "{} would move without a disk, because that disk is not replicated: {}",
        primary.vm.name, reason.message
    );
    Refusal::new(Class::Refused, codes::DISK_LEFT_OUT, message)
        .field("vm")
        .remedy(format!("repair or detach the disk, or exclude it with `landfall vm set {vm} --exclude DISK`"))
}
