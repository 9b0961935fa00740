//! Compares volumes with the replica between cycles, after a time in which no write map has watched them.
//!
//! The guest keeps writing, so a block that differs from the index proves nothing yet. The next point-in-time view tells
//! whether the guest has written it. If not, something else has: the points since the start are damaged, and the volumes
//! are resynced.

use std::collections::BTreeMap;
use std::pin::pin;

use landfall_proto::Refusal;
use landfall_proto::display::format_size;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::write_map::ComparisonProgress;
use landfall_proto::model::DiskSpec;
use landfall_replica::image::{Blocks, search_range};
use landfall_vm::instant::Mark;
use tokio::sync::watch;

use super::SourceReader;
use super::disk::direct_reads::DirectReadPass;
use super::disk::reading_order::Urgency;
use crate::node::workers::blocking::blocking;
use crate::send::spool::Spool;
use crate::send::spool::backlog::{Backlog, DiskBacklog};

/// The bytes that are read between two checks of whether a cycle is due.
const STEP_BYTES: u64 = 64 << 20;

/// What was compared since the last recovery point.
#[derive(Clone, Debug)]
pub(crate) struct Compared {
    /// The mark of that point, with whose indexes the volumes were compared.
    pub since: Mark,
    /// For each volume, the offset that was reached, and the blocks that differed.
    pub disks: BTreeMap<DiskTarget, (u64, Blocks)>,
}

impl SourceReader {
    /// Returns true if there is something to compare, and an acknowledged point to compare it with.
    pub(crate) fn can_compare(&self, spool: &Spool) -> bool {
        let acknowledged = spool.record.acknowledged.as_ref().map(|point| point.tip.root);
        let is_due = self.sender_folder.is_comparing() && !self.node.config.testing.hold_comparison;
        is_due && acknowledged.is_some() && acknowledged == self.tracked_root
    }

    /// Ends the comparison of the disks that the saved `backlog` will read in full, or no longer has.
    pub(super) async fn end_comparison_of_resynced(&self, backlog: &Backlog) -> Result<(), Refusal> {
        let mut progress = self.sender_folder.comparison();
        let is_trusted = |disk: &DiskBacklog| disk.unread_from != Some(0) && !disk.is_fully_pending();
        progress
            .offsets
            .retain(|target, _| backlog.disks.iter().any(|disk| disk.spec.target == *target && is_trusted(disk)));
        self.sender_folder.save_comparison(progress).await
    }

    /// Shows the `progress` that is about to be saved in the VM's status.
    pub(super) fn report_comparison(&self, progress: &ComparisonProgress) {
        let rest = |disk: &DiskSpec| Some(disk.bytes - progress.offsets.get(&disk.target)?);
        let message = match self.primary.vm.disks.iter().filter_map(rest).sum() {
            0 if !self.sender_folder.is_comparing() => return,
            0 => "the VM was off, so its volumes were compared with the replica, and they are equal".to_owned(),
            bytes => format!(
                "the VM was off, so its new recovery points are unconfirmed until {} more of its volumes have been \
                 compared with the replica",
                format_size(bytes)
            ),
        };
        self.reporter.record_full_scan("cold_start", message);
    }

    /// Compares the volumes until `wake` completes, and returns its result.
    pub(crate) async fn compare_until<T>(&mut self, spool: &Spool, wake: impl Future<Output = T>) -> T {
        if !self.can_compare(spool) {
            return wake.await;
        }
        let (stop, is_stopped) = watch::channel(());
        let waiting = async move {
            let _stop = stop;
            wake.await
        };
        let (woken, compared) = tokio::join!(waiting, Box::pin(self.compare(spool, is_stopped)));
        if let Err(refusal) = compared {
            tracing::debug!(vm = %self.primary.vm.name, %refusal, "the comparison of the volumes continues after the next cycle");
        }
        woken
    }

    /// Extends [`Self::compared`] until the sender of `stop` is dropped.
    async fn compare(&mut self, spool: &Spool, mut stop: watch::Receiver<()>) -> Result<(), Refusal> {
        let newest = spool.record.acknowledged.as_ref().map(|point| point.tip);
        let Some((backlog, newest)) = self.backlog_from_last_point(spool, newest).zip(newest) else { return Ok(()) };
        let is_compared = |disk: &&DiskBacklog| self.sender_folder.comparison().offsets.contains_key(&disk.spec.target);
        let disks: Vec<DiskBacklog> = backlog.disks.iter().filter(is_compared).cloned().collect();
        let direct_disks = tokio::select! {
            found = self.find_direct_disks() => found?,
            _ = stop.changed() => return Ok(()),
        };
        // Only a backlog may keep them, because its views tell when they become invalid.
        self.direct_disks = None;
        let mut pass = Some(DirectReadPass::begin(self, &direct_disks, Some(Urgency::Comparison)));
        for disk in disks {
            let Some(readers) = &pass else { break };
            let method = self.disk_source(readers, &disk.spec).await?.method.at_full_speed().without_waiting();
            let (folder, target) = (self.sender_folder.clone(), disk.spec.target.clone());
            let compared =
                self.compared.get_or_insert_with(|| Compared { since: Mark(newest.root), disks: BTreeMap::new() });
            let saved = || (folder.comparison().offsets.get(&target).copied().unwrap_or(0), Blocks::default());
            let (mut offset, mut differing) = compared.disks.remove(&target).unwrap_or_else(saved);
            let is_stopped = stop.clone();
            let mut reading = pin!(blocking(move || {
                let mut read = || {
                    let (index, content) = (folder.find_index(&disk)?, method.open()?);
                    while offset < disk.spec.bytes && is_stopped.has_changed().is_ok() {
                        let step = offset..disk.spec.bytes.min(offset + STEP_BYTES);
                        search_range(
                            &content,
                            &index,
                            step.clone(),
                            &mut |block| differing.insert(block),
                            &mut |_| (),
                        )?;
                        offset = step.end;
                    }
                    content.close();
                    Ok::<(), Refusal>(())
                };
                let outcome = read();
                Ok((outcome, offset, differing))
            }));
            let (outcome, offset, differing) = tokio::select! {
                read = &mut reading => read?,
                _ = stop.changed() => {
                    // This also ends a direct read that waits for its turn.
                    pass = None;
                    reading.await?
                }
            };
            compared.disks.insert(target, (offset, differing));
            outcome?;
        }
        Ok(())
    }
}
