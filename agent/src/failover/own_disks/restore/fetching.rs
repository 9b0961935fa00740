//! Brings the differences of a restore into a log on this node. After a broken line it goes on where it was.

use std::path::Path;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::level::Form;
use landfall_proto::message::data::{DataRequest, Hello};
use landfall_proto::message::rewind::{FetchAnswer, FetchHello};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::change_set::ChangeSetWriter;
use landfall_replica::image::durable::total_bytes;
use landfall_replica::image::extent::{self, Order};
use landfall_replica::image::restore::late_log;
use landfall_replica::pack::Unpacker;
use landfall_vm::aside::wait;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::images::Prepared;
use super::{Failover, Restore};
use crate::decide::failover::own_disks::left_free;
use crate::decide::site::run::restoring::RestoreStep;
use crate::failover::own_disks::line;
use crate::node::answers::mismatched;
use crate::node::blocking::blocking;

/// How long the holder may send nothing: it first reads the hashes of both points.
const STALL: Duration = Duration::from_secs(300);
/// Extents between the line and the log, 1 MiB at most.
const EXTENTS_AHEAD: usize = 16;

/// The log at `path`, and how far its extents are; `None` if it is complete.
fn resume(path: &Path) -> Result<Option<(ChangeSetWriter, Order)>, Refusal> {
    match ChangeSetWriter::resume(path, u64::MAX) {
        Ok((writer, found)) => Ok((!found.complete).then_some((writer, found.order))),
        Err(_) => Ok(Some((ChangeSetWriter::create(path, None)?, Order::default()))),
    }
}

impl Failover {
    pub(super) async fn fetch(&self, restore: &Restore, prepared: &Prepared) -> Result<(), Refusal> {
        let vm = restore.vm();
        let late_to = prepared.ahead.filter(|_| RestoreStep::of(restore.progress.step) == RestoreStep::Fetching);
        let log = if late_to.is_some() { late_log(&self.restore_log(vm)) } else { self.restore_log(vm) };
        let path = log.clone();
        let Some((writer, mut order)) = blocking(move || resume(&log)).await? else { return Ok(()) };
        let disks = prepared.disks.iter().map(|disk| disk.image.target.clone()).collect();
        let hello = FetchHello {
            vm,
            from: prepared.from,
            to: late_to.unwrap_or(prepared.to),
            disks,
            resume_at: writer.counts().extents,
        };
        let (this, prepared, (arrived, mut parts)) = (self.clone(), prepared.clone(), mpsc::channel(EXTENTS_AHEAD));
        let writing = blocking(move || {
            // Guests may write to the same file system.
            let mut writer = writer.leaving(left_free(total_bytes(&path)?));
            let mut unpacker = Unpacker::default();
            let sizes: Vec<u64> = prepared.disks.iter().map(|disk| disk.bytes).collect();
            while let Some(part) = wait(parts.recv()) {
                match unpacker.whole(part)? {
                    DataRequest::Extent(extent) => {
                        extent::check(&extent, &sizes)?;
                        order.check(&extent)?;
                        writer.append(&extent)?;
                        this.show_restored(vm, prepared.percent(extent.disk, extent.offset));
                    }
                    DataRequest::End { extents } if extents == writer.counts().extents => {
                        return writer.seal(None).map_err(|why| no_room(why, writer.lacks().is_some()));
                    }
                    _ => return Err(mismatched("the holder")),
                }
            }
            writer.flush()
        });
        let (written, received) =
            tokio::join!(writing, self.while_wanted(restore, self.receive(restore, hello, arrived)));
        written.and(received)
    }

    /// Passes the holder's frames on, up to their end.
    async fn receive(
        &self,
        restore: &Restore,
        hello: FetchHello,
        to: mpsc::Sender<DataRequest>,
    ) -> Result<(), Refusal> {
        // Another node may hold the replica by now, and lacks a point that was made of a tick.
        self.target(restore).await?;
        let mut session = self.open_at_holder(&restore.primary).await?;
        let most = Alpn::Data.frame_max();
        let broken = |error| line::broken(&restore.primary.to, &error);
        frame::send(&mut session.send, &Hello::Fetch(Form, Box::new(hello)), most).await.map_err(broken)?;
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

/// Without room the restore ends immediately, because each try would fetch everything again.
fn no_room(why: Refusal, is_lacking: bool) -> Refusal {
    let remedy = "free space there and repeat the restore, or start the VM at the other site: `landfall failover \
                  unplanned VM --before TIME`";
    if is_lacking { Refusal { class: Class::Refused, ..why }.remedy(remedy) } else { why }
}
