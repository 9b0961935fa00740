//! The mark by which a host knows that a restore has left a VM's images half written, also if its cluster has forgotten that.

use std::path::PathBuf;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_vm::site::HALF_WRITTEN_CODE;

use super::Node;

/// This file is in the folder of a restore from before its first write until after its last.
pub(crate) const WRITING: &str = "writing";

/// The folder of the restore of `vm`.
pub(crate) fn folder_of(node: &Node, vm: VmId) -> PathBuf {
    node.config.data_dir.join(format!("restore-{vm}"))
}

pub(crate) fn is_half_written(node: &Node, vm: VmId) -> bool {
    folder_of(node, vm).join(WRITING).exists()
}

/// Why a VM is neither started nor read.
pub(crate) fn half_written(vm: VmId) -> Refusal {
    Refusal::new(Class::Refused, HALF_WRITTEN_CODE, "an unfinished restore left the VM's disk images half written")
        .remedy(format!(
            "the VM's host finishes the restore automatically if it can; otherwise run `landfall doctor` to see why \
         not. To use the images as they are, run `landfall vm unbar {vm}` on that host"
        ))
}
