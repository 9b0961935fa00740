//! Notices that this host's definition of a VM still has an image that a restore on another host has replaced.

use std::path::Path;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::LaunchImage;
use landfall_store::State;
use landfall_vm::service::VmReport;

use crate::decide::send::disk_choice::is_resync_ordered;
use crate::node::Node;

/// Returns true if a person has chosen this host's disks of `vm`, with a resync since the host became its sender.
pub fn are_disks_chosen(node: &Node, state: &State, vm: VmId) -> bool {
    let primary = state.vm(vm).primary().filter(|primary| primary.sender == Some(node.me));
    primary.is_some_and(|primary| is_resync_ordered(state, primary))
}

/// Returns the image of the disk `target`, or `None` if `report` does not list that disk.
pub fn image_in_use<'a>(report: &'a VmReport, target: &DiskTarget) -> Option<&'a Path> {
    report.images.iter().find(|image| image.target == *target).map(|image| image.path.as_path())
}

/// Returns the new image that the replicated `vm` should use on this host but does not, unless a person has accepted that.
pub fn missed_image(node: &Node, vm: VmId) -> Option<LaunchImage> {
    let state = node.state();
    if !state.vm(vm).primary().is_some() || are_disks_chosen(node, &state, vm) {
        return None;
    }
    let (_, new) = state.vms.images_to_follow(node.me).into_iter().find(|(other, new)| {
        let is_replaced = |path: &Path| path != Path::new(&new.path);
        *other == vm
            && node.vms.vm(vm).is_some_and(|report| image_in_use(&report, &new.target).is_some_and(is_replaced))
    })?;
    Some(new)
}
