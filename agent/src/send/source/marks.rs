//! Sets marks. A mark names the moment from which the VM service records a VM's writes in a dirty bitmap.

use landfall_proto::Refusal;
use landfall_proto::id::{Root, VmId};
use landfall_replica::folder::InstanceDir;
use landfall_vm::instant::Mark;
use landfall_vm::service::FreezeMethod;
use landfall_vm::standstill::Standstill;

use crate::node::Node;

/// Starts a dirty bitmap for `vm` and returns its mark, preserving the mark `keep`. Returns `None` if the VM service
/// does not track writes.
pub(crate) async fn set_mark(node: &Node, vm: VmId, keep: Option<Mark>) -> Result<Option<Mark>, Refusal> {
    if !node.vms.abilities().await?.reads_by_instants {
        return Ok(None);
    }
    let (standstill, _) = Standstill::slice(node.vms.service()?, vm).await?;
    release_with_new_mark(node, standstill, keep).await.map(Some)
}

/// Releases a point-in-time view that yields no recovery point, and starts a dirty bitmap under a new random mark.
pub(crate) async fn release_with_new_mark(
    node: &Node,
    standstill: Standstill,
    keep: Option<Mark>,
) -> Result<Mark, Refusal> {
    let mut mark_id = Root([0; 32]);
    node.outside.random.fill(&mut mark_id.0);
    standstill.end_as(Mark(mark_id), keep).await?;
    Ok(Mark(mark_id))
}

/// Starts change tracking before `vm` boots, so that its first cycle reads only what the guest has written.
pub(crate) async fn track_from_start(node: &Node, vm: VmId, run: &InstanceDir) -> Result<(), Refusal> {
    track_from_root(node, vm, run.point().tip().root, || run.is_unwritten()).await
}

/// Starts change tracking from the content `root`, provided that the VM is off and its disks `are_unwritten`.
pub(crate) async fn track_from_root(
    node: &Node,
    vm: VmId,
    root: Root,
    are_unwritten: impl Fn() -> bool,
) -> Result<(), Refusal> {
    if !node.vms.abilities().await?.reads_by_instants || !are_unwritten() {
        return Ok(());
    }
    let (standstill, instant) = Standstill::slice(node.vms.service()?, vm).await?;
    // Check again, because the VM may have been started in the meantime.
    let matches_root = instant.frozen.method == FreezeMethod::Off && are_unwritten();
    match matches_root {
        true => standstill.end_as(Mark(root), None).await.map(drop),
        false => standstill.end().await.map(drop),
    }
}
