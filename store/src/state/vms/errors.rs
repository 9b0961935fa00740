//! The errors that several subjects share.

use landfall_proto::id::{Epoch, VmId};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};

use crate::codes;

pub(crate) fn unreplicated_error(vm: VmId) -> Refusal {
    Refusal::not_found("replicated vm", &vm.to_string()).field("vm")
}

/// Creates the error for a request that expected `replica` to be at `epoch`.
pub(crate) fn reassigned_error(replica: &Replica, epoch: Epoch) -> Refusal {
    let (name, current) = (&replica.vm.name, replica.epoch);
    let message = format!("the replica of {name} was reassigned in the meantime (epoch {current}, expected {epoch})");
    Refusal::new(Class::Refused, codes::STALE_EPOCH, message)
        .field("epoch")
        .remedy("check the replica's current host with `landfall vm show VM`, then repeat the command")
}

/// The advice shown when two sites disagree about a VM.
pub(crate) const COMPARE_STATUS_REMEDY: &str = "compare `landfall failover status VM` at both sites";

pub(crate) fn vm_error(code: &str, message: impl Into<String>, remedy: impl Into<String>) -> Refusal {
    Refusal::new(Class::Refused, code, message).field("vm").remedy(remedy)
}

pub(crate) fn failover_changed_error(vm: VmId) -> Refusal {
    let message = format!("the failover of VM {vm} changed state while this request was being processed");
    Refusal::new(Class::Refused, codes::RUN_MOVED_ON, message)
        .remedy(format!("run `landfall failover status {vm}` to see the current state"))
}
