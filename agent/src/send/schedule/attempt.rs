//! One attempt to deliver a change set: connect, fill the spool, send it, and record the acknowledgement.

use landfall_api::shapes::words::Activity;
use landfall_proto::Code;
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::data::Tip;

use super::Sender;
use crate::decide::send::flight::{Back, Fate, back, fate};
use crate::send::source::rounds::Part;
use crate::send::spool::folder::discard;
use crate::send::transport::location::unless_moved;
use crate::send::transport::session::{Session, SessionError};
use crate::send::transport::transfer_slots::Turn;

/// The result of sending a change set.
struct Sent {
    /// The acknowledged point, and whether the replica host confirmed its role. Older hosts do not acknowledge parts.
    answer: Option<(Point, bool)>,
    /// The next part (batch), if one was read during the transfer.
    next: Option<Part>,
}

/// The kind of change set that an attempt has delivered.
pub(super) enum Landed {
    Part,
    Point,
}

impl Sender {
    /// Makes one attempt to deliver the next recovery point, or its next part (batch), to the replica host.
    pub(super) async fn attempt(&mut self) -> Result<Landed, SessionError> {
        let (at, mut session) = self.transport.connect(&mut self.spool).await?;
        self.reconcile_flight(&session).await?;
        if self.spool.flight.is_none() {
            self.source.take_flight(&mut self.spool, &mut session).await?;
        }
        self.spool.record_flight().await;
        let turn = self.transport.wait_for_turn().await;
        let is_part = self.spool.flight.as_ref().is_some_and(|flight| flight.tip.is_part());
        self.reporter.activity(if is_part && !session.lists_points() { Activity::Copying } else { Activity::Sending });
        let sent =
            unless_moved(self.transport.notices(), &at, Box::pin(self.send_and_read_ahead(&mut session, turn))).await;
        if let Err(error) = &sent {
            self.fall_back(error).await?;
        }
        let Sent { answer: sent, next } = sent?;
        session.newest = sent.as_ref().map(|(point, _)| Tip { sequence: point.sequence, root: point.root });
        match sent {
            Some((point, confirmed)) if !is_part => {
                session.points = vec![point.clone()];
                self.point_landed(point, confirmed).await?;
            }
            answer => {
                self.transport.is_holder_unconfirmed = answer.is_some_and(|(_, confirmed)| !confirmed);
                match next {
                    Some(next) => self.source.take_next(&mut self.spool, next).await?,
                    None => self.source.part_landed(&mut self.spool, session.newest).await?,
                }
            }
        }
        self.transport.keep_session(session);
        Ok(if is_part { Landed::Part } else { Landed::Point })
    }

    /// Sends the spooled change set. If it is a part (batch), reads the next part concurrently.
    async fn send_and_read_ahead(&self, session: &mut Session, mut turn: Turn) -> Result<Sent, SessionError> {
        let may_read = self.source.may_read_ahead(session);
        let sending = async move { self.transport.send_flight(&self.spool, session, &mut turn).await };
        // Ignore read-ahead errors. The next attempt repeats the read and reports the cause.
        let reading = async { if may_read { self.source.read_ahead(&self.spool).await.ok().flatten() } else { None } };
        // Wait for the reader even if sending fails, so that its spool file can be removed.
        let (answer, next) = tokio::join!(sending, reading);
        if answer.is_err() && next.is_some() {
            self.spool.sender_folder.run_locked(|folder| discard(&folder.next_spool())).await?;
        }
        Ok(Sent { answer: answer?, next })
    }

    /// Compares the spooled change set with the replica host's state, then keeps it, drops it or records it as
    /// delivered.
    async fn reconcile_flight(&mut self, session: &Session) -> Result<(), SessionError> {
        let Some(flight) = &self.spool.flight else { return Ok(()) };
        match fate(flight, session.newest, session.staged, &self.primary.vm.disks) {
            Fate::Resend => Ok(()),
            Fate::Drop => Ok(self.spool.drop_flight().await?),
            Fate::Listed if flight.tip.is_part() => {
                Ok(self.source.part_landed(&mut self.spool, session.newest).await?)
            }
            Fate::Listed => {
                let point = Point {
                    sequence: flight.tip.sequence,
                    taken_at: flight.taken_at,
                    consistency: flight.consistency,
                    bytes: 0,
                    root: flight.tip.root,
                    copies: self.transport.location().iter().map(|at| at.node.clone()).collect(),
                    state: PointState::Listed,
                    // The replica host reports the actual values when the next session opens.
                    stays: false,
                    verified_at: None,
                };
                self.point_landed(point, session.confirmed).await
            }
        }
    }

    /// Recovers from a failure to send the change set. A change set that can never be applied is dropped.
    async fn fall_back(&mut self, error: &SessionError) -> Result<(), SessionError> {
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
            self.spool.wrong_roots += 1;
            self.spool.record.acknowledged = None;
            self.spool.drop_backlog().await?;
        }
        Ok(self.spool.drop_flight().await?)
    }

    /// Records that the replica host has stored the spooled change set as `point`, and whether it `confirmed` its role.
    async fn point_landed(&mut self, point: Point, confirmed: bool) -> Result<(), SessionError> {
        self.transport.is_holder_unconfirmed = !confirmed;
        Ok(self.spool.acknowledged(point, confirmed).await?)
    }
}
