//! A marker file that shows that a restore left a VM's images half written, independently of the committed state.

use std::path::PathBuf;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_vm::site::HALF_WRITTEN_CODE;

use crate::node::Node;

/// The marker's file name. It exists in the restore directory from before the first write until after the last.
pub(crate) const WRITING_MARKER: &str = "writing";

/// Returns the working directory for a restore of `vm`.
pub(crate) fn restore_dir(node: &Node, vm: VmId) -> PathBuf {
    node.config.data_dir.join(format!("restore-{vm}"))
}

pub(crate) fn is_half_written(node: &Node, vm: VmId) -> bool {
    restore_dir(node, vm).join(WRITING_MARKER).exists()
}

/// Returns the error that prevents a VM with half-written images from being started or read.
pub(crate) fn half_written_error(vm: VmId) -> Refusal {
    Refusal::new(Class::Refused, HALF_WRITTEN_CODE, "an unfinished restore left the VM's disk images half written")
        .remedy(format!(
            "the VM's host finishes the restore automatically if it can; otherwise run `landfall doctor` to see why \
         not. To use the images as they are, run `landfall vm unbar {vm}` on that host"
        ))
}
