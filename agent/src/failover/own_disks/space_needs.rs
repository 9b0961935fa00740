//! Estimates the disk space that this host needs when a VM leaves or arrives. Reads no disk data and changes nothing.

use std::path::{Path, PathBuf};

use landfall_api::shapes::values::Activity;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Since;
use landfall_proto::message::control::SenderFigures;
use landfall_proto::message::space::{DiskLoad, SpaceNeed, VmLoad};
use landfall_proto::model::DiskSpec;
use landfall_proto::{Refusal, feature};
use landfall_replica::folder::leftover::manifest_of;
use landfall_replica::image::IndexForm;
use landfall_replica::image::durable::folder_of;
use landfall_replica::image::indirect::stored_in;
use landfall_replica::image::{Image, ImageFormat, MAX_DISK_BYTES, space};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::VmRole;

use super::disk_plan::file_usage;
use super::growth::allocated_bytes;
use super::image_selection::excluded_disks;
use crate::decide::failover::own_disks::{check_measured, required_headroom};
use crate::decide::replica_host::reserve;
use crate::decide::site::space_check;
use crate::failover::own_disks::OwnImages;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::inventory::image_sizes::estimate_data_bytes;
use crate::replica_host::replicas::stored::size_of;

/// The smallest spool with which a sender makes progress, if both sites support transfers in parts (batches).
const MIN_SPOOL_BYTES: u64 = 16 << 20;

fn sum_over_disks(load: &VmLoad, bytes: impl Fn(&DiskLoad) -> u64) -> u64 {
    load.disks.iter().map(bytes).fold(0, u64::saturating_add)
}

/// Numbers file systems in the order they are first seen. The kernel's device number depends on other mounts, so a
/// message that contained it would not replay deterministically.
fn file_system_number(device: u64) -> u64 {
    static SEEN_DEVICES: parking_lot::Mutex<Vec<u64>> = parking_lot::Mutex::new(Vec::new());
    let mut devices = SEEN_DEVICES.lock();
    if !devices.contains(&device) {
        devices.push(device);
    }
    devices.iter().take_while(|known| **known != device).count() as u64
}

/// Returns an upper bound on the amount of data in `image`. Performs blocking I/O.
pub(super) fn data_bytes(image: &Image) -> u64 {
    estimate_data_bytes(image).map_or(image.bytes, |bytes| bytes.min(image.bytes))
}

/// Returns the bytes that the sender still has to upload, counting only the changes that it has found so far.
pub(super) fn unsent_bytes(status: &SenderFigures) -> u64 {
    let backlog_bytes = status.reading.0.copy.map_or(0, |copy| copy.total_bytes.saturating_sub(copy.done_bytes));
    backlog_bytes.max(status.in_flight.map_or(0, |flight| flight.bytes))
}

impl OwnImages {
    /// Measures the data in the replicated disks of the local `vm`.
    async fn measure_vm(&self, vm: VmId) -> Result<VmLoad, Refusal> {
        let report = || self.node.vms.vm(vm).filter(|report| report.role != VmRole::Replica);
        if report().is_none() {
            self.node.vms.wait_for_power_state(vm, true).await;
        }
        let mut images = report().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?.images;
        let state = self.node.state();
        images.retain(|image| {
            is_disk_of_guest(image.target.as_str()) && !excluded_disks(&state, vm).contains(&image.target)
        });
        let this = self.clone();
        let disks =
            blocking(move || Ok(images.iter().map(|image| this.measure_disk(&state, vm, image)).collect())).await?;
        Ok(VmLoad { vm, in_rounds: false, disks, unsent_bytes: Since(0) })
    }

    /// Measures the disks of the local `vm`, and the additional disk space that its hash indexes need.
    pub(crate) async fn measure_vm_and_indexes(&self, vm: VmId) -> Result<(VmLoad, SpaceNeed), Refusal> {
        let load = self.measure_vm(vm).await?;
        let this = self.clone();
        blocking(move || this.space_for_indexes(&load).map(|need| (load, need))).await
    }

