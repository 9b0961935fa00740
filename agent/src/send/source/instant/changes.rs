//! Takes an instant (point-in-time view), and asks the VM service for the writes since the backlog's mark (dirty
//! bitmap).
//!
//! If the writes fit into the spool, they become a recovery point. If they are too large or unknown, they join the
//! backlog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{DiskTarget, Root, VmId};
use landfall_proto::message::data::Descent;
use landfall_proto::message::write_map::ComparisonProgress;
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::Bug;
use landfall_proto::{Code, Refusal, planted};
use landfall_replica::image::{BLOCK_BYTES, Blocks};
use landfall_vm::instant::{Asked, Instant};
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{FreezeMethod, Frozen, Image, ImageFormat};
use landfall_vm::standstill::Standstill;

use super::capture::{CaptureOutcome, CapturedPoint};
use super::scan::{DeferredChanges, ScanJob};
use super::tracking_check::{CheckCursor, CheckSlice};
use crate::decide::send::rounds::SpoolLimit;
use crate::decide::send::view_timeout::has_expired;
use crate::latest::Latest;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, vm_service::vm_locations};
use crate::send::source::SourceReader;
use crate::send::source::disk::direct_reads::DirectDisks;
use crate::send::source::marks::set_mark;
use crate::send::spool::Spool;
use crate::send::spool::backlog::Backlog;
use crate::send::transport::session::SessionError;

/// Disks up to this size are read from a single view, since even a slow hard disk reads them within one slice.
pub(super) const SMALL_DISK_BYTES: u64 = 512 << 20;

/// The maximum age of other hosts' VM reports before the disks are read. The hosts are queried again afterwards.
pub(super) const MAX_REPORT_AGE: Duration = Duration::from_secs(2);

/// Returns true if the VM is off, or if no restart or image change since `earlier` could explain a lost dirty bitmap.
fn is_same_run(earlier: &Frozen, now: &Frozen) -> bool {
    let has_image =
        |image: &Image| earlier.images.iter().any(|old| old.target == image.target && old.path == image.path);
    let mut guest_images = now.images.iter().filter(|image| is_disk_of_guest(image.target.as_str()));
    now.method == FreezeMethod::Off || (earlier.run == now.run && guest_images.all(has_image))
}

/// Fails if the VM is off on this host but running on another, which would make its disks inconsistent. Accepts host
/// reports that are up to `age` old.
pub(crate) async fn ensure_not_running_elsewhere(
    node: &Node,
    vm: VmId,
    method: FreezeMethod,
    age: Duration,
) -> Result<(), Refusal> {
    if method != FreezeMethod::Off || !node.vms.defines_vms().await? || planted::is(Bug::OffReadWhileItRuns) {
        return Ok(());
    }
    // Report the VM as busy, since this lasts only until the other host becomes the sender.
    let busy = |why: Refusal| Refusal { code: Code::VmBusy.word().into(), ..why };
    vm_locations::refuse_running_elsewhere(node, vm, age).await.map_err(busy)
}

impl SourceReader {
    /// Starts a new dirty bitmap that covers all disks, and adds the writes recorded so far to `backlog`.
    pub(crate) async fn renew_mark(&mut self, spool: &mut Spool, backlog: Backlog) -> Result<Backlog, SessionError> {
        let hold_time = self.hold_timeout.timeout_for(&self.primary.vm.disks);
        let (standstill, instant) = self.open_instant(spool, Asked::since(backlog.since), hold_time, false).await?;
        let job = self.new_scan_job(instant, backlog, SpoolLimit::Never);
        Ok(self.run_scan_job(spool, job, standstill, hold_time, 0).await?)
    }

