//! Fetches the changed blocks of a legacy restore (below level 8) into the staging log. Resumes after a lost
//! connection.

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::message::data::{DataRequest, Hello};
use landfall_proto::message::rewind::{FetchAnswer, FetchHello, FetchPlace, FetchUse};
use landfall_proto::model::{PointName, Primary};
use landfall_proto::{Refusal, feature};
use landfall_replica::image::change_set::{ChangeSetWriter, logged_bytes};
use landfall_replica::image::durable::{self, total_bytes};
use landfall_replica::image::extent::{self, Order};
use landfall_replica::image::restore::late_log;
use landfall_replica::image::room::{self, Reservation};
use landfall_replica::pack::Unpacker;
use landfall_store::State;
use landfall_vm::aside::wait;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::parts::PartProgress;
use super::record::LegacyPlan;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::own_disks::required_headroom;
use crate::failover::own_disks::fetch_session;
use crate::failover::own_disks::restore::writing::is_restore_needed;
use crate::failover::own_disks::restore::{Restores, restore_ended_error};
use crate::node::network::answers::unexpected_response_error;
use crate::node::workers::blocking::blocking;

/// Timeout for one frame from the replica host, which first has to read the hashes of both recovery points.
const FRAME_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of extents queued between the connection and the log (up to 1 MiB).
const MAX_QUEUED_EXTENTS: usize = 16;

/// A staging log that is still being written.
struct OpenLog {
    path: PathBuf,
    writer: ChangeSetWriter,
    order: Order,
    /// The disk space reserved for a part (batch), whose size is known. Other logs reserve space as they grow.
    _room: Option<Reservation>,
}

impl OpenLog {
    /// Opens the log at `path`, or returns `None` if it is complete. With `parts`, always starts a new log at the
    /// position up to which the images are written. Performs blocking I/O.
    fn open(path: &Path, parts: Option<&PartProgress>) -> Result<Option<Self>, Refusal> {
        let mut order = Order::default();
        if let Some(PartProgress { bytes, written, .. }) = parts {
            order.passed(written.disk, written.offset);
            let writer = ChangeSetWriter::create(path, None)?;
            let room = room::reserve(durable::folder_of(path), "one batch of a restore", *bytes)?;
            return Ok(Some(Self { path: path.to_owned(), writer, order, _room: Some(room) }));
        }
        let writer = match ChangeSetWriter::resume(path, u64::MAX) {
            Ok((_, existing)) if existing.complete => return Ok(None),
            Ok((writer, existing)) => {
                order = existing.order;
                writer
            }
            Err(_) => ChangeSetWriter::create(path, None)?,
        };
        // Guests may write to the same file system.
        let writer = writer.leaving(required_headroom(total_bytes(path)?));
        Ok(Some(Self { path: path.to_owned(), writer, order, _room: None }))
    }
}

impl Restores {
    /// Fetches the next log that `legacy_plan` needs. For a part (batch), returns where the next part starts.
    pub(super) async fn fetch_log(&self, vm: VmId, legacy_plan: &LegacyPlan) -> Result<Option<FetchPlace>, Refusal> {
        let state = self.node.state();
        let primary = state.primaries.get(&vm).ok_or_else(restore_ended_error)?;
        let late_log_target = legacy_plan.ahead.filter(|ahead| *ahead != legacy_plan.from);
        let path = if late_log_target.is_some() { late_log(&self.disks.log_path(vm)) } else { self.disks.log_path(vm) };
        let written = legacy_plan.parts.as_ref().map(|parts| parts.written);
        let parts = legacy_plan.parts.clone();
        let Some(log) = blocking(move || OpenLog::open(&path, parts.as_ref())).await? else { return Ok(None) };
        let request = Box::new(FetchHello {
            vm,
            from: legacy_plan.from,
            to: late_log_target.unwrap_or(legacy_plan.to),
            disks: legacy_plan.disks.iter().map(|disk| disk.image.target.clone()).collect(),
            resume_at: log.writer.counts().extents,
        });
        let purpose = match written {
            None => FetchUse::Log,
            Some(place) if place == FetchPlace::default() => FetchUse::FirstPart,
            Some(_) => FetchUse::LaterPart,
        };
        let hello = match written.is_some() || state.level_with(&primary.to) >= feature::ROUNDS {
            true => Hello::FetchFrom(Form, request, log.order.place(), purpose),
            false => Hello::Fetch(Form, request),
        };
        let (frame_sender, frames) = mpsc::channel(MAX_QUEUED_EXTENTS);
        let this = self.clone();
        let plan = legacy_plan.clone();
        let writing = blocking(move || this.fill_log(vm, log, &plan, frames));
        // Half-written images need their remaining data even if the restore is gone from the committed state.
        let is_wanted = |state: &State| is_restore_needed(state, vm, legacy_plan.token);
        let receiving = self.run_while(is_wanted, self.receive_frames(primary, legacy_plan.to, hello, frame_sender));
        let (written, received) = tokio::join!(writing, receiving);
        let next = written?;
        received.map(|()| next)
    }

