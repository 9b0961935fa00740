//! Filters the errors that prevent a VM's replication, by the disks that the operator has excluded and the limitations
//! that the operator has accepted.

use landfall_proto::id::DiskTarget;
use landfall_proto::model::VmSpec;
use landfall_proto::{Code, Refusal};

/// The suffix after a disk's name in an error's field, if the only problem is that the replica would be unencrypted.
pub(crate) const ENCRYPTION_SUFFIX: &str = ".encryption";

/// Returns a VM's [`fault`](crate::service::VmReport::fault), unless it concerns only `excluded` disks. The error's
/// field lists the affected disks, such as `disk.vda, disk.vdb`.
pub fn fault_without(fault: Option<Refusal>, excluded: &[DiskTarget]) -> Option<Refusal> {
    fault_beside_encrypted(fault, excluded, None)
}

/// Like [`fault_without`], but also ignores the error that a disk's replica would be unencrypted, if that disk belongs
/// to `decrypted`.
pub fn fault_beside_encrypted(
    fault: Option<Refusal>,
    excluded: &[DiskTarget],
    decrypted: Option<&VmSpec>,
) -> Option<Refusal> {
    let is_waived = |field: &str| {
        let Some(disk) = field.strip_prefix("disk.") else { return false };
        let encrypted_disk = disk.strip_suffix(ENCRYPTION_SUFFIX);
        let mut accepted = decrypted.iter().flat_map(|vm| &vm.disks);
        excluded.iter().any(|target| target.as_str() == encrypted_disk.unwrap_or(disk))
            || accepted.any(|accepted| Some(accepted.target.as_str()) == encrypted_disk)
    };
    fault.filter(|fault| !fault.field.as_ref().is_some_and(|fields| fields.split(", ").all(is_waived)))
}

/// Returns true if `fault` names `disk`.
pub fn concerns(fault: &Refusal, disk: &DiskTarget) -> bool {
    let mut disks =
        fault.field.iter().flat_map(|fields| fields.split(", ")).filter_map(|field| field.strip_prefix("disk."));
    disks.any(|name| name.strip_suffix(ENCRYPTION_SUFFIX).unwrap_or(name) == disk.as_str())
}

/// Like [`fault_without`], but also ignores the error about a large disk without change tracking, which is read in full
/// for each recovery point.
pub fn fault_beside_untracked(fault: Option<Refusal>, excluded: &[DiskTarget]) -> Option<Refusal> {
    fault_without(fault, excluded).filter(|fault| Code::of(fault) != Some(Code::UntrackedDisk))
}

/// Filters the error of a VM that is already being replicated with the disks in `sent`. Ignores the error about disks
/// without change tracking, because slow recovery points are better than none. Only newly added encrypted disks still
/// need the operator's consent.
pub fn fault_of_sent(fault: Option<Refusal>, excluded: &[DiskTarget], sent: &VmSpec) -> Option<Refusal> {
    fault_beside_untracked(fault_beside_encrypted(fault, excluded, Some(sent)), excluded)
}
