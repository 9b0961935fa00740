//! Streams the spooled change set to the replica host.

use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::message::control::Point;
use landfall_proto::model::Compression;
use landfall_replica::image::ChangeSetReader;
use landfall_vm::aside::{aside, wait};
use tokio::sync::mpsc;

use super::Transport;
use super::frames::{Parcel, Purpose, Wrapper};
use super::session::{Session, SessionError};
use super::transfer_slots::Turn;
use crate::send::spool::Spool;
use crate::send::statistics::progress::Progress;

/// The number of extents (at most 2 MiB) buffered between the spool reader and the session. QUIC has its own window.
const EXTENTS_AHEAD: usize = 4;

/// The spool is evicted from the page cache after this many extents (at most 128 MiB).
const UNCACHE_EVERY: u64 = 256;

impl Transport {
    /// Sends the spooled change set, resuming after the extents that the replica host already has.
    ///
    /// Returns the acknowledgement, or `None` for a part of an initial replication that is sent to an older host.
    pub(crate) async fn send_flight(
        &self,
        spool: &Spool,
        session: &mut Session,
        turn: &mut Turn,
    ) -> Result<Option<(Point, bool)>, SessionError> {
        let Some(mut change_set) = spool.flight.clone() else {
            return Err(SessionError::Lost("there is nothing to send".to_owned()));
        };
        let staged = session.staged.filter(|staged| staged.tip == change_set.tip);
        change_set.resume_at = staged.map_or(0, |staged| staged.extents);
        let first = change_set.resume_at;
        let fills = change_set.tip.is_part()
            && change_set.base.is_none()
            && staged.is_none()
            && !session.takes_parts(&self.node.state(), &self.destination);
        let compression = if spool.is_packed {
            Compression::Off
        } else {
            session.packaging(&self.node.state(), &self.destination).compression
        };
        let mut parcels = read_spool(
            spool.sender_folder.spool(),
            first,
            Wrapper::new(if fills { Purpose::Fill } else { Purpose::ChangeSet }, compression),
        );
        if !fills {
            session.begin(change_set).await?;
        }
        let mut extents = first;
        // Show progress for the first change set after a reversal, which holds all differences from the old disks.
        let total = self.reporter.figures.borrow().in_flight.map_or(0, |flight| flight.bytes);
        let progress = (spool.progress.is_none() && spool.record.points.is_empty() && session.lists_points())
            .then(|| Progress::of(&self.reporter, total));
        while let Some(extent) = parcels.recv().await {
            let parcel = extent.map_err(SessionError::Spoilt)?;
            let spooled = if spool.is_packed { parcel.frame.len() as u64 } else { parcel.content };
            progress.iter().for_each(|progress| progress.sent(spooled));
            spool.progress.iter().for_each(|progress| progress.sent(parcel.content));
            session.carry(parcel, Some(&mut *turn)).await?;
            extents += 1;
        }
        let acknowledged = if fills { None } else { Some(session.end(extents).await?) };
        session.staged = None;
        Ok(acknowledged)
    }
}

/// Reads and encodes the spool's extents in the background, starting at extent `first`. A read error is the last item.
fn read_spool(spool: PathBuf, first: u64, mut wrapper: Wrapper) -> mpsc::Receiver<Result<Parcel, Refusal>> {
    let (ahead, extents) = mpsc::channel(EXTENTS_AHEAD);

    drop(aside(move || {
        let mut read = || {
            // No need to verify here: the replica host checks each extent's hash, and a mismatch causes a new capture.
            let mut reader = ChangeSetReader::open(&spool)?;
            reader.skip_to(first)?;
            for number in 0_u64.. {
                if number.is_multiple_of(UNCACHE_EVERY) {
                    reader.uncache();
                }
                let Some(parcel) = wrapper.wrap_next(&mut reader)? else { break };
                if wait(ahead.send(Ok(parcel))).is_err() {
                    break;
                }
            }

            Ok(())
        };
        if let Err(refusal) = read() {
            // If the session has ended, nothing needs the error.
            drop(wait(ahead.send(Err(refusal))));
        }
    }));
    extents
}
