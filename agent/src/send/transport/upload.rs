//! Streams the spooled change set to the replica host.

use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::feature;
use landfall_proto::message::control::Point;
use landfall_proto::message::data::Descent;
use landfall_proto::model::Compression;
use landfall_replica::image::ChangeSetReader;
use landfall_vm::aside::{aside, wait};
use tokio::sync::mpsc;

use super::Transport;
use super::frames::{EncodedExtent, ExtentEncoder};
use super::session::{Session, SessionError};
use super::transfer_slots::TransferSlot;
use crate::latest::Latest;
use crate::send::spool::Spool;
use crate::send::statistics::progress::Progress;

/// The number of extents (at most 2 MiB) buffered between the spool reader and the session. QUIC has its own window.
const READ_AHEAD_EXTENTS: usize = 4;

/// What has been sent of the spool is evicted from the page cache after this many extents (at most 128 MiB).
const EVICT_AFTER_EXTENTS: u64 = 256;

impl Transport {
    /// Sends the spooled change set, resuming after the extents that the replica host already has.
    ///
    /// Returns the acknowledged point, and whether the host has confirmed that it is still the replica host.
    pub(crate) async fn upload_spool(
        &self,
        spool: &Spool,
        session: &mut Session,
        slot: &mut TransferSlot,
    ) -> Result<(Point, bool), SessionError> {
        let Some(mut change_set) = spool.in_flight.clone() else {
            return Err(SessionError::Lost("there is nothing to send".to_owned()));
        };
        let staged = session.staged.filter(|staged| staged.tip == change_set.tip);
        change_set.resume_at = staged.map_or(0, |staged| staged.extents);
        let first = change_set.resume_at;
        // The level of the site covers the second copy.
        if session.level().min(self.destination.level(&self.node.state())) < feature::DESCENT {
            (change_set.descent, change_set.comparison) = Default::default();
        } else if spool.continuity.newer.is_some() {
            // These are the older disks of a restored host, which a confirmed restore is about to overwrite.
            change_set.descent.0 = Descent::Unknown;
        }
        let compression =
            if spool.is_compressed { Compression::Off } else { self.destination.compression(&self.node.state()) };
        let mut frames = read_spool(spool.sender_folder.spool_path(), first, ExtentEncoder::new(compression));
        session.begin_change_set(change_set).await?;
        let mut extents = first;
        // Show progress for the first change set after a reversal, which holds all differences from the old disks.
        let total = self.reporter.status.latest().in_flight.map_or(0, |flight| flight.bytes);
        let progress = (spool.progress.is_none() && spool.record.points.is_empty() && session.has_points())
            .then(|| Progress::new(&self.reporter, total));
        while let Some(extent) = frames.recv().await {
            let encoded = extent.map_err(SessionError::Spoilt)?;
            let spooled = if spool.is_compressed { encoded.frame.len() as u64 } else { encoded.data_bytes };
            progress.iter().for_each(|progress| progress.advance(spooled));
            spool.progress.iter().for_each(|progress| progress.advance(encoded.data_bytes));
            session.send_extent(encoded, Some(&mut *slot)).await?;
            extents += 1;
        }
        let acknowledged = session.finish_change_set(extents).await?;
        session.staged = None;
        Ok(acknowledged)
    }
}

/// Reads and encodes the spool's extents in the background, starting at extent `first`. A read error is the last item.
fn read_spool(
    spool: PathBuf,
    first: u64,
    mut encoder: ExtentEncoder,
) -> mpsc::Receiver<Result<EncodedExtent, Refusal>> {
    let (extent_tx, extents) = mpsc::channel(READ_AHEAD_EXTENTS);

    drop(aside(move || {
        let mut read = || {
            // No need to verify here: the replica host checks each extent's hash, and a mismatch causes a new capture.
            let mut reader = ChangeSetReader::open(&spool)?;
            reader.skip_to(first)?;
            // A part is not synced, so evicting it would write data to disk that is about to be deleted.
            let is_part = reader.change_set().is_some_and(|change_set| change_set.tip.is_part());
            for number in 0_u64.. {
                if !is_part && number.is_multiple_of(EVICT_AFTER_EXTENTS) {
                    reader.uncache();
                }
                let Some(encoded) = encoder.encode_next(&mut reader)? else { break };
                if wait(extent_tx.send(Ok(encoded))).is_err() {
                    break;
                }
            }

            Ok(())
        };
        if let Err(refusal) = read() {
            // If the session has ended, nothing needs the error.
            drop(wait(extent_tx.send(Err(refusal))));
        }
    }));
    extents
}
