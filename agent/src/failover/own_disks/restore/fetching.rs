//! Brings the differences of a restore into a log on this node. After a broken line it goes on where it was.

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::message::data::{DataRequest, Hello};
use landfall_proto::message::rewind::{FetchAnswer, FetchHello, FetchPlace, FetchUse};
use landfall_proto::model::{PointName, Primary};
use landfall_proto::{Class, Refusal, feature};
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

use super::has_ended;
use super::images::Prepared;
use super::parts::Parts;
use crate::codes;
use crate::decide::failover::log_room;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::own_disks::left_free;
use crate::failover::own_disks::line;
use crate::failover::own_disks::restore::Restores;
use crate::node::answers::mismatched;
use crate::node::blocking::blocking;

/// How long the holder may send nothing: it first reads the hashes of both points.
const STALL: Duration = Duration::from_secs(300);
/// Extents between the line and the log, 1 MiB at most.
const EXTENTS_AHEAD: usize = 16;

/// A log that is not complete.
struct OpenLog {
    path: PathBuf,
    writer: ChangeSetWriter,
    order: Order,
    /// That of a part, whose size is known. Any other log reserves its room as it grows.
    _room: Option<Reservation>,
}

impl OpenLog {
    /// The log at `path`; `None` if it is complete. That of a part begins anew, where the images are written. Blocks.
    fn open(path: &Path, parts: Option<&Parts>) -> Result<Option<Self>, Refusal> {
        let mut order = Order::default();
        if let Some(Parts { bytes, written, .. }) = parts {
            order.passed(written.disk, written.offset);
            let writer = ChangeSetWriter::create(path, None)?;
            let room = room::reserve(durable::folder_of(path), "one batch of a restore", *bytes)?;
            return Ok(Some(Self { path: path.to_owned(), writer, order, _room: Some(room) }));
        }
        let writer = match ChangeSetWriter::resume(path, u64::MAX) {
            Ok((_, found)) if found.complete => return Ok(None),
            Ok((writer, found)) => {
                order = found.order;
                writer
            }
            Err(_) => ChangeSetWriter::create(path, None)?,
        };
        // Guests may write to the same file system.
        let writer = writer.leaving(left_free(total_bytes(path)?));
        Ok(Some(Self { path: path.to_owned(), writer, order, _room: None }))
    }
}

impl Restores {
    /// Completes the log that `prepared` needs next. If that is a part, returns where the next one begins.
    pub(super) async fn fetch(&self, vm: VmId, prepared: &Prepared) -> Result<Option<FetchPlace>, Refusal> {
        let state = self.node.state();
        let primary = state.primaries.get(&vm).ok_or_else(has_ended)?;
        let late_to = prepared.ahead.filter(|ahead| *ahead != prepared.from);
        let path = if late_to.is_some() { late_log(&self.disks.restore_log(vm)) } else { self.disks.restore_log(vm) };
        let written = prepared.parts.as_ref().map(|parts| parts.written);
        let parts = prepared.parts.clone();
        let Some(log) = blocking(move || OpenLog::open(&path, parts.as_ref())).await? else { return Ok(None) };
        let asked = Box::new(FetchHello {
            vm,
            from: prepared.from,
            to: late_to.unwrap_or(prepared.to),
            disks: prepared.disks.iter().map(|disk| disk.image.target.clone()).collect(),
            resume_at: log.writer.counts().extents,
        });
        let used_for = match written {
            None => FetchUse::Log,
            Some(place) if place == FetchPlace::default() => FetchUse::FirstPart,
            Some(_) => FetchUse::LaterPart,
        };
        let hello = match written.is_some() || state.level_with(&primary.to) >= feature::ROUNDS {
            true => Hello::FetchFrom(Form, asked, log.order.place(), used_for),
            false => Hello::Fetch(Form, asked),
        };
        let (arrived, frames) = mpsc::channel(EXTENTS_AHEAD);
        let this = self.clone();
        let own = prepared.clone();
        let writing = blocking(move || this.fill_log(vm, log, &own, frames));
        // Half written images need their parts also if the run is lost.
        let is_wanted = |state: &State| {
            state.site.restore_of(vm).is_some_and(|(_, run, _)| run.token == prepared.token)
                || state.site.half_restored.contains(&vm)
        };
        let receiving = self.as_long_as(is_wanted, self.receive(primary, prepared.to, hello, arrived));
        let (written, received) = tokio::join!(writing, receiving);
        let next = written?;
        received.map(|()| next)
    }

