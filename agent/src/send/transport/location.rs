//! Tracks which host stores the replica, using move notices, redirects and queries to the destination's broker.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Activity;
use landfall_proto::Code;
use landfall_proto::client::ReplicaRequest;
use landfall_proto::id::Epoch;
use landfall_proto::message::broker::Location;
use landfall_proto::model::Primary;
use tokio::sync::watch;

use super::Transport;
use super::session::SessionError;
use crate::decide::send::cycle::Failure;
use crate::latest::Latest;
use crate::node::replication::assignment;
use crate::send::destination::Destination;
use crate::send::spool::Spool;

/// The timeout for a broker request, including retries.
const BROKER_DEADLINE: Duration = Duration::from_secs(15);

impl Transport {
    /// Applies the latest move notice. Each notice is applied only once: if it led nowhere, the broker knows better.
    pub(crate) fn apply_move_notice(&mut self) {
        let Some(notice) = self.notices.latest() else { return };
        if self.followed_epoch.is_some_and(|followed| notice.epoch <= followed) {
            return;
        }
        self.followed_epoch = Some(notice.epoch);
        if self.location.as_ref().is_none_or(|location| location.epoch < notice.epoch) {
            self.session = None;
            self.location = Some(notice);
        }
    }

    pub(crate) fn follow_redirect(&mut self, to: Location) {
        if self.location.as_ref().is_none_or(|current| current.epoch <= to.epoch) {
            self.location = Some(to);
        }
    }

    /// Returns the cached location of the replica, or looks it up.
    pub(crate) async fn locate(&mut self, spool: &Spool) -> Result<Location, SessionError> {
        if let Some(location) = self.location.as_ref().filter(|_| !self.must_place()) {
            return Ok(location.clone());
        }
        self.reporter.set_activity(Activity::Locating);
        if let Destination::LocalReplica = self.destination {
            let (state, vm) = (self.node.state(), self.primary.vm.id);
            let replica = state.vm(vm).replica().ok_or(SessionError::NotHere)?;
            return Ok(self.location.insert(assignment::receiver_location(&state, replica)?).clone());
        }
        if let Some(peer) = self.node.state().peers.get(&self.primary.to) {
            let agents: Vec<_> = peer.list.members.iter().map(|member| member.control).collect();
            self.broker.set_agents(&agents);
        }
        let vm = self.primary.vm.id;
        if self.must_place() {
            self.place_again(None).await?;
        }
        let located = match self.is_host_unconfirmed {
            true => self.broker.locate_newest(vm, BROKER_DEADLINE).await,
            false => self.broker.locate(vm, self.broker.position(), BROKER_DEADLINE).await,
        };
        let location = match located {
            // Nothing was delivered yet, so ask for another host. If there is none, retry the unreachable one.
            Ok(location) if self.unreachable_epoch == Some(location.epoch) && !spool.has_delivered_data().await? => {
                self.place_again(Some(location.epoch)).await.unwrap_or(location)
            }
            Ok(location) => location,
            Err(refusal) if Code::of(&refusal) == Some(Code::NoReplica) => self.place_again(None).await?,
            Err(refusal) => return Err(SessionError::Refused(refusal)),
        };
        self.location = Some(location.clone());
        let message = format!(
            "{} reports that {} is the replica host of {}",
            self.primary.to, location.node, self.primary.vm.name
        );
        let event = Happening::info("replica_located", message).vm(self.primary.vm.id).node(&self.node.name);
        self.node.events.record(event.with("epoch", &location.epoch));
        self.reporter.set_receiver(&location);
        Ok(location)
    }

    /// Asks the broker to place the replica again, because it is missing or its host is unreachable.
    async fn place_again(&mut self, instead_of: Option<Epoch>) -> Result<Location, SessionError> {
        self.reporter.set_activity(Activity::Placing);
        let Primary { vm, frequency, recovery_points, .. } = &*self.primary;
        let request = ReplicaRequest {
            vm: vm.clone(),
            frequency: *frequency,
            recovery_points: *recovery_points,
            instead_of,
            lineage: self.lineage(),
        };
        let placed = self.broker.place(request, BROKER_DEADLINE).await;
        self.has_placed |= placed.is_ok();
        placed.map(|(location, _)| location).map_err(SessionError::Refused)
    }

    /// Returns the last known location of the replica.
    pub(crate) fn location(&self) -> Option<&Location> {
        self.location.as_ref()
    }

    /// Makes the next attempt locate the replica again.
    pub(crate) fn forget_location(&mut self) {
        self.location = None;
    }

    /// Records whether the last attempt failed because the replica host was unreachable.
    pub(crate) fn record_failure(&mut self, failure: Failure) {
        self.unreachable_epoch =
            self.location.as_ref().map(|current| current.epoch).filter(|_| failure == Failure::NoNode);
    }

    /// Returns a receiver of the notices that the replica has moved, for [`unless_moved`].
    pub(crate) fn notices(&self) -> watch::Receiver<Option<Location>> {
        self.notices.clone()
    }

    /// Waits for a notice that has not been followed yet, or until no more notices can arrive.
    pub(crate) async fn wait_for_notice(&mut self) {
        let is_new = |notice: &Location| self.followed_epoch.is_none_or(|followed| followed < notice.epoch);
        drop(self.notices.wait_for(|notice| notice.as_ref().is_some_and(is_new)).await);
    }
}

/// Runs `work`, but cancels it as soon as the replica is reported to have moved from `location`. Otherwise a dead host
/// would block the work until its connection times out.
pub(crate) async fn unless_moved<T>(
    mut reported: watch::Receiver<Option<Location>>,
    location: &Location,
    work: impl Future<Output = Result<T, SessionError>>,
) -> Result<T, SessionError> {
    let moved = async {
        let newer = reported
            .wait_for(|reported| reported.as_ref().is_some_and(|reported| reported.epoch > location.epoch))
            .await;
        let newer = newer.ok().and_then(|reported| reported.clone());
        match newer {
            Some(to) => to,
            // No more notices can come, so only the work ends the wait.
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        result = work => result,
        to = moved => Err(SessionError::Moved(Box::new(to))),
    }
}
