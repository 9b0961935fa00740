//! Finds the disks of a VM on this host whose images are missing, corrupt or unreadable.

use std::path::Path;

use landfall_api::shapes::Utc;
use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use landfall_replica::home::HomeDisks;
use landfall_replica::image::damage::{check_header, is_damage};
use landfall_replica::image::file_system::hung_mounts::check_responds;
use landfall_replica::image::{Image, ImageFormat, qcow2};
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{VmReport, VmState, concerns};

use super::disk_plan::Objections;
use super::image_selection::excluded_disks;
use crate::codes;
use crate::failover::own_disks::OwnImages;
use crate::node::workers::blocking::blocking;

pub(super) fn disk_damaged_error(why: &Refusal) -> Refusal {
    Refusal::new(Class::Refused, codes::DISK_DAMAGED, why.message.clone())
}

/// Fails if `image` is an overlay that may be intact, and unreadable only because its backing file is missing. Performs
/// blocking I/O.
pub(super) fn ensure_discardable(image: &Image) -> Result<(), Refusal> {
    check_responds(&image.path)
        .map_err(|why| disk_damaged_error(&why).remedy("repeat the restore without --discard-damaged"))?;
    let has_valid_header = image.format == ImageFormat::Qcow2 && check_header(image).is_ok();
    let Some(backing) = qcow2::inspect(&image.path).ok().filter(|_| has_valid_header).and_then(|layer| layer.backing)
    else {
        return Ok(());
    };
    let message = format!(
        "{} was not deleted because it may be intact; the problem may be its backing file {backing}",
        image.path.display()
    );
    Err(Refusal::new(Class::Refused, codes::DISK_DAMAGED, message)
        .remedy("make the backing file available again, or repeat the restore without --discard-damaged"))
}

impl OwnImages {
    /// Returns the replicated disks of `report` that cannot be read, each with its error.
    pub(super) async fn damaged_disks(&self, report: &VmReport) -> Result<Objections, Refusal> {
        let vm = report.vm.id;
        let state = self.node.state();
        let sender_error = self.senders.sender_status(vm).and_then(|status| status.fault).filter(is_damage);
        let (this, report) = (self.clone(), report.clone());
        blocking(move || {
            let damage = |target: &DiskTarget| match report
                .images
                .iter()
                .find(|image| image.target == *target && image.bytes > 0)
            {
                Some(image) => {
                    let io_error =
                        this.read_error(vm, &image.path).or(sender_error.clone().filter(|why| concerns(why, target)));
                    check_header(image).err().filter(is_damage).or(io_error)
                }
                None => report.fault.clone().filter(is_damage),
            };
            let targets = report.vm.disks.iter().map(|disk| &disk.target);
            let replicated_disks = targets
                .filter(|target| is_disk_of_guest(target.as_str()) && !excluded_disks(&state, vm).contains(target));
            Ok(replicated_disks
                .filter_map(|target| Some((target.clone(), disk_damaged_error(&damage(target)?))))
                .collect())
        })
        .await
    }

    /// Returns the error, if any, that the current restore or failback hit while reading the image at `path`.
    pub(super) fn read_error(&self, vm: VmId, path: &Path) -> Option<Refusal> {
        self.write_states.lock().get(&vm)?.unreadable.get(path).cloned()
    }

    /// Reads the image of `target`. Records any damage, so that the next attempt gives the disk a new image. Performs
    /// blocking I/O.
    pub(super) fn read_image(
        &self,
        vm: VmId,
        disks: &mut HomeDisks,
        target: &DiskTarget,
        progress: &mut dyn FnMut(u64) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let Err(why) = disks.read(target, self.node.outside.clock.as_ref(), progress) else { return Ok(()) };
        let is_image_error = why.code == codes::IMAGE_UNUSABLE || concerns(&why, target);
        let Some(disk) = disks.disk(target).filter(|disk| is_image_error && disk.new_because.is_none()) else {
            return Err(why);
        };
        self.update_state(vm, |write_state| {
            write_state.unreadable.insert(disk.image.path.clone(), disk_damaged_error(&why))
        });
        Err(Refusal { class: Class::Failed, ..why })
    }

    /// Fails if the local `vm` cannot take a final recovery point, because a disk is damaged or the storage is full.
    pub(crate) async fn check_storage(&self, vm: VmId) -> Result<(), Refusal> {
        if self.senders.lacks_space(vm) {
            return Err(Refusal::new(
                Class::Failed,
                codes::DISK_FULL,
                "there is not enough disk space for a new recovery point",
            )
            .remedy("free up disk space on the VM's host; run `landfall doctor` at its site for details"));
        }
        let state = self.node.state();
        let Some((primary, report)) = state.vm(vm).primary().zip(self.node.vms.vm(vm)) else { return Ok(()) };
        let Some((target, why)) = self.damaged_disks(&report).await?.pop_first() else { return Ok(()) };
        let last_point = self.senders.peer_sender_status(vm).and_then(|status| status.acknowledged);
        let since = last_point.map_or("its last recovery point".to_owned(), |point| Utc(point.taken_at).to_string());
        let host = &self.node.name;
        let message = format!(
            "the VM's disk {target} on {host} is unreadable, so a failover loses what the VM wrote since {since} \
             ({})",
            why.message
        );
        let power_off = if report.state == VmState::Running {
            format!("`virsh destroy {vm}` on {host}, and then ")
        } else {
            String::new()
        };
        Err(Refusal { message, ..why }.remedy(format!(
            "to start the VM from its last recovery point, run {power_off}{}",
            Action::Unplanned.of(vm).at(&primary.to)
        )))
    }
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::with_qemu_img;

    use super::*;

    #[test]
    fn qcow2_overlay_may_be_discarded_if_corrupt_but_not_if_only_its_backing_file_is_missing() {
        with_qemu_img("discarding an overlay", |qemu_img| {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("overlay.qcow2");
            let mut create = std::process::Command::new(qemu_img);
            create.args("create -q -u -f qcow2 -F qcow2 -b unmounted.qcow2".split(' ')).arg(&path).arg("1M");
            assert!(create.status().unwrap().success());
            let image = Image { target: "vda".parse().unwrap(), path, format: ImageFormat::Qcow2, bytes: 1 << 20 };
            assert_eq!(ensure_discardable(&image).unwrap_err().code, codes::DISK_DAMAGED);
            std::fs::write(&image.path, [7; 4096]).unwrap();
            ensure_discardable(&image).unwrap();
        });
    }
}
