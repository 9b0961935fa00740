//! The images of a restore: which of them change, barring and writing them, and the record that outlasts a crash.

use std::path::{Path, PathBuf};

use landfall_proto::id::{DiskTarget, Root, VmId};
use landfall_proto::model::{DiskSpec, PointName, Primary, PromotionId};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::Uses;
use landfall_replica::folder::leftover;
use landfall_replica::folder::old_images::{refuse_unfit, with_neighbours};
use landfall_replica::image::FileStamp;
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::indirect::stored_in;
use landfall_replica::image::restore::RestoredDisk;
use landfall_replica::image::unchanged::Volumes;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{Image, Terms, VmReport, VmRole, VmState};
use landfall_vm::site::Reservation;
use serde::{Deserialize, Serialize};

use super::{Failover, Restore};
use crate::decide::failover::room::{Growth, refuse_short};
use crate::failover::running::ending::uses_of_others;
use crate::node::blocking::blocking;
use crate::send::record::{PointContent, Record};

const RECORD: &str = "restore.json";

/// What a restore is to write, once its VM is off.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Prepared {
    pub(super) token: PromotionId,
    /// The point that undoes it.
    pub(super) from: PointName,
    pub(super) to: PointName,
    pub(super) disks: Vec<RestoredDisk>,
}

impl Prepared {
    /// How far into all disks `offset` of one is.
    pub(super) fn percent(&self, disk: u16, offset: u64) -> u8 {
        let bytes = |count: usize| self.disks.iter().take(count).map(|disk| disk.bytes).sum::<u64>();
        ((bytes(disk.into()) + offset) * 100 / bytes(usize::MAX).max(1)) as u8
    }
}

fn images_of(disks: &[RestoredDisk]) -> Vec<Image> {
    disks.iter().map(|disk| disk.image.clone()).collect()
}

fn is_restorable(primary: &Primary, disk: &DiskTarget) -> bool {
    is_disk_of_guest(disk.as_str()) && !primary.excluded.contains(disk)
}

/// The disks of a VM whose `present` content is not the `wanted` one. Their paths are this host's own (R14).
pub(super) fn differing(
    primary: &Primary,
    report: &VmReport,
    present: &PointContent,
    wanted: &[(DiskSpec, Root)],
) -> Result<Vec<RestoredDisk>, Refusal> {
    let mut disks = Vec::new();
    for image in report.images.iter().filter(|image| is_restorable(primary, &image.target)) {
        let Some((then, to)) = wanted.iter().find(|(disk, _)| disk.target == image.target) else { continue };
        let refused = |why: &str, remedy: &str| {
            Refusal::new(Class::Refused, "old_image_unusable", format!("its disk {} {why}", image.target))
                .remedy(remedy)
        };
        let unsent =
            || refused("is in no recovery point now", "repeat this once `landfall vm show VM` shows it copied");
        let (_, from) = present.disks.iter().find(|(disk, _)| *disk == image.target).ok_or_else(unsent)?;
        if then.bytes > image.bytes {
            return Err(refused(&format!("had {} bytes then, and is smaller now", then.bytes), "enlarge it first"));
        }
        let disk =
            RestoredDisk { number: disks.len() as u16, image: image.clone(), from: *from, to: *to, bytes: then.bytes };
        let is_planted = !disks.is_empty() && planted::is(Bug::RestoreSkipsDisk);
        disks.extend((from != to && !is_planted).then_some(disk));
    }
    Ok(disks)
}

/// Refuses a point none of whose disks has the name of one that the VM has now, as after a change of their bus.
fn refuse_other_names(primary: &Primary, report: &VmReport, wanted: &[(DiskSpec, Root)]) -> Result<(), Refusal> {
    let then: Vec<&DiskTarget> =
        wanted.iter().map(|(disk, _)| &disk.target).filter(|disk| is_restorable(primary, disk)).collect();
    if then.is_empty() || report.images.iter().any(|image| then.contains(&&image.target)) {
        return Ok(());
    }
    let names: Vec<&str> = then.iter().map(|disk| disk.as_str()).collect();
    let message =
        format!("it has none of that point's disks ({}) any more, so nothing would be restored", names.join(", "));
    let remedy = "if its disks were renamed, give them those names again; or start the VM at the other site: `landfall \
                  failover unplanned VM --before TIME`";
    Err(Refusal::new(Class::Refused, "disks_changed", message).remedy(remedy))
}

