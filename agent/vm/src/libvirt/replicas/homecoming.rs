//! Reserves the old images of a VM while the agent writes into them what the VM wrote elsewhere.

use std::process::{Command, Stdio};

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::qemu::missing;

use super::Replicas;
use crate::aside::blocking;
use crate::libvirt::edits::escaped;
use crate::libvirt::layers;
use crate::service::{Image, ImageFormat, VmReport};
use crate::site::{Bars, Reservation, refuse_used};

impl Replicas {
    /// As [`VmService::bars`](crate::VmService::bars).
    pub async fn bars(&self) -> Result<Bars, Refusal> {
        let hook = self.hook.clone();
        blocking(move || Ok(hook.bars())).await
    }

    /// As [`VmService::reserve_images`](crate::VmService::reserve_images). `all` are the VMs of this host.
    pub async fn reserve_images(&self, vm: VmId, reservation: Reservation, all: Vec<VmReport>) -> Result<(), Refusal> {
        let (Reservation { images, terms }, hook) = (reservation, self.hook.clone());
        if !images.is_empty() {
            if terms.retired.is_none() || !terms.left_from_here {
                let message = "this node does not have the definition with which the VM left";
                return Err(Refusal::new(Class::Refused, "not_retired", message));
            }
            self.prove_lock().await?;
        }
        blocking(move || {
            refuse_used(vm, &images, all.iter())?;
            hook.reserve(vm, &images.iter().flat_map(sources).collect::<Vec<_>>())?;
            images.iter().try_for_each(remove_bitmaps)
        })
        .await
    }
}

/// How a definition can name `image`: by its path, or as a volume of a pool.
fn sources(image: &Image) -> [String; 2] {
    let [path, name] = [image.path.as_os_str(), image.path.file_name().unwrap_or_default()];
    [format!("='{}'", escaped(&path.to_string_lossy())), format!(" volume='{}'", escaped(&name.to_string_lossy()))]
}

/// The marks of these bitmaps went with the VM's domain, so nobody would remove them later.
fn remove_bitmaps(image: &Image) -> Result<(), Refusal> {
    let top = layers::chain(&image.path, image.format == ImageFormat::Qcow2).into_iter().next().unwrap_or_default();
    for (name, _) in top.bitmaps {
        let mut command = Command::new("qemu-img");
        command.args(["bitmap", "--remove", "-f", "qcow2", "--"]).arg(&image.path).arg(name).stdin(Stdio::null());
        let done = command.output().map_err(|error| missing("qemu-img", &error))?;
        if !done.status.success() {
            let said = String::from_utf8_lossy(&done.stderr).trim().replace('\n', ": ");
            return Err(Refusal::new(Class::Failed, "image_unusable", said));
        }
    }
    Ok(())
}
