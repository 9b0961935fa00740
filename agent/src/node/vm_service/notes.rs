//! Collects a member's diagnostic notes about its VMs, its workers and its clock.

use std::time::Duration;

use landfall_proto::id::{MemberId, VmId};
use landfall_vm::instant::Note;
use tokio::time::timeout;

use crate::codes;
use crate::decide::assessment::RESYNC_NOTES;
use crate::latest::Latest;
use crate::node::{Node, network::rpc};

/// Returns the notes of `member` about `vm`, or its host-wide findings if `vm` is `None`. The list is empty if the
/// member is down or does not respond in time.
pub async fn fetch_from_member(node: &Node, member: MemberId, vm: Option<VmId>, deadline: Duration) -> Vec<Note> {
    if member == node.me {
        return timeout(deadline, collect_local(node, vm)).await.unwrap_or_default();
    }
    if node.view.latest().get(&member).is_some_and(|status| !status.live) {
        return Vec::new();
    }
    rpc::notes(vm).try_ask_member(node, member, deadline).await.unwrap_or_default()
}

/// Returns this node's notes about `vm`, or its host-wide findings if `vm` is `None`.
pub async fn collect_local(node: &Node, vm: Option<VmId>) -> Vec<Note> {
    let host_notes = || node.supervisor.notes().into_iter().chain(node.retention_clock.note()).collect();
    let host_notes = if vm.is_none() { host_notes() } else { Vec::new() };
    let mut notes = [host_notes, node.vms.notes(vm).await].concat();
    notes.retain(|note| !is_outdated(node, note) && !is_about_unsent_vm(node, note));
    notes
}

/// Returns true for a snapshot note about a VM that another node now sends. The definition that a migration leaves
/// behind still names the old dirty bitmaps.
fn is_outdated(node: &Node, note: &Note) -> bool {
    [codes::INTERNAL_SNAPSHOTS, codes::READ_FOR_SNAPSHOTS].contains(&note.code.as_str())
        && node.state().vm(note.vm).sending().and_then(|sending| sending.sender).is_some_and(|sender| sender != node.me)
}

/// Returns true for a note on the cost of a resync, if this node does not replicate the VM.
fn is_about_unsent_vm(node: &Node, note: &Note) -> bool {
    RESYNC_NOTES.contains(&note.code.as_str())
        && node.state().vm(note.vm).primary().is_none_or(|primary| primary.sender != Some(node.me))
}