    /// Appends `frames` to the log until the stream ends or the part is full. Performs blocking I/O.
    fn fill_log(
        &self,
        vm: VmId,
        OpenLog { path, mut writer, mut order, _room }: OpenLog,
        legacy_plan: &LegacyPlan,
        mut frames: mpsc::Receiver<DataRequest>,
    ) -> Result<Option<FetchPlace>, Refusal> {
        let mut unpacker = Unpacker::default();
        let sizes: Vec<u64> = legacy_plan.disks.iter().map(|disk| disk.bytes).collect();
        let mut remaining_bytes = legacy_plan.parts.as_ref().map_or(u64::MAX, |parts| parts.bytes);
        let mut is_first = true;
        let next = loop {
            // The receiving task reports why the stream ended early.
            let Some(frame) = wait(frames.recv()) else { return writer.flush().map(|()| None) };
            match unpacker.whole(frame)? {
                DataRequest::Extent(extent) if logged_bytes(&extent) > remaining_bytes => break Some(order.place()),
                DataRequest::Extent(extent) => {
                    extent::check(&extent, &sizes)?;
                    order.check(&extent)?;
                    writer.append(&extent)?;
                    remaining_bytes -= logged_bytes(&extent);
                    // Clear the last error now, since one percent of a large disk can take hours. Not for a part, which
                    // may fail again after its extents have arrived.
                    if std::mem::take(&mut is_first) && legacy_plan.parts.is_none() {
                        self.tasks.set_error(vm, Task::Restore, None);
                    }
                    self.disks.report_restore_percent(vm, legacy_plan.percent(extent.disk, extent.offset));
                }
                DataRequest::End { extents } if extents == writer.counts().extents => break None,
                _ => return Err(unexpected_response_error("the replica host")),
            }
            if writer.lacks().is_some() {
                return Err(self.no_space_error(durable::folder_of(&path)));
            }
        };
        writer
            .seal(None)
            .map(|()| next)
            .map_err(|why| if writer.lacks().is_some() { self.no_space_error(durable::folder_of(&path)) } else { why })
    }

    /// Requests the changed blocks from the replica host, and forwards its frames to `frame_sender` until they end.
    async fn receive_frames(
        &self,
        primary: &Primary,
        target: PointName,
        hello: Hello,
        frame_sender: mpsc::Sender<DataRequest>,
    ) -> Result<(), Refusal> {
        // The replica may have moved to another host, which lacks a recovery point that was built from a rewind point.
        self.request_point(primary, Some(target)).await?;
        let mut session = self.disks.connect_to_replica_host(primary).await?;
        let max_frame = Alpn::Data.frame_max();
        let lost_error = |error| fetch_session::connection_lost_error(&primary.to, &error);
        frame::send(&mut session.send, &hello, max_frame).await.map_err(lost_error)?;
        loop {
            let next = timeout(FRAME_TIMEOUT, frame::receive(&mut session.receive, max_frame)).await;
            match next.unwrap_or(Err(FrameError::Late(FRAME_TIMEOUT))).map_err(lost_error)? {
                FetchAnswer::Working => {}
                FetchAnswer::Refused(refusal) => return Err(refusal),
                FetchAnswer::Part(part) => {
                    let is_last = matches!(part, DataRequest::End { .. });
                    if frame_sender.send(part).await.is_err() || is_last {
                        return Ok(());
                    }
                }
            }
        }
    }
}
