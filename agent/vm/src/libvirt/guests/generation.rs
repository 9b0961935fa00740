//! Sets the VM generation ID, which tells a guest such as a domain controller that it has been rolled back.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use uuid::Uuid;

use crate::libvirt::daemon::virsh::ASK;
use crate::libvirt::host::Host;
use crate::libvirt::machine::Definitions;
use crate::libvirt::replicas::definition::tree::Element;

/// Redefines `vm` with this `generation` ID. Does nothing if the VM has no `<genid>`.
pub(in crate::libvirt) async fn set_generation_id(host: &Host, vm: VmId, generation: Uuid) -> Result<(), Refusal> {
    let stored = host.virsh.run(ASK, &Definitions::dump_command(&vm.to_string())).await?;
    let mut domain = Element::domain(&stored)?;
    let Some(element) = domain.child_mut("genid") else { return Ok(()) };
    element.text = generation.to_string();
    host.define(domain.to_string()).await
}
