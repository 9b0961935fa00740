//! Sets marks: the named moments from which the VM service tracks a VM's writes.

use landfall_proto::Refusal;
use landfall_proto::id::{Root, VmId};
use landfall_replica::folder::RunFolder;
use landfall_vm::instant::Mark;
use landfall_vm::service::FreezeMethod;
use landfall_vm::standstill::Standstill;

use crate::node::Node;

/// Has the VM service of `node` set a mark before the disks of `vm` are read; does nothing if images are read.
/// The mark `keep` stays.
pub(crate) async fn set_mark(node: &Node, vm: VmId, keep: Option<Mark>) -> Result<Option<Mark>, Refusal> {
    if !node.vms.abilities().await?.reads_by_instants {
        return Ok(None);
    }
    let (standstill, _) = Standstill::slice(node.vms.service()?, vm).await?;
    end_marked(node, standstill, keep).await.map(Some)
}

/// Ends an instant that makes no point, and returns its mark.
pub(crate) async fn end_marked(node: &Node, standstill: Standstill, keep: Option<Mark>) -> Result<Mark, Refusal> {
    let mut number = Root([0; 32]);
    node.outside.random.fill(&mut number.0);
    standstill.end_as(Mark(number), keep).await?;
    Ok(Mark(number))
}

/// Has the VM service record the writes of `vm` from its start on, so that the first cycle reads nothing else.
pub(crate) async fn track_from_start(node: &Node, vm: VmId, run: &RunFolder) -> Result<(), Refusal> {
    track_as(node, vm, run.point().tip().root, || run.is_unwritten()).await
}

/// The same for a VM whose disks hold the content `root`, as long as they `are_unwritten`.
pub(crate) async fn track_as(
    node: &Node,
    vm: VmId,
    root: Root,
    are_unwritten: impl Fn() -> bool,
) -> Result<(), Refusal> {
    if !node.vms.abilities().await?.reads_by_instants || !are_unwritten() {
        return Ok(());
    }
    let (standstill, instant) = Standstill::slice(node.vms.service()?, vm).await?;
    // Somebody may have started it since the look above.
    let is_its_point = instant.frozen.method == FreezeMethod::Off && are_unwritten();
    match is_its_point {
        true => standstill.end_as(Mark(root), None).await.map(drop),
        false => standstill.end().await.map(drop),
    }
}
