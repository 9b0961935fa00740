//! The *legacy* restore protocol of version 0.5.0 and earlier (format level 7 and below).
//!
//! It is used for a restore that starts while a host of either site runs such a version, and to finish one that began
//! before an upgrade. The replica host streams the differences between two recovery points into a staging log.
//!
//! This file has the steps. `planning` describes the restore, `record` persists its plan, `fetching` fills the log,
//! `images` checks and writes the images, and `parts` does so in batches for `--in-place`.

mod fetching;
mod images;
mod parts;
mod planning;
mod record;

use landfall_proto::id::{Root, VmId};
use landfall_proto::model::DiskSpec;
use landfall_proto::{Refusal, feature};

pub(super) use self::planning::match_by_name;
use self::record::LegacyPlan;
use super::{Restore, Restores};
use crate::codes;
use crate::decide::replica_host::arrival_times::point_name;
use crate::send::schedule::demand::RequestedPoint;

/// The file in a VM's restore folder that holds the `LegacyPlan`.
pub(super) const LEGACY_RECORD_FILE: &str = "restore.json";

impl Restores {
    pub(super) async fn prepare_legacy(&self, restore: &Restore) -> Result<(), Refusal> {
        let (_, disks) = self.until_cancelled(restore, self.request_target(restore)).await?;
        self.describe_legacy_restore(restore.vm(), &disks).await?;
        // Stop the VM only after the other site has shown that it accepts recovery points.
        let new_point = self.until_cancelled(restore, self.senders.create_point(restore.vm(), false)).await?;
        Box::pin(self.prefetch_changes(restore, new_point, &disks)).await
    }

    /// Completes and verifies the staging log. Returns the notes for the operator.
    pub(super) async fn fetch_legacy(&self, restore: &Restore) -> Result<Vec<String>, Refusal> {
        let legacy_plan = self.legacy_plan_for(restore).await?;
        Box::pin(self.complete_log(restore, &legacy_plan)).await?;
        Ok([legacy_plan.left_alone, vec![restore.undo_note(legacy_plan.from.sequence)]].concat())
    }

    pub(super) async fn write_legacy(&self, restore: &Restore) -> Result<(), Refusal> {
        self.write_images(restore.vm(), self.legacy_plan_for(restore).await?).await
    }

    /// Writes the images of a restore that is gone from the committed state, from this host's saved plan alone.
    pub(super) async fn write_lost_legacy(&self, vm: VmId) -> Result<(), Refusal> {
        self.write_images(vm, self.read_legacy_plan(vm).await?).await
    }

    /// Stages the differences between `new_point`, which was just taken, and the `wanted` disks while the VM runs.
    async fn prefetch_changes(
        &self,
        restore: &Restore,
        new_point: RequestedPoint,
        wanted: &[(DiskSpec, Root)],
    ) -> Result<(), Refusal> {
        let vm = restore.vm();
        let Some(to) = restore.progress.point else { return Ok(()) };
        // Requesting a recovery point also retains it for a while.
        let retain_point = |point| self.until_cancelled(restore, self.request_point(&restore.primary, Some(point)));
        if let Ok(saved_plan) = self.legacy_plan_for(restore).await {
            match retain_point(saved_plan.from).await {
                Ok(_) => {
                    drop(new_point);
                    return self.prefetch_log(restore, saved_plan).await;
                }
                Err(why) if why.is_retryable() => return Err(why),
                Err(_) => {}
            }
        }
        let from = point_name(&new_point.point);
        let report = self.local.primary_report(vm).await?;
        let mapping = self.match_disks(&restore.primary, &report, new_point.content.clone(), wanted);
        let mapping = self.until_cancelled(restore, mapping).await?;
        let plan = self.plan_mapped_disks(&mapping, &restore.choices).await?;
        let disks = mapping.disks_to_write(&plan);
        let mut legacy_plan = LegacyPlan {
            token: restore.token,
            from,
            to,
            disks,
            left_alone: Vec::new(),
            ahead: Some(from),
            parts: None,
        };
        if self.plan_parts(restore, &plan, &legacy_plan, false).await?.is_some() {
            legacy_plan = legacy_plan.with_empty_part();
        } else if legacy_plan.has_grown_disk() || self.node.state().level_with(&restore.primary.to) < feature::ROUNDS {
            return Ok(());
        }
        retain_point(from).await?;
        drop(new_point);
        self.save_legacy_plan(vm, legacy_plan.clone()).await?;
        self.prefetch_log(restore, legacy_plan).await
    }

