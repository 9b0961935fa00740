//! Turns an instant (point-in-time view) into a change set: scans the disks, releases the view and seals the spool.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::DiskTarget;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::message::reading::DiskReading;
use landfall_proto::model::DiskSpec;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::tree::content_root_of;
use landfall_replica::image::{Blocks, LastScan};
use landfall_vm::aside::{BrokeOff, aside};
use landfall_vm::instant::Mark;
use landfall_vm::service::{FreezeMethod, Frozen, Image};
use landfall_vm::standstill::Standstill;

use super::changes::refuse_torn;
use super::scan::{Found, Job, Outcome, Scanned};
use crate::codes;
use crate::decide::send::disk_size;
use crate::node::blocking::blocking;
use crate::send::source::SourceReader;
use crate::send::source::marks::end_marked;

/// The result of capturing a point-in-time view.
pub(super) enum Capture {
    Point(Captured),
    /// No change set was spooled. `written` lists each disk's dirty blocks up to the new `mark`.
    Deferred {
        written: Vec<Option<Blocks>>,
        mark: Mark,
    },
}

/// A spooled recovery point, with statistics about its capture.
#[derive(Clone, Debug)]
pub struct Captured {
    /// The change set; its extents are in the spool.
    pub change_set: ChangeSet,
    /// The number of bytes that the change set modifies.
    pub bytes: u64,
    /// How the point-in-time view was obtained.
    pub method: FreezeMethod,
    /// How long the VM was paused.
    pub stood_still_micros: u64,
    /// Bytes that differ although change tracking did not report them, by disk.
    pub missed: Vec<(DiskTarget, u64)>,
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
        job: Job,
        standstill: Standstill,
        sequence: u64,
    ) -> Result<Capture, Refusal> {
        let Self { node, primary, sender_folder, announcement, .. } = self;
        let announcement = announcement.as_mut().filter(|_| job.identifies);
        let Frozen { method, run, consistency, .. } = job.instant.frozen;
        let backlog = Arc::clone(&job.backlog);
        let taken_at = node.outside.clock.wall();
        let scanned = aside(move || job.run()).await.map_err(|BrokeOff| {
            Refusal::new(
                Class::Failed,
                codes::SCAN,
                "scanning the VM's disks failed unexpectedly; see the agent's log (`journalctl -u landfall`)",
            )
        });
        let is_whole = refuse_torn(node, primary.vm.id, method, Duration::ZERO).await;
        let scanned = match is_whole.and(scanned).flatten() {
            Ok(Outcome::Spooled(scanned)) => *scanned,
            Ok(Outcome::Deferred(written)) => {
                return Ok(Capture::Deferred {
                    written,
                    mark: end_marked(node, standstill, backlog.kept_mark()).await?,
                });
            }
            Err(refusal) => {
                drop(standstill.end().await);
                return Err(refusal);
            }
        };
        // Set the mark as the last operation on the VM, so that a following migration carries it along.
        let tip = Tip { sequence, root: content_root_of(&scanned.found.disks) };
        let thawed = standstill.end_as(Mark(tip.root), backlog.kept_mark()).await?;
        sender_folder.record_instant(sequence, (method == FreezeMethod::Off).then_some(run));
        if let Some(needed) = scanned.writer.lacks() {
            sender_folder.room.lacks(needed, node.outside.clock.now());
        }
        let Scanned { mut writer, turn, found: Found { disks, scans, missed, readings, replaced } } = scanned;
        // Announce before sealing. A sealed change set is sent after a crash, but the list of replaced disks would be
        // lost.
        let announced = match announcement {
            Some(announcement) => announcement.make(node, primary, sequence, &replaced).await,
            None => Ok(()),
        };
        let change_set =
            ChangeSet { base: backlog.base, tip, disks, taken_at, consistency, stays: false, resume_at: 0 };
        let sealed = change_set.clone();
        let sender_folder = sender_folder.clone();
        let bytes = writer.counts().bytes;
        blocking(move || {
            let _turn = turn;
            let outcome = announced.and_then(|()| writer.seal(Some(&sealed)));
            drop(writer);
            if outcome.is_err()
                && let Err(refusal) = sender_folder.give_up(&backlog.roots())
            {
                tracing::warn!(%refusal, "an abandoned change set could not be removed");
            }
            outcome
        })
        .await?;
        let stood_still_micros = thawed.stood_still_micros;
        Ok(Capture::Point(Captured { change_set, bytes, method, stood_still_micros, missed, readings, scans }))
    }
}

/// Finds the image of `disk` in `images`. Fails if the image is missing or its size has changed.
pub fn image_of<'a>(images: &'a [Image], disk: &DiskSpec) -> Result<&'a Image, Refusal> {
    let image = images.iter().find(|image| image.target == disk.target).ok_or_else(|| {
        Refusal::new(Class::Failed, codes::DISK_MISSING, format!("the VM no longer has a disk '{}'", disk.target))
            .field("disk")
    })?;
    disk_size::check(&disk.target, disk.bytes, image.bytes)?;
    Ok(image)
}

/// Returns the wall clock time in nanoseconds since the Unix epoch, for comparison with file timestamps.
pub(crate) fn nanos(clock: &dyn Clock) -> i128 {
    i128::from(clock.wall().0) * 1_000_000
}