/// What the restore of `disk` adds to its file system. `None` for a volume. Blocks.
fn growth(disk: &RestoredDisk, log: &Path, volumes: &Volumes) -> Result<Option<Growth>, Refusal> {
    let path = stored_in(&disk.image.path);
    let Some(file) = FileStamp::of(path).ok().flatten() else { return Ok(None) };
    Ok(Some(Growth {
        path: path.to_owned(),
        bytes: disk.growth(log, volumes)?,
        file_system: file.device,
        free_bytes: durable::free_bytes(path)?,
        total_bytes: durable::total_bytes(path)?,
    }))
}

/// What becomes of each disk that the VM has or had.
fn said(primary: &Primary, report: &VmReport, wanted: &[(DiskSpec, Root)]) -> Vec<String> {
    let of_image = |Image { target, path, bytes, .. }: &Image| match wanted
        .iter()
        .find(|(one, _)| one.target == *target)
    {
        _ if !is_restorable(primary, target) => format!("its disk {target} is excluded, and stays as it is"),
        None => format!("its disk {target} was added since, and stays as it is"),
        Some((then, _)) if then.bytes < *bytes => format!("{} is written, and keeps its larger size", path.display()),
        Some(_) => format!("{} is written", path.display()),
    };
    let is_gone =
        |disk: &&DiskTarget| is_restorable(primary, disk) && report.images.iter().all(|one| one.target != **disk);
    let gone = wanted.iter().map(|(disk, _)| &disk.target).filter(is_gone);
    let gone =
        gone.map(|disk| format!("it has no disk {disk} any more; `landfall point export` at {} has it", primary.to));
    let off =
        (report.state != VmState::Running).then(|| "it is off, and stays off until `landfall vm start`".to_owned());
    let images = report.images.iter().filter(|image| is_disk_of_guest(image.target.as_str()));
    images.map(of_image).chain(gone).chain(off).collect()
}

impl Failover {
    fn restore_folder(&self, vm: VmId) -> PathBuf {
        self.node.config.data_dir.join(format!("restore-{vm}"))
    }

    pub(super) fn restore_log(&self, vm: VmId) -> PathBuf {
        self.restore_folder(vm).join("differences.log")
    }

    pub(super) async fn own_report(&self, vm: VmId) -> Result<VmReport, Refusal> {
        let mut listed = self.node.vms.service()?.list().await?.into_iter();
        let report = listed.find(|report| report.vm.id == vm && report.role == VmRole::Primary);
        report.ok_or_else(|| Refusal::not_found("vm", &vm.to_string()).remedy("it has left this node"))
    }

    /// What a restore of `vm` to the `wanted` disks would do, or why it is refused. The plan and the run both ask this.
    pub async fn plan_restore(&self, vm: VmId, wanted: &[(DiskSpec, Root)]) -> Result<Vec<String>, Refusal> {
        let (state, report, folder) = (self.node.state(), self.own_report(vm).await?, self.senders.folder(vm));
        let primary = state.primaries.get(&vm).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        self.senders.refuse_paused(vm)?;
        self.obstacle_to_stop(&primary.vm).await?.map_or(Ok(()), Err)?;
        refuse_other_names(primary, &report, wanted)?;
        if let Some(present) = blocking(move || Ok(Record::read(&folder).and_then(|one| one.acknowledged))).await? {
            let images = images_of(&differing(primary, &report, &present, wanted)?);
            if let Some((_, why)) = self.unbarrable(self.shared(&images).await?).await?.pop_first() {
                return Err(Refusal::new(Class::Refused, crate::failover::own_disks::volumes::NOT_WRITABLE, why));
            }
            drop(self.hold_images(vm, images).await?);
        }
        Ok(said(primary, &report, wanted))
    }

    /// Refused if anything but `vm` uses one of `images`.
    async fn hold_images(&self, vm: VmId, images: Vec<Image>) -> Result<(Uses, Volumes), Refusal> {
        let uses = uses_of_others(&self.node, vm).await;
        blocking(move || {
            let (uses, mut volumes) = (with_neighbours(uses, &images), Volumes::default());
            let disks = images.iter().map(|image| DiskSpec { target: image.target.clone(), bytes: image.bytes });
            refuse_unfit(&images, &Vec::from_iter(disks), &uses, &mut volumes).map(|()| (uses, volumes))
        })
        .await
    }

    /// Keeps every VM of the site from starting with the images, and opens them.
    async fn take_images(&self, restore: &Restore, prepared: &Prepared) -> Result<(Uses, Volumes), Refusal> {
        let (vm, images, mut terms) = (restore.vm(), images_of(&prepared.disks), Terms::default());
        terms.in_place = true;
        self.set_lock(vm, true).await?;
        let (uses, volumes) = self.hold_images(vm, images.clone()).await?;
        self.node
            .vms
            .service()?
            .reserve_images(vm, &Reservation { images: images.clone(), terms: terms.clone() })
            .await?;
        self.bar_everywhere(vm, restore.token, &self.shared(&images).await?).await?;
        Ok((uses, self.open_for_writing(vm, &images, &terms, volumes).await?))
    }

