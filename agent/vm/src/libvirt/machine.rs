//! The `machine` disk of a VM: what the VM is beside its disks, written anew for each instant.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;

use super::host::{Host, field};
use super::replicas::machine_disk::{self, BYTES, TARGET};
use super::virsh::ASK;
use crate::aside::blocking;
use crate::service::{Image, ImageFormat};
use crate::vm_path::{durable, unreadable};

/// The folder of these disks within that of the service's own files.
const FOLDER: &str = "machines";

/// A VM as libvirt keeps it.
#[derive(Clone, Debug)]
pub(super) struct Description {
    xml: String,
    /// Whether it starts with its host.
    autostart: bool,
}

impl Description {
    /// The words by which `virsh` gives the XML of `vm` that another host needs.
    pub(super) fn question(vm: &str) -> [&str; 4] {
        ["dumpxml", "--inactive", "--security-info", vm]
    }

    /// Out of that XML and what `dominfo` prints.
    pub(super) fn of(_running: &str, xml: &str, information: &str) -> Self {
        Self { xml: xml.to_owned(), autostart: field(information, "Autostart:") == Some("enable") }
    }
}

impl Host {
    /// The `machine` disk of `vm`, whether it is written already or not.
    pub(super) fn machine(&self, vm: VmId) -> Result<Vec<Image>, Refusal> {
        let path = self.private.join(FOLDER).join(format!("{vm}.img"));
        Ok(vec![Image { target: TARGET.parse()?, path, format: ImageFormat::Raw, bytes: BYTES }])
    }

    /// Which files of its host travel with `vm`: none so far.
    pub(super) fn boot_note(&self, _vm: VmId) -> Option<crate::instant::Note> {
        None
    }

    /// Asks libvirt what `vm` is.
    pub(super) async fn describe(&self, vm: VmId) -> Result<Description, Refusal> {
        let id = vm.to_string();
        let xml = self.virsh.run(ASK, &Description::question(&id)).await?;
        let information = self.virsh.run(ASK, &["dominfo", &id]).await?;
        Ok(Description::of("", &xml, &information))
    }

    /// Writes the disk of a VM that is so described.
    pub(super) async fn write_machine(&self, vm: VmId, description: Description) -> Result<Vec<Image>, Refusal> {
        let image = self.machine(vm)?;
        let (path, Description { xml, autostart }) = (image[0].path.clone(), description);
        blocking(move || {
            let folder = path.parent().unwrap_or(Path::new("/"));
            durable::create_folder(folder).map_err(|error| unreadable(&folder.display().to_string(), &error))?;
            machine_disk::write(&path, &machine_disk::gather(Path::new("/"), &xml, autostart)?)
        })
        .await?;
        Ok(image)
    }
}
