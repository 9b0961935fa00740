//! The requests that precede the data of a VM with a third site.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::extension::{CascadeState, ExtensionRequest, ExtensionStep};
use landfall_proto::id::Fqdn;
use landfall_proto::message::site::SiteRequest;
use landfall_proto::model::FailoverId;
use landfall_proto::planted::{self, Bug};

use super::Transport;
use super::session::SessionError;
use crate::node::Node;
use crate::node::network::{peers, rpc};
use crate::send::destination::Destination;

/// How long the third site may take to commit a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends `request` to the third site `far`.
pub(crate) async fn ask_third_site(node: &Node, far: &Fqdn, request: ExtensionRequest) -> Result<(), SessionError> {
    let state = node.state();
    let peer = state.peers.get(far).ok_or_else(|| Refusal::not_found("peer", far.as_str()))?;
    let question = rpc::site(SiteRequest::Extension(request));
    match peers::ask_peer_within(node, peer, &question, REQUEST_TIMEOUT).await {
        Ok(answer) => answer.map(drop).map_err(SessionError::Refused),
        Err(Refusal { message, remedy: Some(remedy), .. }) => {
            Err(SessionError::Rejected(format!("{far} cannot be asked: {message}"), remedy))
        }
        Err(why) => Err(SessionError::Lost(format!("{far} does not answer: {}", why.message))),
    }
}

impl Transport {
    /// Makes the third site's outage mark match the points that this forwarder sends. Does nothing for other senders.
    pub(super) async fn mark_third_site(&self) -> Result<(), SessionError> {
        let Destination::ThirdSite(far, mark) = &self.destination else { return Ok(()) };
        let (vm, failover) = (self.primary.vm.id, mark.map(|mark| mark.failover));
        let mut ended = self.node.state().vm(vm).marked_failovers().to_vec();
        if let Some(id) = failover.filter(|id| !ended.contains(id)) {
            self.node.proposer.commit_change(ExtensionStep::WillMark(id).change(vm)).await?;
        }
        // This forwarder may be about to be replaced, and must not report the next failover as ended.
        let current = self.node.state().vm(vm).failover().map(|failover| failover.id);
        ended.retain(|id| ![failover, current].contains(&Some(*id)));
        ask_third_site(&self.node, far, ExtensionRequest::Mark { vm, mark: *mark, ended }).await
    }

    /// Returns true if the replica must be placed even though it may exist. While another site was sending to it, or none,
    /// the VM's disks, options or lineage may have changed.
    pub(super) fn must_place(&self) -> bool {
        let state = self.node.state();
        let was_idle =
            state.vm(self.primary.vm.id).extension().is_some_and(|row| row.cascade.state != CascadeState::Active);
        let is_direct = was_idle && state.vm(self.primary.vm.id).primary().is_some();
        !self.has_placed && (is_direct || matches!(self.destination, Destination::ThirdSite(..)))
    }

    /// Returns the failover from which the replica descends. A third site gets that of Home's version even while the VM
    /// is failed over here, because Home would otherwise not recognize a failover at that site as one of its VM.
    pub(super) fn lineage(&self) -> Option<FailoverId> {
        let (state, vm) = (self.node.state(), self.primary.vm.id);
        match self.destination {
            Destination::ThirdSite(..) if !planted::is(Bug::ForwardedUnderFailover) => state.vm(vm).lineage(),
            _ => state.vm(vm).lineage_for(&self.primary.to),
        }
    }
}
