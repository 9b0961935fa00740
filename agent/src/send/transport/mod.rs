//! The transport stage: locates the replica host, maintains a session with it, and uploads the spooled change set.

pub(crate) mod bandwidth;
pub(crate) mod behind;
mod clock_skew;
pub(super) mod frames;
pub(super) mod location;
pub(super) mod session;
pub(super) mod session_slots;
pub(super) mod third_site;
pub(super) mod transfer_slots;
mod upload;

use std::sync::Arc;

use landfall_proto::alpn::Alpn;
use landfall_proto::client::BrokerClient;
use landfall_proto::endpoint::Target;
use landfall_proto::id::Epoch;
use landfall_proto::message::broker::Location;
use landfall_proto::message::data::Hello;
use landfall_proto::model::Primary;
use landfall_proto::seam::Time;
use tokio::sync::watch;

use self::bandwidth::Throttle;
use self::location::unless_moved;
use self::session::{Meter, Session, SessionError};
use self::session_slots::SessionSlots;
use self::transfer_slots::{TransferSlot, TransferSlots};
use crate::codes;
use crate::node::Node;
use crate::node::members::levels::check_sites;
use crate::send::context::SenderContext;
use crate::send::destination::Destination;
use crate::send::spool::Spool;
use crate::send::statistics::Reporter;

/// The limits on a sender's use of the network, which it shares with the other senders of this host.
pub(crate) struct LinkLimits {
    /// The session slots at other hosts.
    pub session_slots: SessionSlots,
    /// The slots for concurrent transfers.
    pub transfer_slots: TransferSlots,
    /// The bandwidth limits.
    pub throttle: Throttle,
}

/// One sender's connection to its replica host.
pub(crate) struct Transport {
    node: Node,
    primary: Arc<Primary>,
    destination: Destination,
    reporter: Reporter,
    /// The broker of the destination site.
    broker: BrokerClient,
    limits: LinkLimits,
    /// The destination's latest notice that the replica has moved.
    notices: watch::Receiver<Option<Location>>,
    /// The epoch of the newest notice that was followed.
    followed_epoch: Option<Epoch>,
    /// The last known location of the replica.
    location: Option<Location>,
    /// The idle session between two attempts.
    session: Option<Session>,
    /// The placement epoch whose replica host was unreachable in the last attempt.
    unreachable_epoch: Option<Epoch>,
    /// When the replica host's clock was last queried.
    last_clock_poll: Option<Time>,
    /// Whether this sender has placed the replica.
    has_placed: bool,
    /// Whether the last attempt failed to open a session.
    connect_failed: bool,
    /// Whether the replica host accepted the last change set without confirming its role. If so, the replica is located
    /// again.
    pub is_host_unconfirmed: bool,
}

impl Transport {
    pub(super) fn new(
        context: &SenderContext,
        broker: BrokerClient,
        notices: watch::Receiver<Option<Location>>,
        limits: LinkLimits,
        reporter: Reporter,
    ) -> Self {
        Self {
            node: context.node.clone(),
            primary: Arc::clone(&context.primary),
            destination: context.destination.clone(),
            reporter,
            broker,
            limits,
            notices,
            followed_epoch: None,
            location: None,
            session: None,
            unreachable_epoch: None,
            last_clock_poll: None,
            has_placed: false,
            connect_failed: false,
            is_host_unconfirmed: false,
        }
    }

    /// Returns the replica's location and a session with its host, reusing the idle session if there is one.
    pub(super) async fn connect(&mut self, spool: &mut Spool) -> Result<(Location, Session), SessionError> {
        let had_failed = std::mem::replace(&mut self.connect_failed, true);
        check_sites(&self.node.state(), &self.primary.to)?;
        self.apply_move_notice();
        if had_failed || !self.has_placed {
            self.mark_third_site().await?;
        }
        let location = self.locate(spool).await?;
        // A sender that is behind starts afresh, because the restore that let it run may have been cancelled.
        let session = match self.session.take().filter(|_| spool.continuity.newer.is_none()) {
            Some(session) => session,
            None => {
                let session =
                    unless_moved(self.notices.clone(), &location, self.open_session(spool, &location)).await?;
                Box::pin(self.accept_points(spool, &session.points)).await?;
                session
            }
        };
        self.connect_failed = false;
        if had_failed {
            // Clear the connection error now, because an initial replication or a resync may take hours.
            self.reporter
                .status
                .send_modify(|status| drop(status.fault.take_if(|fault| fault.code != codes::ZEROES_PENDING)));
        }
        Ok((location, session))
    }

    /// Keeps `session` for the next attempt, unless the replica host could not confirm its role.
    pub(super) fn keep_session(&mut self, session: Session) {
        if self.is_host_unconfirmed {
            self.location = None;
        } else {
            self.session = Some(session);
        }
    }

    /// Drops the idle session after a failed attempt.
    pub(super) fn drop_session(&mut self) {
        self.session = None;
    }

    /// Closes the idle session, which frees its slot.
    pub(super) async fn close_session(&mut self) {
        if let Some(session) = self.session.take() {
            session.close().await;
        }
    }

    /// Waits for one of this host's transfer slots.
    pub(super) async fn acquire_transfer_slot(&self) -> TransferSlot {
        self.limits.transfer_slots.acquire_time_sliced(Arc::clone(&self.node.outside.clock)).await
    }

    /// Waits until another VM needs the idle session's slot, then closes the session. Never returns without a session.
    pub(super) async fn yield_idle_session(&mut self) {
        match &mut self.session {
            Some(session) => session.wait_for_slot_contention().await,
            None => std::future::pending().await,
        }
        self.close_session().await;
    }

    pub(super) async fn open_session(&self, spool: &Spool, location: &Location) -> Result<Session, SessionError> {
        let (vm, epoch, disks) = (self.primary.vm.id, location.epoch, self.primary.vm.disks.clone());
        let hello = match self.destination {
            Destination::LocalReplica => Hello::SendOwn { vm, epoch, disks },
            Destination::ThirdSite(_, mark) => {
                let (sender_epoch, failover) = (self.primary.sender_epoch, mark.map(|mark| mark.failover));
                Hello::Forward { vm, epoch, sender_epoch, disks, failover }
            }
            Destination::Peer(_) => Hello::Send {
                vm,
                epoch,
                sender_epoch: self.primary.sender_epoch,
                disks,
                known: spool.record.known_points(),
            },
        };
        let key = self.destination.member(&self.node.state(), location.member).map(|member| member.key);
        let target = Target { cap: self.primary.to.clone(), address: location.data, key };
        let clock = Arc::clone(&self.node.outside.clock);
        let meter = Meter { counters: self.reporter.counters.clone(), throttle: self.limits.throttle.clone(), clock };
        let slot = self.limits.session_slots.acquire(target.address).await;
        let session = Session::open(&self.node.calls, &target, slot, &hello, meter).await?;
        self.reporter.set_receiver(location);
        self.reporter.status.send_modify(|status| status.route.0 = self.node.calls.route(&target, Alpn::Data));
        Ok(session)
    }
}