    /// Takes a point-in-time view, and either spools its change set or adds its dirty blocks to `backlog`.
    pub(crate) async fn capture_changes(
        &mut self,
        spool: &mut Spool,
        mut backlog: Backlog,
        spool_limit: SpoolLimit,
        available_bytes: u64,
    ) -> Result<Backlog, SessionError> {
        if planted::is(Bug::BitmapArmedLate) && backlog.is_saved {
            backlog.since = set_mark(&self.node, self.primary.vm.id, backlog.mark_to_keep()).await?;
        }
        let mut request = Asked::since(backlog.since);
        request.application = spool_limit != SpoolLimit::Never && self.should_freeze_guest(spool).await;
        request.skips_unchanged = !request.application && {
            let tracked_root = self.tracked_root.take();
            self.may_skip_unchanged(tracked_root, &backlog).await?
        };
        let hold_time = self.hold_timeout.timeout_for(&self.primary.vm.disks);
        let (standstill, instant) = self.open_instant(spool, request, hold_time, backlog.is_saved).await?;
        let just_marked = self.state_at_mark.as_ref().is_some_and(|earlier| is_same_run(earlier, &instant.frozen));
        self.record_lost_tracking(&instant, just_marked);
        let untracked = instant.views.iter().filter(|view| !view.is_tracked()).map(|view| view.target.clone());
        self.sender_folder.update_untracked(untracked.collect(), instant.frozen.run, just_marked);
        let suspect = self.find_suspect_disks(spool, &instant, &backlog).await?;
        // A full scan may find few enough changes for one spool, so do not switch to parts yet.
        let needs_scan = self.primary.vm.disks.iter().any(|disk| self.needs_full_scan(&instant, disk));
        backlog.in_round = !needs_scan;
        let mut job =
            self.new_scan_job(instant.clone(), backlog, if needs_scan { SpoolLimit::Never } else { spool_limit });
        job.skips_unchanged = request.skips_unchanged;
        if !needs_scan && !job.backlog.is_saved && !request.skips_unchanged {
            job.check_slice = self.slice_to_check(&instant).await?;
        }
        let finished = self.run_scan_job(spool, job, standstill, hold_time, available_bytes).await;
        if request.application && (finished.is_err() || spool.in_flight.is_some()) {
            self.record_requested_freeze(&instant);
        }
        let backlog = finished?;
        if let Some(suspect) = suspect {
            self.reject_outdated_disks(spool, suspect).await?;
        }
        Ok(backlog)
    }

    fn new_scan_job(&mut self, instant: Instant, backlog: Backlog, spool_limit: SpoolLimit) -> ScanJob {
        let (mut comparison, mut differing) = (self.sender_folder.comparison(), BTreeMap::new());
        let compared =
            self.compared.take().filter(|compared| !backlog.is_saved && backlog.since == Some(compared.since));
        for (target, (offset, blocks)) in compared.into_iter().flat_map(|compared| compared.disks) {
            comparison.offsets.entry(target.clone()).and_modify(|reached| *reached = offset);
            differing.insert(target, blocks);
        }
        let has_rest = |target: &DiskTarget, offset: u64| {
            backlog.disks.iter().any(|disk| disk.spec.target == *target && offset < disk.spec.bytes)
        };
        comparison.offsets.retain(|target, offset| has_rest(target, *offset));
        let is_last =
            self.node.state().vm(self.primary.vm.id).awaits_last_point() && instant.frozen.method == FreezeMethod::Off;
        ScanJob {
            comparison,
            differing,
            needs_confirmed_point: is_last,
            sender_folder: self.sender_folder.clone(),
            clock: Arc::clone(&self.node.outside.clock),
            instant,
            backlog: Arc::new(backlog),
            closing: spool_limit,
            check_slice: None,
            compression: landfall_store::settings::Compression::Off,
            skips_unchanged: false,
            detects_replaced: false,
        }
    }

    /// Runs `job` within the time limit `hold_time`, and records the outcome in the spool or the backlog.
    async fn run_scan_job(
        &mut self,
        spool: &mut Spool,
        mut job: ScanJob,
        standstill: Standstill,
        hold_time: Duration,
        available_bytes: u64,
    ) -> Result<Backlog, Refusal> {
        let backlog = Arc::clone(&job.backlog);
        let instant = job.instant.clone();
        let (spool_limit, comparison) = (job.closing, job.comparison.clone());
        // If the VM is paused for the capture, postpone compression until the upload.
        spool.is_compressed = instant.frozen.method != FreezeMethod::Stopped;
        if spool.is_compressed {
            job.compression = self.destination.compression(&self.node.state());
        }
        let next_cursor = job.check_slice.as_ref().map(|slice| slice.next_cursor.clone());
        let sequence = spool.next_sequence(backlog.base);
        job.detects_replaced = self.pending_announcement(&instant).is_some();
        let began = self.node.outside.clock.now();
        let capture = self.capture(job, standstill, sequence).await;
        let elapsed = self.node.outside.clock.now().since(began);
        let mut backlog = Arc::unwrap_or_clone(backlog);
        match capture {
            Ok(CaptureOutcome::Point(captured)) => {
                self.rounds.record_point(captured.bytes, available_bytes);
                self.record_point(spool, &instant, captured);
                self.report_comparison(&comparison);
                self.sender_folder.save_comparison(ComparisonProgress { has_failed: false, ..comparison }).await?;
                if let Some(cursor) = next_cursor {
                    self.sender_folder.run_locked(move |folder| cursor.save(&folder.path)).await?;
                }
                Ok(backlog)
            }
            Ok(CaptureOutcome::Deferred(DeferredChanges { written, untracked, missed }, mark)) => {
                match missed {
                    Some((target, blocks)) => self.record_missed_writes(&mut backlog, &target, &blocks).await?,
                    None => self.sender_folder.save_comparison(comparison).await?,
                }
                backlog.add_dirty_blocks(&written, mark);
                backlog.disks.iter_mut().zip(untracked).for_each(|(disk, untracked)| disk.is_untracked.0 = untracked);
                let is_sent = |target: &DiskTarget| backlog.disks.iter().any(|disk| disk.spec.target == *target);
                self.direct_disks =
                    Some(DirectDisks::from_instant(&instant, is_sent)).filter(|offered| !offered.is_empty());
                self.state_at_mark = Some(instant.frozen);
                let backlog =
                    self.sender_folder.run_locked(move |folder| backlog.save(folder).map(|()| backlog)).await?;
                self.end_comparison_of_resynced(&backlog).await.map(|()| backlog)
            }
            Err(why) => {
                if has_expired(hold_time, elapsed) || matches!(spool_limit, SpoolLimit::Largest(_)) {
                    self.rounds.record_overflow();
                }
                Err(self.hold_timeout.handle_read_failure(why, hold_time, elapsed))
            }
        }
    }