    /// Prefetches the log. If disk space runs out, an in-place restore switches to parts (batches).
    async fn prefetch_log(&self, restore: &Restore, legacy_plan: LegacyPlan) -> Result<(), Refusal> {
        match self.fetch_log(restore.vm(), &legacy_plan).await {
            Err(why) if why.code == codes::NO_ROOM && restore.choices.in_place && legacy_plan.parts.is_none() => {
                let in_parts = legacy_plan.with_empty_part();
                self.save_legacy_plan(restore.vm(), in_parts.clone()).await?;
                self.fetch_log(restore.vm(), &in_parts).await.map(drop)
            }
            fetched => fetched.map(drop),
        }
    }

    /// Fetches the rest of the log and verifies it. Starts over if the prefetched data is outdated.
    async fn complete_log(&self, restore: &Restore, legacy_plan: &LegacyPlan) -> Result<(), Refusal> {
        let complete = async |legacy_plan: &LegacyPlan| {
            // Parts are fetched later, by `check_images`, once the images are open.
            let fetched =
                if legacy_plan.parts.is_none() { self.fetch_log(restore.vm(), legacy_plan).await } else { Ok(None) };
            match fetched {
                Err(why) if why.code == codes::NO_ROOM && restore.choices.in_place => {
                    self.check_images(restore, &self.switch_to_parts(restore.vm(), legacy_plan).await?).await
                }
                Err(why) => Err(why),
                Ok(_) => self.check_images(restore, legacy_plan).await,
            }
        };
        let is_outdated =
            |why: &Refusal| [codes::NOT_FOUND, codes::DISKS_CHANGED, codes::ROOT_MISMATCH].contains(&why.code.as_str());
        match complete(legacy_plan).await {
            Err(why) if legacy_plan.ahead.is_some() && is_outdated(&why) => {
                let fresh = LegacyPlan { ahead: None, ..legacy_plan.clone() };
                self.save_legacy_plan(restore.vm(), fresh.clone()).await?;
                complete(&fresh).await
            }
            done => done,
        }
    }

    /// Stops the VM, saves its final state at the other site as the undo point, and records the final plan.
    pub(super) async fn stop_and_record_legacy(&self, restore: &Restore) -> Result<(), Refusal> {
        let vm = restore.vm();
        let (target, wanted) = self.stop_for_restore(restore).await?;
        let (report, new_point) = self.take_final_point(restore).await?;
        let mapping = self.match_disks(&restore.primary, &report, new_point.content.clone(), &wanted);
        let mapping = self.until_cancelled(restore, mapping).await?;
        let plan = self.plan_mapped_disks(&mapping, &restore.choices).await?;
        self.label_undo_point(restore, &new_point).await?;
        let legacy_plan = LegacyPlan {
            token: restore.token,
            from: point_name(&new_point.point),
            to: point_name(&target),
            disks: mapping.disks_to_write(&plan),
            left_alone: plan.skipped_disk_notes(),
            ahead: None,
            parts: None,
        };
        let earlier = self.legacy_plan_for(restore).await.ok();
        match earlier
            .as_ref()
            .filter(|earlier| earlier.ahead.is_some())
            .and_then(|earlier| legacy_plan.reusing_log_of(earlier))
        {
            Some(merged_plan) => self.update_legacy_plan(vm, merged_plan).await,
            None => {
                let has_failed = earlier.is_some_and(|earlier| earlier.parts.is_some());
                let parts = self.plan_parts(restore, &plan, &legacy_plan, has_failed).await?;
                self.save_legacy_plan(vm, LegacyPlan { parts, ..legacy_plan }).await
            }
        }
    }
}
