//! Turns an instant (point-in-time view) into a change set: scans the disks, releases the view and seals the spool.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::DiskTarget;
use landfall_proto::level::Since;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::message::reading::DiskReading;
use landfall_proto::model::DiskSpec;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::LastScan;
use landfall_replica::image::tree::content_root_of;
use landfall_vm::aside::{BrokeOff, aside};
use landfall_vm::instant::Mark;
use landfall_vm::service::{FreezeMethod, Frozen, Image};
use landfall_vm::standstill::Standstill;

use super::changes::ensure_not_running_elsewhere;
use super::scan::{DeferredChanges, ScanJob, ScanOutcome, ScanResults, SpooledScan};
use crate::codes;
use crate::decide::send::disk_size;
use crate::node::workers::blocking::blocking;
use crate::send::source::SourceReader;
use crate::send::source::marks::release_with_new_mark;
use crate::send::spool::backlog::descent_of;
use crate::send::spool::comparison;

/// The result of capturing a point-in-time view.
pub(super) enum CaptureOutcome {
    Point(CapturedPoint),
    /// No change set was spooled. The dirty bitmap of this mark records later writes.
    Deferred(DeferredChanges, Mark),
}

/// A spooled recovery point, with statistics about its capture.
#[derive(Clone, Debug)]
pub struct CapturedPoint {
    /// The change set; its extents are in the spool.
    pub change_set: ChangeSet,
    /// The number of bytes that the change set modifies.
    pub bytes: u64,
    /// How the point-in-time view was obtained.
    pub method: FreezeMethod,
    /// How long the VM was paused.
    pub paused_micros: u64,
    /// How each disk was read.
    pub readings: Vec<DiskReading>,
    /// The file metadata at the time of each scan, used to skip unchanged disks later.
    pub scans: Vec<(DiskTarget, LastScan)>,
}

impl SourceReader {
    /// Runs `job` and releases its point-in-time view. Unless the changes are deferred, announces the disk identities
    /// to the destination and seals the change set of point `sequence` in the spool.
    pub(super) async fn capture(
        &mut self,
        job: ScanJob,
        standstill: Standstill,
        sequence: u64,
    ) -> Result<CaptureOutcome, Refusal> {
        let Self { node, primary, sender_folder, announcement, .. } = self;
        let announcement = announcement.as_mut().filter(|_| job.detects_replaced);
        let Frozen { method, run, consistency, .. } = job.instant.frozen;
        let backlog = Arc::clone(&job.backlog);
        let comparison = Since(comparison::state_of(&job.comparison));
        let taken_at = node.outside.clock.wall();
        let scanned = aside(move || job.run()).await.map_err(|BrokeOff| {
            Refusal::new(
                Class::Failed,
                codes::SCAN,
                "scanning the VM's disks failed unexpectedly; see the agent's log (`journalctl -u landfall`)",
            )
        });
        let consistency_check = ensure_not_running_elsewhere(node, primary.vm.id, method, Duration::ZERO).await;
        let scanned = match consistency_check.and(scanned).flatten() {
            Ok(ScanOutcome::Spooled(scanned)) => *scanned,
            Ok(ScanOutcome::Deferred(changes)) => {
                let mark = release_with_new_mark(node, standstill, backlog.mark_to_keep()).await?;
                return Ok(CaptureOutcome::Deferred(*changes, mark));
            }
            Err(refusal) => {
                drop(standstill.end().await);
                return Err(refusal);
            }
        };
        // Start the new dirty bitmap as the last operation on the VM, so that a following migration carries it along.
        let tip = Tip { sequence, root: content_root_of(&scanned.results.disks) };
        let thawed = standstill.end_as(Mark(tip.root), backlog.mark_to_keep()).await?;
        sender_folder.record_instant(sequence, (method == FreezeMethod::Off).then_some(run));
        let SpooledScan { mut writer, guard, results: ScanResults { disks, scans, readings, replaced, untracked, .. } } =
            scanned;
        // Announce before sealing. A sealed change set is sent after a crash, but the list of replaced disks would be
        // lost.
        let announced = match announcement {
            Some(announcement) => announcement.send(node, primary, sequence, &replaced).await,
            None => Ok(()),
        };
        let descent = descent_of(untracked.iter().map(|(target, is_emptied)| (target, true, *is_emptied)));
        let change_set = ChangeSet {
            base: backlog.base,
            tip,
            disks,
            taken_at,
            consistency,
            stays: false,
            resume_at: 0,
            descent,
            comparison,
        };
        let sealed = change_set.clone();
        let sender_folder = sender_folder.clone();
        let bytes = writer.counts().bytes;
        blocking(move || {
            let _guard = guard;
            let outcome = announced.and_then(|()| writer.seal(Some(&sealed)));
            drop(writer);
            if outcome.is_err()
                && let Err(refusal) = sender_folder.discard_capture(&backlog.roots())
            {
                tracing::warn!(%refusal, "an abandoned change set could not be removed");
            }
            outcome
        })
        .await?;
        let paused_micros = thawed.stood_still_micros;
        Ok(CaptureOutcome::Point(CapturedPoint { change_set, bytes, method, paused_micros, readings, scans }))
    }
}

/// Finds the image of `disk` in `images`. Fails if the image is missing or its size has changed.
pub fn find_image<'a>(images: &'a [Image], disk: &DiskSpec) -> Result<&'a Image, Refusal> {
    let image = images.iter().find(|image| image.target == disk.target).ok_or_else(|| {
        Refusal::new(Class::Failed, codes::DISK_MISSING, format!("the VM no longer has a disk '{}'", disk.target))
            .remedy("check the VM's disks with `virsh domblklist`, and reattach the disk if it was removed by mistake")
            .field("disk")
    })?;
    disk_size::check_matches_replica(&disk.target, disk.bytes, image.bytes)?;
    Ok(image)
}

/// Returns the wall clock time in nanoseconds since the Unix epoch, for comparison with file timestamps.
pub(crate) fn unix_nanos(clock: &dyn Clock) -> i128 {
    i128::from(clock.wall().0) * 1_000_000
}