    pub(super) async fn check_images(&self, restore: &Restore, prepared: &Prepared) -> Result<(), Refusal> {
        let (vm, disks) = (restore.vm(), prepared.disks.clone());
        let report = self.stopped(vm).await?;
        if disks.iter().any(|disk| !report.images.contains(&disk.image)) {
            return Err(Refusal::new(Class::Refused, "disks_changed", "it has other images than when it was stopped")
                .remedy("repeat the restore"));
        }
        let (_, volumes) = self.take_images(restore, prepared).await?;
        // It may have been saved instead of shut down. Its memory would be resumed on the older disks.
        self.obstacle_to_stop(&restore.primary.vm).await?.map_or(Ok(()), Err)?;
        let (log, sent) = (self.restore_log(vm), self.senders.sender_folder(vm));
        blocking(move || {
            let _turn = sent.enter();
            let compare = format!("compare both sides with `landfall vm resync {vm}`, then repeat the restore");
            disks.iter().try_for_each(|disk| {
                let index = sent.indexes()?.find(&disk.image.target, &disk.from)?;
                let index = index.ok_or_else(|| Refusal::not_found("index", disk.image.target.as_str()));
                let checked = index.and_then(|index| disk.check(&log, &index, &volumes));
                checked.map_err(|why| if why.is_retryable() { why } else { why.remedy(&compare) })
            })?;
            let growths = disks.iter().map(|disk| growth(disk, &log, &volumes)).collect::<Result<Vec<_>, _>>()?;
            refuse_short(&Vec::from_iter(growths.into_iter().flatten()))
        })
        .await
    }

    pub(super) async fn write_images(&self, restore: &Restore) -> Result<(), Refusal> {
        let (vm, prepared) = (restore.vm(), self.prepared(restore).await?);
        let (uses, volumes) = self.take_images(restore, &prepared).await?;
        let (this, log) = (self.clone(), self.restore_log(vm));
        blocking(move || {
            prepared.disks.iter().try_for_each(|disk| {
                disk.write(&log, &uses, &volumes, &|offset| {
                    this.show_restored(vm, prepared.percent(disk.number, offset))
                })
            })
        })
        .await?;
        let service = self.node.vms.service()?;
        service.close_images(vm).await?;
        service.set_generation(vm, uuid::Builder::from_random_bytes(restore.token.0.to_be_bytes()).into_uuid()).await
    }

    /// Begins the record anew, without the differences of an earlier try.
    pub(super) async fn save_prepared(&self, vm: VmId, prepared: Prepared) -> Result<(), Refusal> {
        let folder = self.restore_folder(vm);
        blocking(move || {
            leftover::remove(&folder)?;
            std::fs::create_dir(&folder).map_err(|error| fault("create", &folder, &error))?;
            durable::sync_folder(durable::folder_of(&folder))?;
            let bytes = serde_json::to_vec(&prepared).map_err(|error| fault("write", &folder, &error.into()))?;
            durable::replace(&folder.join(RECORD), &bytes)
        })
        .await
    }

    pub(super) async fn prepared(&self, restore: &Restore) -> Result<Prepared, Refusal> {
        let (file, token) = (self.restore_folder(restore.vm()).join(RECORD), restore.token);
        blocking(move || {
            let read = std::fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice::<Prepared>(&bytes)?));
            let other = || std::io::Error::other("it belongs to another restore");
            let own = read.and_then(|prepared| if prepared.token == token { Ok(prepared) } else { Err(other()) });
            own.map_err(|error| fault("read", &file, &error))
        })
        .await
    }

    /// Lifts the bars of a restore and removes its files, before `vm` is unlocked: that starts it.
    pub(in crate::failover) async fn clear_restore(&self, vm: VmId) -> Result<(), Refusal> {
        let folder = self.restore_folder(vm);
        if !folder.exists() {
            return Ok(());
        }
        if self.node.state().primaries.contains(&vm) {
            let service = self.node.vms.service()?;
            service.close_images(vm).await?;
            self.lift_bar(vm).await?;
            service.reserve_images(vm, &Reservation { images: Vec::new(), terms: Terms::default() }).await?;
        }
        blocking(move || leftover::remove(&folder).map(drop)).await
    }
}
