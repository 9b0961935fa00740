//! The transport stage: locates the replica host, maintains a session with it, and uploads the spooled change set.

pub(crate) mod bandwidth;
mod capabilities;
mod clock_skew;
pub(super) mod frames;
pub(super) mod location;
pub(super) mod session;
pub(super) mod session_slots;
pub(super) mod transfer_slots;
mod upload;

use std::sync::Arc;

use landfall_proto::alpn::Alpn;
use landfall_proto::client::BrokerClient;
use landfall_proto::endpoint::Target;
use landfall_proto::id::Epoch;
use landfall_proto::level::Form;
use landfall_proto::message::broker::Location;
use landfall_proto::message::data::Hello;
use landfall_proto::model::Primary;
use landfall_proto::seam::Time;
use tokio::sync::watch;

use self::bandwidth::Pace;
use self::location::unless_moved;
use self::session::{Meter, Session, SessionError};
use self::session_slots::Places;
use self::transfer_slots::{Transfers, Turn};
use crate::codes;
use crate::node::Node;
use crate::send::context::SenderContext;
use crate::send::destination::Destination;
use crate::send::spool::Spool;
use crate::send::statistics::Reporter;

/// The limits on a sender's use of the network, which it shares with the other senders of this host.
pub(crate) struct LinkLimits {
    /// The session slots at other hosts.
    pub places: Places,
    /// The slots for concurrent transfers.
    pub transfers: Transfers,
    /// The bandwidth limits.
    pub pace: Pace,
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
    clock_asked: Option<Time>,
    /// Whether the last attempt failed to open a session.
    unadmitted: bool,
    /// Whether the replica host accepted the last change set without confirming its role. If so, the replica is located
    /// again.
    pub is_holder_unconfirmed: bool,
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
            clock_asked: None,
            unadmitted: false,
            is_holder_unconfirmed: false,
        }
    }

    /// Returns the replica's location and a session with its host, reusing the idle session if there is one.
    pub(super) async fn connect(&mut self, spool: &mut Spool) -> Result<(Location, Session), SessionError> {
        let was_unadmitted = std::mem::replace(&mut self.unadmitted, true);
        self.listen();
        let at = self.locate(spool).await?;
        let session = match self.session.take() {
            Some(session) => session,
            None => {
                let session = unless_moved(self.notices.clone(), &at, self.open(spool, &at)).await?;
                spool.learn(&session.points).await?;
                session
            }
        };
        self.unadmitted = false;
        if was_unadmitted {
            // Clear the connection error now, because an initial replication or a resync may take hours.
            self.reporter
                .figures
                .send_modify(|figures| drop(figures.fault.take_if(|fault| fault.code != codes::ZEROES_PENDING)));
        }
        Ok((at, session))
    }

    /// Keeps `session` for the next attempt, unless the replica host could not confirm its role.
    pub(super) fn keep_session(&mut self, session: Session) {
        if self.is_holder_unconfirmed {
            self.location = None;
        } else {
            self.session = Some(session);
        }
    }

    /// Drops the idle session after a failed attempt.
    pub(super) fn drop_session(&mut self) {
        self.session = None;
    }

    /// Waits for one of this host's transfer slots.
    pub(super) async fn wait_for_turn(&self) -> Turn {
        self.limits.transfers.turn(Arc::clone(&self.node.outside.clock)).await
    }

    /// Waits until another VM needs the idle session's slot, then closes the session. Never returns without a session.
    pub(super) async fn make_room(&mut self) {
        match &mut self.session {
            Some(session) => session.slot_wanted().await,
            None => std::future::pending().await,
        }
        if let Some(session) = self.session.take() {
            session.bye().await;
        }
    }

    pub(super) async fn open(&self, spool: &Spool, at: &Location) -> Result<Session, SessionError> {
        let (vm, epoch, disks) = (self.primary.vm.id, at.epoch, self.primary.vm.disks.clone());
        let hello = match self.destination {
            Destination::LocalReplica => Hello::SendOwn { form: Form, vm, epoch, disks },
            Destination::Peer(_) => {
                Hello::Send { vm, epoch, sender_epoch: self.primary.sender_epoch, disks, known: spool.record.known() }
            }
        };
        let target = self.data_target(at);
        let clock = Arc::clone(&self.node.outside.clock);
        let meter = Meter { tally: self.reporter.tally.clone(), pace: self.limits.pace.clone(), clock };
        let place = self.limits.places.take(target.address).await;
        let opened = Session::open(&self.node.calls, &target, place, &hello, meter).await?;
        self.reporter.received_at(at);
        self.reporter.figures.send_modify(|figures| figures.route.0 = self.node.calls.route(&target, Alpn::Data));
        Ok(opened)
    }

    pub(super) fn data_target(&self, at: &Location) -> Target {
        let state = self.node.state();
        let member = self.destination.member(&state, at.member);
        Target { cap: self.primary.to.clone(), address: at.data, key: member.map(|member| member.key) }
    }
}
