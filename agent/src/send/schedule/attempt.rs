//! One attempt to deliver a change set: connect, fill the spool, send it, and record the acknowledgement.

use landfall_api::shapes::values::Activity;
use landfall_proto::Code;
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::data::Tip;
use landfall_replica::image::durable;

use super::Sender;
use crate::decide::send::in_flight::{InFlightAction, RejectionRecovery, action_on_reconnect, recovery_for};
use crate::send::source::rounds::Part;
use crate::send::transport::location::unless_moved;
use crate::send::transport::session::{Session, SessionError};
use crate::send::transport::transfer_slots::TransferSlot;

/// The result of sending a change set.
struct SendOutcome {
    /// The acknowledged point, and whether the host confirmed that it is still the replica host.
    acknowledgement: (Point, bool),
    /// The next part (batch), if one was read during the transfer.
    next_part: Option<Part>,
}

/// The kind of change set that an attempt has delivered.
pub(super) enum Delivered {
    Part,
    Point,
}

impl Sender {
    /// Makes one attempt to deliver the next recovery point, or its next part (batch), to the replica host.
    pub(super) async fn attempt_delivery(&mut self) -> Result<Delivered, SessionError> {
        let (location, mut session) = self.transport.connect(&mut self.spool).await?;
        self.reconcile_in_flight(&session).await?;
        if self.spool.in_flight.is_none() {
            self.abandon_initial_backlog(&session).await?;
            self.source.spool_next_change_set(&mut self.spool, &mut session).await?;
        }
        if self.spool.in_flight.is_none() {
            // The third site already has the newest point.
            self.transport.keep_session(session);
            return Ok(Delivered::Point);
        }
        self.spool.publish_in_flight().await;
        let slot = self.transport.acquire_transfer_slot().await;
        let is_part = self.spool.in_flight.as_ref().is_some_and(|change_set| change_set.tip.is_part());
        self.reporter.set_activity(if is_part && !session.has_points() {
            Activity::Copying
        } else {
            Activity::Sending
        });
        let sent =
            unless_moved(self.transport.notices(), &location, Box::pin(self.send_and_read_ahead(&mut session, slot)))
                .await;
        if let Err(error) = &sent {
            self.recover_from_send_error(error).await?;
        }
        let SendOutcome { acknowledgement: (point, confirmed), next_part } = sent?;
        session.newest = Some(Tip { sequence: point.sequence, root: point.root });
        if is_part {
            self.transport.is_host_unconfirmed = !confirmed;
            match next_part {
                Some(next_part) => self.source.promote_read_ahead(&mut self.spool, next_part).await?,
                None => self.source.record_part_acknowledged(&mut self.spool, session.newest).await?,
            }
        } else {
            session.points = vec![point.clone()];
            self.record_point_acknowledged(point, confirmed).await?;
        }
        self.transport.keep_session(session);
        Ok(if is_part { Delivered::Part } else { Delivered::Point })
    }

    /// Sends the spooled change set. If it is a part (batch), reads the next part concurrently.
    async fn send_and_read_ahead(
        &self,
        session: &mut Session,
        mut slot: TransferSlot,
    ) -> Result<SendOutcome, SessionError> {
        let may_read = self.source.may_read_ahead(session);
        let sending = async move { self.transport.upload_spool(&self.spool, session, &mut slot).await };
        // Ignore read-ahead errors. The next attempt repeats the read and reports the cause.
        let reading = async { if may_read { self.source.read_ahead(&self.spool).await.ok().flatten() } else { None } };
        // Wait for the reader even if sending fails, so that its spool file can be removed.
        let (answer, next_part) = tokio::join!(sending, reading);
        if answer.is_err() && next_part.is_some() {
            self.spool.sender_folder.run_locked(|folder| durable::remove(&folder.next_spool_path())).await?;
        }
        Ok(SendOutcome { acknowledgement: answer?, next_part })
    }

    /// Compares the spooled change set with the replica host's state, then keeps it, drops it or records it as
    /// delivered.
    async fn reconcile_in_flight(&mut self, session: &Session) -> Result<(), SessionError> {
        let Some(change_set) = &self.spool.in_flight else { return Ok(()) };
        match action_on_reconnect(change_set, session.newest, session.staged, &self.primary.vm.disks) {
            InFlightAction::Resend => Ok(()),
            InFlightAction::Drop => Ok(self.spool.drop_in_flight().await?),
            InFlightAction::Listed if change_set.tip.is_part() => {
                Ok(self.source.record_part_acknowledged(&mut self.spool, session.newest).await?)
            }
            InFlightAction::Listed => {
                let point = Point {
                    sequence: change_set.tip.sequence,
                    taken_at: change_set.taken_at,
                    consistency: change_set.consistency,
                    bytes: 0,
                    root: change_set.tip.root,
                    copies: self.transport.location().iter().map(|location| location.node.clone()).collect(),
                    state: PointState::Listed,
                    // The replica host reports the actual values when the next session opens.
                    stays: false,
                    verified_at: None,
                    is_uncompared: Default::default(),
                };
                self.record_point_acknowledged(point, session.confirmed).await
            }
        }
    }

    /// Drops the backlog of an initial replication if the replica has a point after all, as when lost storage is
    /// mounted again. That backlog would send every block, and count each as data that the replica loses.
    async fn abandon_initial_backlog(&mut self, session: &Session) -> Result<(), SessionError> {
        let has_point = !session.is_prepared && session.newest.is_some_and(|newest| !newest.is_part());
        if has_point && self.spool.saved_backlog().await?.is_some_and(|saved| saved.is_initial.0) {
            self.spool.drop_backlog().await?;
        }
        Ok(())
    }

    /// Recovers from a failure to send the change set. A change set that can never be applied is dropped.
    async fn recover_from_send_error(&mut self, error: &SessionError) -> Result<(), SessionError> {
        let recovery = match error {
            SessionError::Refused(refusal) => recovery_for(Code::of(refusal)),
            SessionError::Spoilt(_) => RejectionRecovery::Recapture,
            _ => RejectionRecovery::Resend,
        };
        if recovery == RejectionRecovery::Resend {
            return Ok(());
        }
        tracing::warn!(vm = %self.primary.vm.name, back = ?recovery, "discarding the change set that was being sent; the changes will be read again");
        if recovery == RejectionRecovery::Compare {
            self.spool.root_mismatches += 1;
            self.spool.record.acknowledged = None;
            self.spool.drop_backlog().await?;
        }
        Ok(self.spool.drop_in_flight().await?)
    }

    /// Records that the replica host has stored the spooled change set as `point`, and whether it `confirmed` its role.
    async fn record_point_acknowledged(&mut self, point: Point, confirmed: bool) -> Result<(), SessionError> {
        self.transport.is_host_unconfirmed = !confirmed;
        Ok(self.spool.record_point_acknowledged(point, confirmed).await?)
    }
}