    /// Returns the amount of data that the local `vm` would take to the site `to`, and the disk space needed here.
    pub(crate) async fn space_for_departure(&self, vm: VmId, to: Fqdn) -> Result<(VmLoad, Vec<SpaceNeed>), Refusal> {
        let mut load = self.measure_vm(vm).await?;
        let state = self.node.state();
        if state.level_with(&to) >= feature::UNSENT_CHANGES {
            // The progress of a resync counts the bytes to compare, most of which are never sent.
            let is_sending = |status: &SenderFigures| Activity::of(&status.activity) != Some(Activity::Comparing);
            load.unsent_bytes.0 =
                self.senders.peer_sender_status(vm).filter(is_sending).as_ref().map_or(0, unsent_bytes);
        }
        let this = self.clone();
        blocking(move || {
            let mut needs = Vec::new();
            if state.vm(vm).is_failed_over() {
                let unsent = sum_over_disks(&load, |disk| disk.written_bytes);
                let passing_bytes = unsent.min(MIN_SPOOL_BYTES);
                needs.push(SpaceNeed { passing_bytes, ..this.space_for_indexes(&load)? });
            } else if let Some(folder) = this.replica_folder_for(&state, vm, &to) {
                // After the move, the VM's disks are imported into a replica on this host.
                let bytes = sum_over_disks(&load, |disk| disk.data_bytes).saturating_sub(size_of(&folder));
                needs.push(this.space_for_replica(&state, &folder, bytes)?);
            }
            Ok((load, needs))
        })
        .await
    }

    /// Measures the data in `image`, and how much of it was written since the failover. Performs blocking I/O.
    fn measure_disk(&self, state: &State, vm: VmId, image: &Image) -> DiskLoad {
        let record = state.vm(vm);
        let at_failover = || {
            let folder = self.replicas.folder(&record.replica()?.storage, vm).ok()?;
            let manifest = manifest_of(&folder, vm)?;
            let disk = manifest.point(record.failover()?.point.sequence)?.disk(&image.target)?;
            estimate_data_bytes(&Image { path: folder.join(&disk.file), format: ImageFormat::Qcow2, ..image.clone() })
        };
        let written = match (estimate_data_bytes(image), at_failover()) {
            // After a restart on another host, some of the writes are in the points below the image.
            (Some(current_bytes), Some(bytes_at_failover)) => current_bytes.saturating_sub(bytes_at_failover),
            (Some(_), None) => allocated_bytes(&image.path),
            (None, _) => image.bytes,
        };
        DiskLoad {
            disk: DiskSpec { target: image.target.clone(), bytes: image.bytes },
            data_bytes: data_bytes(image),
            written_bytes: written.min(image.bytes),
        }
    }

    /// Returns the disk space that this host needs to receive the VM of `load` from the site `from`.
    pub(crate) async fn space_for_arrival(&self, load: VmLoad, from: Fqdn) -> Result<Vec<SpaceNeed>, Refusal> {
        let vm = load.vm;
        let state = self.node.state();
        let old_images = match self.node.vms.vm(vm).filter(|report| report.role == VmRole::Primary) {
            Some(report) => check_measured(&report).map(|()| report.images)?,
            None => {
                let recorded =
                    self.old_images(vm).await?.filter(|old_images| Some(old_images.left_by) == state.vm(vm).left_by());
                recorded.map(|old_images| old_images.images()).unwrap_or_default()
            }
        };
        let own_images = self.own_images(vm, &old_images);
        let comes_home = state.vm(vm).is_home() || state.vm(vm).spec().is_none();
        let is_new = |disk: &DiskLoad| own_images.iter().all(|image| image.target != disk.disk.target);
        let needs_new_image = comes_home && load.disks.iter().any(is_new) && self.node.vms.defines_vms().await?;
        let pool =
            if needs_new_image { self.node.vms.service()?.image_folder().await.unwrap_or_default() } else { None };
        let this = self.clone();
        blocking(move || {
            let mut needs = vec![this.space_for_indexes(&load)?];
            needs.extend(this.space_for_unsent(&state, &load)?);
            if load.in_rounds {
                let log_bytes = sum_over_disks(&load, |disk| disk.written_bytes);
                needs.push(SpaceNeed {
                    log_bytes,
                    ..this.space_need(&this.best_log_location(&own_images)?.folder, 0, required_headroom)?
                });
            } else if let Some(folder) =
                this.replica_folder_for(&state, vm, &from).filter(|_| !state.vm(vm).replica().is_some())
            {
                // The old disks become a recovery point, and the changes are staged before they become the next point.
                let old_image = |disk: &DiskLoad| old_images.iter().find(|image| image.target == disk.disk.target);
                let base =
                    sum_over_disks(&load, |disk| old_image(disk).map_or(u64::MAX, data_bytes).min(disk.data_bytes));
                let passing_bytes = sum_over_disks(&load, |disk| old_image(disk).map_or(0, |_| disk.written_bytes));
                let bytes = base.saturating_sub(size_of(&folder)).saturating_add(passing_bytes);
                needs.push(SpaceNeed { passing_bytes, ..this.space_for_replica(&state, &folder, bytes)? });
            }
            let image_dir =
                own_images.iter().map(|image| stored_in(&image.path)).find(|path| path.is_file()).map(folder_of);
            let new_image_dir = image_dir.or(pool.as_deref()).filter(|_| needs_new_image);
            for disk in load.disks.iter().filter(|disk| !excluded_disks(&state, vm).contains(&disk.disk.target)) {
                let Some(image) = own_images.iter().find(|image| image.target == disk.disk.target) else {
                    needs.extend(
                        new_image_dir
                            .map(|folder| this.space_need(folder, disk.data_bytes, required_headroom))
                            .transpose()?,
                    );
                    continue;
                };
                // Skip volumes, which do not grow, and unusable images, which the disk plan reports.
                if let Ok(Some(file)) = file_usage(image) {
                    needs.push(this.space_need(
                        folder_of(stored_in(&image.path)),
                        space_check::max_image_growth(disk, &file),
                        required_headroom,
                    )?);
                }
            }
            Ok(space_check::merge_by_file_system(needs))
        })
        .await
    }

