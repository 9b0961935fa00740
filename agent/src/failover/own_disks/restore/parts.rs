//! A restore whose log fits nowhere. With `--in-place` it is fetched, checked and written in parts, while the VM is off.
//!
//! The sender's indexes follow each part, so the next one is checked against what the images hold by then.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::rewind::FetchPlace;
use landfall_replica::evidence::Uses;
use landfall_replica::image::restore::RestoredDisk;
use landfall_replica::image::unchanged::Volumes;
use landfall_replica::image::{BLOCK_BYTES, IndexFolder};
use serde::{Deserialize, Serialize};

use super::Restore;
use super::images::{Prepared, images_of};
use crate::decide::failover::log_room;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::own_disks::{Plan, unusable};
use crate::failover::own_disks::growth::Growth;
use crate::failover::own_disks::restore::Restores;
use crate::node::blocking::blocking;

/// How far a restore in place is.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Parts {
    /// The most content of one part.
    pub(super) bytes: u64,
    /// Up to where the images are written.
    pub(super) written: FetchPlace,
    /// The part in the log, once it has passed its check. Its writing may have begun.
    checked: Option<CheckedPart>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct CheckedPart {
    /// What it makes of each disk.
    disks: Vec<RestoredDisk>,
    /// Where the next part begins; `None` if this is the last.
    next: Option<FetchPlace>,
}

/// Checks the part in `log` against the image of `disk`, and returns what it makes of that. Blocks.
fn check(
    disk: &RestoredDisk,
    log: &std::path::Path,
    indexes: &IndexFolder,
    volumes: &Volumes,
    is_last: bool,
) -> Result<RestoredDisk, Refusal> {
    if is_last {
        let index = indexes.find(&disk.image.target, &disk.from)?;
        let index = index.ok_or_else(|| Refusal::not_found("index", disk.image.target.as_str()))?;
        return disk.check(log, &index, volumes).map(|()| disk.clone());
    }
    // An index describes the whole image, also what that has grown by since the point.
    let whole = RestoredDisk { bytes: disk.image.bytes, ..disk.clone() };
    Ok(RestoredDisk { to: whole.index_after(log, indexes, volumes)?, ..disk.clone() })
}

impl Restores {
    /// The parts in which `restore` writes what is `prepared` by `plan`, if it needs any. Refused if no log can fit.
    /// Differences of unknown size are first logged, unless that `has_failed` or would keep the VM off.
    pub(super) async fn plan_parts(
        &self,
        restore: &Restore,
        plan: &Plan,
        prepared: &Prepared,
        has_failed: bool,
    ) -> Result<Option<Parts>, Refusal> {
        let place = self.disks.place_for(images_of(&prepared.disks)).await?;
        let is_short = plan.differing_bytes().map_or(prepared.has_grown_disk(), |bytes| bytes > place.bytes);
        if !restore.choices.in_place || !(is_short || has_failed) {
            return log_room::refuse(&self.node.name, plan.differing_bytes(), &place.folder, place.bytes)
                .map(|()| None);
        }
        self.parts_of(prepared).await.map(Some)
    }

    /// Gives up the log of `prepared`, and records parts for the room that this frees.
    pub(super) async fn turn_to_parts(&self, vm: VmId, prepared: &Prepared) -> Result<Prepared, Refusal> {
        let mut anew = Prepared { ahead: None, ..prepared.clone() };
        self.save_prepared(vm, anew.clone()).await?;
        anew.parts = Some(self.parts_of(&anew).await?);
        self.update_prepared(vm, anew.clone()).await.map(|()| anew)
    }

    /// The parts for the room that this host has now.
    async fn parts_of(&self, prepared: &Prepared) -> Result<Parts, Refusal> {
        // A short block amid an image has no entry of its own in the index.
        let is_odd = |disk: &&RestoredDisk| disk.bytes != disk.image.bytes && !disk.bytes.is_multiple_of(BLOCK_BYTES);
        if let Some(disk) = prepared.disks.iter().find(is_odd) {
            let why = format!(
                "the VM's disk {} was enlarged from a size that is not block-aligned, so it cannot be restored \
                 in place",
                disk.image.target
            );
            return Err(unusable(why).remedy(
                "free up disk space in a storage location or `work_dir` on the VM's host, then repeat the \
                     restore without --in-place",
            ));
        }
        let place = self.disks.place_for(images_of(&prepared.disks)).await?;
        Ok(Parts { bytes: place.part_bytes(), ..Parts::default() })
    }

    /// Has the next part in the log, checked and recorded.
    pub(super) async fn prepare_part(
        &self,
        vm: VmId,
        mut prepared: Prepared,
        volumes: &Volumes,
    ) -> Result<Prepared, Refusal> {
        let Some(parts) = prepared.parts.clone().filter(|parts| parts.checked.is_none()) else { return Ok(prepared) };
        let next = self.fetch(vm, &prepared).await?;
        let log = self.disks.restore_log(vm);
        let sent = self.senders.sender_folder(vm);
        let disks = prepared.disks.clone();
        let volumes = volumes.clone();
        let checking = blocking(move || {
            let _turn = sent.enter();
            disks.iter().map(|disk| check(disk, &log, &sent.indexes()?, &volumes, next.is_none())).collect()
        });
        prepared.parts = Some(Parts { checked: Some(CheckedPart { disks: checking.await?, next }), ..parts });
        self.update_prepared(vm, prepared.clone()).await.map(|()| prepared)
    }

    /// Writes all parts that are left. The record keeps the last one, which may be written again.
    pub(super) async fn write_parts(
        &self,
        vm: VmId,
        mut prepared: Prepared,
        uses: Uses,
        volumes: Volumes,
    ) -> Result<(), Refusal> {
        loop {
            prepared = self.prepare_part(vm, prepared, &volumes).await?;
            let Some(Parts { bytes, checked: Some(part), .. }) = prepared.parts.take() else { return Ok(()) };
            let log = self.disks.restore_log(vm);
            let disks = part.disks.clone();
            let uses = uses.clone();
            let volumes = volumes.clone();
            blocking(move || {
                disks.iter().try_for_each(|disk| {
                    let _room = Growth::of_images([(disk.image.clone(), disk.growth(&log, &volumes)?)])?;
                    disk.write(&log, &uses, &volumes, &|_| ())
                })
            })
            .await?;
            let Some(written) = part.next else { return Ok(()) };
            prepared.disks.iter_mut().zip(&part.disks).for_each(|(disk, now)| disk.from = now.to);
            prepared.parts = Some(Parts { bytes, written, checked: None });
            self.update_prepared(vm, prepared.clone()).await?;
            self.tasks.fault(vm, Task::Restore, None);
        }
    }
}
