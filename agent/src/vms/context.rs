//! The parts of a member, for whatever answers requests or carries out commands.

use landfall_proto::id::VmId;
use landfall_proto::level::Since;
use landfall_proto::message::control::Figures;

use crate::cluster::membership::enrolment::IdentityFiles;
use crate::decide::vms::health::failed_return;
use crate::failover::Failover;
use crate::node::Node;
use crate::node::placements::Placements;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// A node, and the handles of what runs on it.
#[derive(Clone)]
pub struct AgentContext {
    /// This node.
    pub node: Node,
    /// The replicas that it holds.
    pub replicas: Replicas,
    /// The VMs that it sends.
    pub senders: Senders,
    /// What it does for failovers.
    pub failover: Failover,
    /// Why other nodes were not taken when its VMs' replicas were placed.
    pub placements: Placements,
    /// The files of its identity.
    pub identity_files: IdentityFiles,
    /// What it remembers for its operators.
    pub watch: crate::node::watched::Watch,
}

impl AgentContext {
    /// What this node knows of one VM.
    pub async fn figures(&self, vm: VmId) -> Figures {
        let mut holder = self.replicas.figures(vm).await;
        if let Some((holder, fault)) = holder.as_mut().zip(failed_return(self.failover.admissions.figures(vm).as_ref()))
        {
            holder.fault = Some(fault.to_string());
        }
        Figures {
            read_back_at: Since(holder.as_ref().and(self.replicas.unread(vm)).map(|unread| unread.since)),
            holder,
            sender: match self.node.state().makes_own_points(vm) {
                true => self.senders.any_figures(vm),
                false => self.senders.figures(vm),
            },
            traffic: self.senders.traffic(vm).await,
        }
    }
}
