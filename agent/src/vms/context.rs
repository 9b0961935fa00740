//! The context that request handlers and commands use to reach a member's components.

use std::time::Duration;

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Since;
use landfall_proto::message::control::Figures;
use landfall_proto::{Class, Refusal};

use crate::cluster::membership::enrolment::IdentityFiles;
use crate::decide::vms::health::reversal_error;
use crate::failover::Dispatcher;
use crate::node::Node;
use crate::node::network::rpc::Question;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;
use crate::vms::placements::Placements;
use crate::vms::requests::{UNREACHABLE_REMEDY, ask_peer};

/// A node and the handles to its components.
#[derive(Clone)]
pub struct AgentContext {
    /// This node.
    pub node: Node,
    /// The replicas stored on this node.
    pub replicas: Replicas,
    /// The senders that replicate this node's VMs.
    pub senders: Senders,
    /// Carries out this node's part of each failover.
    pub failover: Dispatcher,
    /// The hosts that were skipped during replica placement, and why.
    pub placements: Placements,
    /// The files that store this node's key and enrolment.
    pub identity_files: IdentityFiles,
    /// The monitoring state behind alerts and status output.
    pub monitor: crate::vms::monitoring::Monitor,
    /// When this node's VMs have run.
    pub run_log: crate::vms::run_log::StoredRunLog,
}

impl AgentContext {
    /// Like [`ask_peer`], but fails at once if requests to `peer` are known to fail.
    pub(crate) async fn ask_peer_unless_cut_off<A>(
        &self,
        peer: &Fqdn,
        question: &Question<A>,
        deadline: Duration,
    ) -> Result<A, Refusal> {
        if !self.monitor.is_cut_off(peer) {
            return ask_peer(&self.node, peer, question, deadline).await;
        }
        let reason = self.monitor.refusal_of(peer).map(|why| format!(": {}", why.message)).unwrap_or_default();
        Err(Refusal::new(Class::Unreachable, crate::codes::PEER_UNREACHABLE, format!("{peer} does not answer{reason}"))
            .remedy(UNREACHABLE_REMEDY))
    }

    /// Returns this node's statistics for `vm`, as its sender and as its replica host.
    pub async fn vm_stats(&self, vm: VmId) -> Figures {
        let mut figures = self.replicas.stats(vm).await;
        if let Some((figures, fault)) =
            figures.as_mut().zip(reversal_error(self.failover.admissions.run_status(vm).as_ref()))
        {
            figures.fault = Some(fault.to_string());
        }
        let scrub = figures.as_ref().and(self.replicas.statistics.scrub_status(vm));
        Figures {
            read_back_at: Since(scrub.map(|scrub| scrub.verified_at)),
            replica: figures,
            sender: match self.node.state().vm(vm).makes_own_points() {
                true => self.senders.sender_status(vm),
                false => self.senders.peer_sender_status(vm).or_else(|| self.senders.starting_status(vm)),
            },
            traffic: self.senders.traffic(vm).await,
        }
    }
}
