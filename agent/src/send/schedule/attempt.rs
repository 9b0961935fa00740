//! The change set in flight: whether it can still be sent, sending it, and what its acknowledgement means.

use landfall_proto::message::control::{Point, PointState};
use landfall_proto::model::Compression;
use landfall_proto::{Code, Refusal, feature};
use landfall_replica::image::ChangeSetReader;
use landfall_replica::image::extent::Proof;
use landfall_vm::aside::{aside, wait};
use tokio::sync::mpsc;

use crate::decide::send::flight::{Back, Fate, back, fate};
use crate::node::blocking::blocking;
use crate::send::source::instant::capture::discard;
use crate::send::source::rounds::Part;
use crate::send::spool::backlog::Backlog;
use crate::send::spool::record::PointContent;
use crate::send::statistics::progress::Progress;
use crate::send::transport::frames::{Packaging, Parcel, Purpose, Wrapper};
use crate::send::transport::session::{Session, SessionError};
use crate::send::transport::transfer_slots::Turn;
use crate::send::{EXTENTS_AHEAD, Sender, SenderState};

/// After so many extents, 128 MiB at most, a large spool leaves the page cache again.
const UNCACHE_EVERY: u64 = 256;

/// What has come of sending a change set.
pub(in crate::send) struct Sent {
    /// See [`Sender::send_flight`].
    pub answer: Option<(Point, bool)>,
    /// The part that was read meanwhile.
    pub next: Option<Part>,
}

impl Sender {
    /// Sends the change set in flight. If that is a part, the next one is read meanwhile.
    pub(in crate::send) async fn send_and_read_ahead(
        &self,
        line: &SenderState,
        session: &mut Session,
        mut turn: Turn,
    ) -> Result<Sent, SessionError> {
        let may_read = session.is_prepared && self.takes_parts(session);
        let sending = async move { self.send_flight(line, session, &mut turn).await };
        // A reading that fails is repeated in its own turn, which reports the cause.
        let reading = async { if may_read { self.read_ahead(line).await.ok().flatten() } else { None } };
        // The reader is awaited after a failure too, so that its spool can be removed.
        let (answer, next) = tokio::join!(sending, reading);
        if answer.is_err() && next.is_some() {
            self.in_folder(|folder| discard(&folder.next_spool())).await?;
        }
        Ok(Sent { answer: answer?, next })
    }

    /// Decides what becomes of the change set in flight, by what the holder has.
    pub(in crate::send) async fn reconcile_flight(
        &self,
        line: &mut SenderState,
        session: &Session,
    ) -> Result<(), SessionError> {
        let Some(flight) = &line.flight else { return Ok(()) };
        match fate(flight, session.newest, session.staged, &self.primary.vm.disks) {
            Fate::Resend => Ok(()),
            Fate::Drop => self.drop_flight(line).await,
            Fate::Listed if flight.tip.is_part() => Ok(self.part_landed(line, session.newest).await?),
            Fate::Listed => {
                let point = Point {
                    sequence: flight.tip.sequence,
                    taken_at: flight.taken_at,
                    consistency: flight.consistency,
                    bytes: 0,
                    root: flight.tip.root,
                    copies: line.at.iter().map(|at| at.node.clone()).collect(),
                    state: PointState::Listed,
                    // What the holder lists of it comes with the next welcome.
                    stays: false,
                    verified_at: None,
                };
                self.acknowledged(line, point, session.confirmed).await
            }
        }
    }

    pub(in crate::send) async fn drop_flight(&self, line: &mut SenderState) -> Result<(), SessionError> {
        line.flight = None;
        // They are of the instant that is dropped.
        line.record.scans.clear();
        Ok(self.in_folder(|folder| discard(&folder.next_spool()).and_then(|()| discard(&folder.spool()))).await?)
    }

    /// Recovers from a failure to send the change set. A change set that can never be applied is dropped.
    pub(in crate::send) async fn fall_back(
        &self,
        line: &mut SenderState,
        error: &SessionError,
    ) -> Result<(), SessionError> {
        let back = match error {
            SessionError::Refused(refusal) => back(Code::of(refusal)),
            SessionError::Spoilt(_) => Back::Recapture,
            _ => Back::Resend,
        };
        if back == Back::Resend {
            return Ok(());
        }
        tracing::warn!(vm = %self.primary.vm.name, ?back, "discarding the change set that was being sent; the changes will be read again");
        if back == Back::Compare {
            line.wrong_roots += 1;
            line.record.acknowledged = None;
            self.drop_backlog(line).await?;
        }
        self.drop_flight(line).await
    }

