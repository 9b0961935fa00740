//! Points a disk in a VM's definition at a new image, after a restore has replaced a damaged image.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;

use crate::libvirt::daemon::virsh::ASK;
use crate::libvirt::host::Host;
use crate::libvirt::machine::Definitions;
use crate::libvirt::replicas::definition::tree::Element;
use crate::service::Image;

/// Redefines `vm` to use `image`. The guest-visible properties of the disk do not change.
pub(in crate::libvirt) async fn replace_image(host: &Host, vm: VmId, image: &Image) -> Result<(), Refusal> {
    let stored = host.virsh.run(ASK, &Definitions::dump_command(&vm.to_string())).await?;
    let mut domain = Element::domain(&stored)?;
    let mut devices = domain.ensure("devices").children.iter_mut();
    let disk =
        devices.find(|device| device.name == "disk" && device.of_child("target", "dev") == Some(image.target.as_str()));
    let disk = disk.ok_or_else(|| Refusal::not_found("disk", image.target.as_str()))?;
    disk.set("type", "file");
    disk.remove(&["source", "backingStore", "encryption", "auth"]);
    disk.ensure("driver").set("type", image.format.word());
    disk.ensure("source").set("file", &image.path.to_string_lossy());
    host.define(domain.to_string()).await
}