    /// Logs the `frames` until the last one, or until a part is full. Blocks.
    fn fill_log(
        &self,
        vm: VmId,
        OpenLog { path, mut writer, mut order, _room }: OpenLog,
        prepared: &Prepared,
        mut frames: mpsc::Receiver<DataRequest>,
    ) -> Result<Option<FetchPlace>, Refusal> {
        let mut unpacker = Unpacker::default();
        let sizes: Vec<u64> = prepared.disks.iter().map(|disk| disk.bytes).collect();
        let mut left_bytes = prepared.parts.as_ref().map_or(u64::MAX, |parts| parts.bytes);
        let mut is_first = true;
        let next = loop {
            // The receiver says why the frames have ended.
            let Some(frame) = wait(frames.recv()) else { return writer.flush().map(|()| None) };
            match unpacker.whole(frame)? {
                DataRequest::Extent(extent) if logged_bytes(&extent) > left_bytes => break Some(order.place()),
                DataRequest::Extent(extent) => {
                    extent::check(&extent, &sizes)?;
                    order.check(&extent)?;
                    writer.append(&extent)?;
                    left_bytes -= logged_bytes(&extent);
                    // A percent of a large disk takes hours. A part's own trouble may come after its extents.
                    if std::mem::take(&mut is_first) && prepared.parts.is_none() {
                        self.tasks.fault(vm, Task::Restore, None);
                    }
                    self.disks.show_restored(vm, prepared.percent(extent.disk, extent.offset));
                }
                DataRequest::End { extents } if extents == writer.counts().extents => break None,
                _ => return Err(mismatched("the replica host")),
            }
            if writer.lacks().is_some() {
                return Err(self.no_room(&path));
            }
        };
        writer.seal(None).map(|()| next).map_err(|why| if writer.lacks().is_some() { self.no_room(&path) } else { why })
    }

    /// Of this class the restore ends immediately, because each try would fetch everything again.
    fn no_room(&self, log: &Path) -> Refusal {
        let message = format!(
            "{} does not have enough disk space in {} to stage the data for the restore",
            self.node.name,
            durable::folder_of(log).display()
        );
        Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(log_room::REMEDY)
    }

    /// Passes the holder's frames on, up to their end.
    async fn receive(
        &self,
        primary: &Primary,
        target: PointName,
        hello: Hello,
        to: mpsc::Sender<DataRequest>,
    ) -> Result<(), Refusal> {
        // Another node may hold the replica by now, and lacks a point that was made of a tick.
        self.make_point_there(primary, Some(target)).await?;
        let mut session = self.disks.open_at_holder(primary).await?;
        let most = Alpn::Data.frame_max();
        let broken = |error| line::broken(&primary.to, &error);
        frame::send(&mut session.send, &hello, most).await.map_err(broken)?;
        loop {
            let next = timeout(STALL, frame::receive(&mut session.receive, most)).await;
            match next.unwrap_or(Err(FrameError::Late(STALL))).map_err(broken)? {
                FetchAnswer::Working => {}
                FetchAnswer::Refused(refusal) => return Err(refusal),
                FetchAnswer::Part(part) => {
                    let is_last = matches!(part, DataRequest::End { .. });
                    if to.send(part).await.is_err() || is_last {
                        return Ok(());
                    }
                }
            }
        }
    }
}