    /// Returns the disk space that the VM's replica on this host needs for the changes that have not arrived yet.
    fn space_for_unsent(&self, state: &State, load: &VmLoad) -> Result<Option<SpaceNeed>, Refusal> {
        let bytes = load.unsent_bytes.0;
        let replica = state.vm(load.vm).replica().filter(|replica| replica.is_kept_at(self.node.me));
        let Some(replica) = replica.filter(|_| bytes > 0 && !load.in_rounds) else { return Ok(None) };
        let need = self.space_for_replica(state, &self.replicas.folder(&replica.storage, load.vm)?, bytes)?;
        // The changes are staged in a log before they become a recovery point.
        Ok(Some(SpaceNeed { passing_bytes: bytes, ..need }))
    }

    /// Returns the folder that would store the replica of `vm` if the site `primary` replicated it here.
    fn replica_folder_for(&self, state: &State, vm: VmId, primary: &Fqdn) -> Option<PathBuf> {
        self.replicas.folder(&state.vm(vm).permit_for(primary).ok()?.storage, vm).ok()
    }

    fn space_for_replica(&self, state: &State, folder: &Path, bytes: u64) -> Result<SpaceNeed, Refusal> {
        self.space_need(folder_of(folder), bytes, |total| reserve::reserve_bytes(&state.resolved_settings(), total))
    }

    /// Returns the additional disk space for the hash indexes that this host needs to replicate the VM.
    fn space_for_indexes(&self, load: &VmLoad) -> Result<SpaceNeed, Refusal> {
        let folder = self.senders.folder_path(load.vm);
        let bytes =
            sum_over_disks(load, |disk| IndexForm::Leaves.bytes(disk.disk.bytes.min(MAX_DISK_BYTES), disk.data_bytes));
        self.space_need(folder_of(&folder), bytes.saturating_sub(size_of(&folder)), |_| 0)
    }

    /// Describes a permanent need for `lasting_bytes` in `folder`. `headroom` maps the size of a file system to the
    /// space that must remain free. Performs blocking I/O.
    fn space_need(
        &self,
        folder: &Path,
        lasting_bytes: u64,
        headroom: impl Fn(u64) -> u64,
    ) -> Result<SpaceNeed, Refusal> {
        let balance = space::balance(folder)?;
        Ok(SpaceNeed {
            node: self.node.name.clone(),
            file_system: file_system_number(balance.file_system.device),
            folder: folder.canonicalize().as_deref().unwrap_or(folder).to_string_lossy().into_owned(),
            available_bytes: balance.leaving(headroom(balance.total)),
            lasting_bytes,
            passing_bytes: 0,
            log_bytes: 0,
        })
    }
}
