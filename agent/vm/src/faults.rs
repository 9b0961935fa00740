//! Which faults of a VM count once the operator has said what to leave out, and what to accept.

use landfall_proto::id::DiskTarget;
use landfall_proto::model::VmSpec;
use landfall_proto::{Code, Refusal};

/// What follows the disk in the field of a fault that only says that the replica would not be encrypted.
pub(crate) const ENCRYPTION: &str = ".encryption";

/// What keeps a VM with this [`fault`](crate::service::VmReport::fault) from being replicated without the disks `excluded`:
/// nothing if it concerns them alone. The field of such a fault names each of its disks, such as `disk.vda, disk.vdb`.
pub fn fault_without(fault: Option<Refusal>, excluded: &[DiskTarget]) -> Option<Refusal> {
    fault_beside_encrypted(fault, excluded, None)
}

/// As [`fault_without`], if the disks of `decrypted` may have a plain replica.
pub fn fault_beside_encrypted(
    fault: Option<Refusal>,
    excluded: &[DiskTarget],
    decrypted: Option<&VmSpec>,
) -> Option<Refusal> {
    let is_settled = |field: &str| {
        let Some(disk) = field.strip_prefix("disk.") else { return false };
        let encrypted = disk.strip_suffix(ENCRYPTION);
        let mut accepted = decrypted.iter().flat_map(|vm| &vm.disks);
        excluded.iter().any(|target| target.as_str() == encrypted.unwrap_or(disk))
            || accepted.any(|accepted| Some(accepted.target.as_str()) == encrypted)
    };
    fault.filter(|fault| !fault.field.as_ref().is_some_and(|fields| fields.split(", ").all(is_settled)))
}

/// Whether `fault` names `disk`.
pub fn concerns(fault: &Refusal, disk: &DiskTarget) -> bool {
    let mut disks =
        fault.field.iter().flat_map(|fields| fields.split(", ")).filter_map(|field| field.strip_prefix("disk."));
    disks.any(|named| named.strip_suffix(ENCRYPTION).unwrap_or(named) == disk.as_str())
}

/// As [`fault_without`], if large disks may be read whole for each point.
pub fn fault_beside_untracked(fault: Option<Refusal>, excluded: &[DiskTarget]) -> Option<Refusal> {
    fault_without(fault, excluded).filter(|fault| Code::of(fault) != Some(Code::UntrackedDisk))
}

/// What stops a VM of which the disks of `sent` are replicated already. Slow points are better than none, and only an
/// encrypted disk that was added since has nobody's consent.
pub fn fault_of_sent(fault: Option<Refusal>, excluded: &[DiskTarget], sent: &VmSpec) -> Option<Refusal> {
    fault_beside_untracked(fault_beside_encrypted(fault, excluded, Some(sent)), excluded)
}
