//! Checks that a session's site may send to the replica, when the session opens and before each acknowledgement.

use landfall_api::events::Happening;
use landfall_proto::extension::ExtensionStep;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::data::Welcome;
use landfall_proto::model::{FailoverId, Replica};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;

use super::rejections::{failed_over_error, stopped_error};
use super::{AdmittedSession, Receiver};
use crate::codes;
use crate::decide::replica_host::points::newest_reachable;
use crate::node::network::peers;
use crate::node::replication::assignment;

/// The site that sends a session's data.
#[derive(Clone, Debug)]
pub(super) enum Source {
    /// The VM's primary site, or this site if the VM is failed over.
    Primary(Fqdn),
    /// The site that forwards the VM to this third site, and its failover that has created the points, if any.
    Forwarder(Fqdn, Option<FailoverId>),
}

impl Source {
    pub(super) fn site(&self) -> &Fqdn {
        let (Self::Primary(site) | Self::Forwarder(site, _)) = self;
        site
    }

    /// Returns the primary site on whose behalf the data of `vm` is sent. Fails if the VM has another sender now.
    pub(super) fn primary_site<'a>(&'a self, state: &'a State, vm: VmId) -> Result<&'a Fqdn, Refusal> {
        let home = state.vm(vm).extension().map(|row| &row.cascade.home);
        match self {
            Self::Primary(site) if home == Some(site) => state.vm(vm).refuse_direct().map(|()| site),
            Self::Primary(site) => Ok(site),
            Self::Forwarder(site, failover) => {
                state.vm(vm).check_forwarder(site, *failover).map(|()| home.unwrap_or(site))
            }
        }
    }

    /// Returns the site for which the session's data is a sign of life. Forwarded data says nothing about Home.
    pub(super) fn contact(&self, state: &State, vm: VmId) -> Fqdn {
        let home = self.primary_site(state, vm).ok().filter(|_| planted::is(Bug::ForwardedDataIsContact));
        home.unwrap_or(self.site()).clone()
    }
}

impl Receiver {
    /// Holds the newest point in `welcome` if it was forwarded and the primary site is about to send in its place.
    pub(super) async fn hold_forwarded_point(
        &self,
        source: &Source,
        vm: VmId,
        welcome: &Welcome,
    ) -> Result<(), Refusal> {
        let is_forwarded = self.node.state().vm(vm).extension().is_some_and(|row| row.may_be_forwarded(None));
        let (Source::Primary(site), Welcome::Ready { points, .. }, true) = (source, welcome, is_forwarded) else {
            return Ok(());
        };
        let newest = newest_reachable(points).map(|point| point.sequence);
        self.node.proposer.commit_change(ExtensionStep::ReceiveDirectly(newest).change(vm)).await?;
        if let Some(point) = newest {
            let message =
                format!("{site} now sends VM {vm} directly; the last forwarded point, {point}, is held for a week");
            self.node.events.record(Happening::warning("point_held", message).vm(vm).node(&self.node.name));
        }
        Ok(())
    }

    /// Returns the session's replica from the cluster's committed state.
    pub(super) fn session_replica(&self, admitted: &AdmittedSession) -> Result<Replica, Refusal> {
        if admitted.local_fork.is_some() {
            return self.check_local_session(admitted);
        }
        let state = self.node.state();
        assignment::replica_sent_by(&state, admitted.source.primary_site(&state, admitted.vm)?, admitted.vm).cloned()
    }

    /// Fails unless the replica is still assigned to this node at the session's epoch and the sender is still
    /// authorized. Paused replication is an error only with `fail_if_paused`.
    pub(super) fn check_session(&self, admitted: &AdmittedSession, fail_if_paused: bool) -> Result<(), Refusal> {
        if admitted.local_fork.is_some() {
            return self.check_local_session(admitted).map(drop);
        }
        if let Some(refusal) = peers::expired_list_error(&self.node, admitted.source.site()) {
            return Err(refusal);
        }
        let state = self.node.state();
        let replica =
            assignment::replica_sent_by(&state, admitted.source.primary_site(&state, admitted.vm)?, admitted.vm)?;
        let stop = stopped_error(replica).filter(|_| fail_if_paused || replica.stopped.is_some());
        if let Some(refusal) = stop.or_else(|| failed_over_error(&state, replica, &self.node)) {
            return Err(refusal);
        }
        if assignment::peer_ca_fingerprint(&state, admitted.source.site(), &admitted.key)
            != Some(admitted.epochs.cluster)
        {
            let message = format!("the source host does not belong to the paired site {}", admitted.source.site());
            return Err(Refusal::new(Class::Refused, codes::OTHER_CLUSTER, message)
                .remedy("check the pairing with `landfall peer list` at both sites")
                .field("primary"));
        }
        if replica.receiver() != self.node.me || replica.epoch != admitted.epochs.assignment {
            return Err(Refusal::new(
                Class::Refused,
                Code::StaleEpoch.word(),
                format!(
                    "the replica's host assignment changed during the transfer (now epoch {}, was {})",
                    replica.epoch, admitted.epochs.assignment
                ),
            )
            .field("epoch"));
        }
        Ok(())
    }
}