    /// Reports that tracking has missed writes to `blocks` of the disk `target`, which is about to be resynced.
    async fn record_missed_writes(
        &self,
        backlog: &mut Backlog,
        target: &DiskTarget,
        blocks: &Blocks,
    ) -> Result<(), Refusal> {
        let comparison = self.sender_folder.comparison();
        self.reporter.warn_missed_writes(target, blocks.bytes(), !comparison.offsets.is_empty());
        // As for any lost bitmap, the scan decides whether parts are needed.
        backlog.in_round = false;
        if comparison.offsets.is_empty() {
            return Ok(());
        }
        // One block makes the part that carries the news. More would hide from the resync how much data was lost.
        for disk in backlog.disks.iter_mut().filter(|disk| disk.spec.target == *target) {
            disk.left.extend(blocks.batch(0, BLOCK_BYTES, BLOCK_BYTES));
        }
        self.sender_folder.save_comparison(ComparisonProgress { has_failed: true, ..comparison }).await
    }

    /// Makes `captured` the change set in flight, and publishes its statistics.
    fn record_point(&mut self, spool: &mut Spool, instant: &Instant, captured: CapturedPoint) {
        let is_tracked = instant.views.iter().any(|view| view.is_tracked());
        self.reporter.status.send_modify(|status| {
            status.freeze = Some(match captured.method {
                FreezeMethod::Cloned if is_tracked => "tracked".to_owned(),
                FreezeMethod::Cloned => "cloned".to_owned(),
                FreezeMethod::Stopped => "stopped".to_owned(),
                FreezeMethod::Off => "off".to_owned(),
            });
            status.frozen_micros = captured.paused_micros;
            status.reading.0.disks = captured.readings;
            if captured.method != FreezeMethod::Off {
                status.reading.0.frozen_micros += captured.paused_micros;
            }
        });
        spool.record.scans = captured.scans;
        self.tracked_root = is_tracked.then_some(captured.change_set.tip.root);
        if matches!(captured.change_set.descent.0, Descent::Emptied(_)) {
            // The replica site takes such a disk for a new one, whose image it does not know yet.
            self.announcement.iter_mut().for_each(|announcement| announcement.is_sent = false);
        }
        spool.in_flight = Some(captured.change_set);
        self.initial_slot = None;
        self.slice_history = Arc::default();
        self.clear_read_state();
    }

    /// Returns true if this cycle may skip the disks that are reported as unchanged. The replica must be at the point
    /// that this sender tracked last (`tracked_root`), which guarantees that the disk sizes match their indexes.
    async fn may_skip_unchanged(&self, tracked_root: Option<Root>, backlog: &Backlog) -> Result<bool, Refusal> {
        let follows_tracked = !backlog.is_saved && backlog.base.is_some_and(|newest| Some(newest.root) == tracked_root);
        if !follows_tracked || self.node.state().vm(self.primary.vm.id).is_right_in_doubt() {
            return Ok(false);
        }
        let (folder, now) = (self.sender_folder.path.clone(), self.node.outside.clock.wall());
        Ok(!blocking(move || CheckCursor::load(&folder, now)).await?.is_due(now))
    }