    /// Sends the change set in flight, from where the holder already has it. Returns the holder's answer; an older holder
    /// takes a part of a first copy without one.
    async fn send_flight(
        &self,
        line: &SenderState,
        session: &mut Session,
        turn: &mut Turn,
    ) -> Result<Option<(Point, bool)>, SessionError> {
        let Some(mut change_set) = line.flight.clone() else {
            return Err(SessionError::Lost("there is nothing to send".to_owned()));
        };
        let staged = session.staged.filter(|staged| staged.tip == change_set.tip);
        change_set.resume_at = staged.map_or(0, |staged| staged.extents);
        let first = change_set.resume_at;
        let fills =
            change_set.tip.is_part() && change_set.base.is_none() && staged.is_none() && !self.takes_parts(session);
        let compression = if line.is_packed { Compression::Off } else { self.packaging(session).compression };
        let mut spool =
            self.read_spool(first, Wrapper::new(if fills { Purpose::Fill } else { Purpose::ChangeSet }, compression));
        if !fills {
            session.begin(change_set).await?;
        }
        let mut extents = first;
        // After a reversal, this change set holds all that differs from the old disks.
        let total = self.figures.borrow().in_flight.map_or(0, |flight| flight.bytes);
        let progress = (line.progress.is_none() && line.record.points.is_empty() && session.lists_points())
            .then(|| Progress::of(self, total));
        while let Some(extent) = spool.recv().await {
            let parcel = extent.map_err(SessionError::Spoilt)?;
            let spooled = if line.is_packed { parcel.frame.len() as u64 } else { parcel.content };
            progress.iter().for_each(|progress| progress.sent(spooled));
            line.progress.iter().for_each(|progress| progress.sent(parcel.content));
            session.carry(parcel, Some(&mut *turn)).await?;
            extents += 1;
        }
        let acknowledged = if fills { None } else { Some(session.end(extents).await?) };
        session.staged = None;
        Ok(acknowledged)
    }

    /// The form in which extents travel to the holder of `session`.
    pub(in crate::send) fn packaging(&self, session: &Session) -> Packaging {
        Packaging {
            proof: if self.level_of(session) >= feature::PROOFS_BY_BLOCKS { Proof::Blocks } else { Proof::Bytes },
            // The change set of a failed-over VM does not leave this host.
            compression: if self.is_own() {
                Compression::Off
            } else {
                self.node.state().resolved_settings().compression
            },
        }
    }

    /// Reads and packs the spool's extents ahead, from number `first`. If the spool cannot be read, the last item is an
    /// error.
    fn read_spool(&self, first: u64, mut wrapper: Wrapper) -> mpsc::Receiver<Result<Parcel, Refusal>> {
        let (ahead, extents) = mpsc::channel(EXTENTS_AHEAD);
        let spool = self.sender_folder.spool();

        drop(aside(move || {
            let mut read = || {
                // The holder checks each extent's hash, and a refusal makes the sender take another instant.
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

    /// Records that the change set in flight is durable at the other side. If the holder could not confirm that it
    /// still is the holder, this is no acknowledgement, and the next session goes to the newest known location.
    pub(in crate::send) async fn acknowledged(
        &self,
        line: &mut SenderState,
        mut point: Point,
        confirmed: bool,
    ) -> Result<(), SessionError> {
        let Some(flight) = line.flight.take() else { return Ok(()) };
        if !confirmed {
            point.state = PointState::Unconfirmed;
        }
        line.doubt = !confirmed;
        line.wrong_roots = 0;
        let disks: Vec<_> = flight.disks.iter().map(|(disk, root)| (disk.target.clone(), *root)).collect();
        line.record.acknowledge(point, flight.base, PointContent { tip: flight.tip, disks: disks.clone() });
        let (sender_folder, record) = (self.sender_folder.clone(), line.record.clone());
        blocking(move || {
            let _turn = sender_folder.enter();
            record.save(&sender_folder.folder)?;
            Backlog::remove(&sender_folder)?;
            discard(&sender_folder.spool())?;
            sender_folder.indexes()?.retain(&disks)
        })
        .await?;
        self.show_points(line);
        self.figures.send_modify(|figures| figures.in_flight = None);
        Ok(())
    }

    /// Shows the newest point that counts, and a newer one that does not yet.
    pub(in crate::send) fn show_points(&self, line: &SenderState) {
        let (newest, unconfirmed) = line.record.newest();
        self.figures.send_modify(|figures| {
            figures.acknowledged = newest.cloned();
            figures.unconfirmed = unconfirmed.cloned();
        });
    }
}