    /// Reports a loss of change tracking if normally tracked disks are about to be read in full. `just_marked` says
    /// that this sender has just started the dirty bitmap, in which case no tracking was lost.
    fn record_lost_tracking(&self, instant: &Instant, just_marked: bool) {
        let was_tracked = |target: &DiskTarget| {
            let status = self.reporter.status.latest();
            let before = status.reading.0.disks.iter().find(|disk| disk.target == *target);
            let image = instant.frozen.images.iter().find(|image| image.target == *target);
            let is_normally_tracked =
                |image: &Image| image.format == ImageFormat::Qcow2 || image.bytes > SMALL_DISK_BYTES;
            before.map_or(image.is_some_and(is_normally_tracked), |disk| disk.tracked)
        };
        let untracked =
            instant.views.iter().filter(|view| !view.is_tracked() && !self.primary.excluded.contains(&view.target));
        let lost: Vec<&str> =
            untracked.filter(|view| was_tracked(&view.target)).map(|view| view.target.as_str()).collect();
        if !lost.is_empty() && !just_marked {
            let disks = lost.join(", ");
            let why = match self.unusable_maps.first() {
                Some((disk, why)) => {
                    format!("change tracking was lost for {disks}, and the write map of {disk} cannot be used: {why}")
                }
                None => format!(
                    "change tracking was lost for {disks}, which happens after a QEMU or host crash, after a write to \
                     a backing file, or for a raw disk after a shutdown or migration"
                ),
            };
            self.reporter.record_full_scan("tracking_lost", why);
        }
    }

    /// Opens a point-in-time view and checks it against the other hosts. Callers set `wait_if_busy` if failing on a
    /// busy VM would waste earlier reads.
    async fn open_instant(
        &mut self,
        spool: &Spool,
        request: Asked,
        hold_time: Duration,
        wait_if_busy: bool,
    ) -> Result<(Standstill, Instant), Refusal> {
        let service = Arc::clone(self.node.vms.service()?);
        let vm = self.primary.vm.id;
        let begin = || Standstill::hold(&service, vm, hold_time, request);
        loop {
            let (standstill, mut instant) =
                if wait_if_busy { self.busy_wait().retry_while_busy(begin).await } else { begin().await }?;
            ensure_not_running_elsewhere(&self.node, vm, instant.frozen.method, MAX_REPORT_AGE).await?;
            if instant.has_migrated && !planted::is(Bug::OffReadWhileItRuns) {
                vm_locations::refuse_migrated(&self.node, vm, MAX_REPORT_AGE).await?;
            }
            if let Some(standstill) = Box::pin(self.check_other_hosts(spool, standstill, &instant)).await? {
                if let Err(refusal) = Box::pin(self.consult_write_maps(&mut instant)).await {
                    drop(standstill.end().await);
                    return Err(refusal);
                }
                return Ok((standstill, instant));
            }
            self.clear_read_state();
        }
    }

    /// Returns the range that this cycle reads for the weekly tracking check. The check is skipped during a failover.
    async fn slice_to_check(&self, instant: &Instant) -> Result<Option<CheckSlice>, Refusal> {
        let is_tracked =
            |disk: &&DiskSpec| instant.views.iter().any(|view| view.target == disk.target && view.is_tracked());
        let tracked: Vec<&DiskSpec> = self.primary.vm.disks.iter().filter(is_tracked).collect();
        if tracked.is_empty() || self.node.state().vm(self.primary.vm.id).is_right_in_doubt() {
            return Ok(None);
        }
        let (folder, now) = (self.sender_folder.path.clone(), self.node.outside.clock.wall());
        let cursor = blocking(move || CheckCursor::load(&folder, now)).await?;
        if !cursor.is_due(now) {
            return Ok(None);
        }
        let length = self.queues.check_budget.take(self.primary.vm.id, self.interval, self.node.outside.clock.now());
        let slice = cursor.next_slice(&tracked, length, now);
        if slice.is_some() && !cursor.is_in_progress() {
            let why = "the weekly check reads part of the disks in each cycle to verify that change tracking has \
                 missed no writes";
            self.reporter.record_full_scan("weekly_check", why.to_owned());
        }
        Ok(slice)
    }

    /// Returns true if `disk` has lost its change tracking and is too large to read in full from this one view.
    fn needs_full_scan(&self, instant: &Instant, disk: &DiskSpec) -> bool {
        let view = instant.views.iter().find(|view| view.target == disk.target);
        view.is_some_and(|view| !view.is_tracked())
            && disk.bytes > SMALL_DISK_BYTES
            && !self.sender_folder.is_untracked(&disk.target, instant.frozen.run)
    }
}
