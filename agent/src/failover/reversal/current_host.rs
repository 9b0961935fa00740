//! Reverses replication on the host that runs the failed-over VM. Once the other site has a replica with a recovery
//! point, this site becomes the VM's primary site.

use landfall_api::events::Happening;
use landfall_api::shapes::values::Step;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, Failover, FailoverStep, Return};
use landfall_proto::{Code, Refusal};
use landfall_store::State;

use crate::decide::failover::next_task::is_owned_by_site;
use crate::decide::failover::own_points::next_destination;
use crate::failover::context::{SERVICE_DEADLINE, call_within};
use crate::failover::failed_over::last_images::forget_resumed_images;
use crate::failover::reversal::former_host::Reversals;
use crate::node::{Node, network::peers, network::rpc};

/// Asks the other site to store a replica of `vm` or, with `check_only`, whether it could. Returns any obstacles.
pub(crate) async fn request_reverse_replica(
    node: &Node,
    state: &State,
    vm: VmId,
    failover: &Failover,
    check_only: bool,
) -> Result<Vec<Refusal>, Refusal> {
    let replica = state.vm(vm).replica().ok_or_else(|| Refusal::not_found("replica", &vm.to_string()))?;
    let to = &replica.primary;
    let peer = state.peers.get(to).ok_or_else(|| {
        Refusal::not_found("peer", to.as_str()).remedy(format!(
            "to pair the sites again, run `landfall peer invite` at {to}, then `landfall peer accept CODE` here"
        ))
    })?;
    let id = state.vm(vm).rewound_under().unwrap_or(failover.id);
    let reversal = Return { id, point: failover.point, branch: failover.order.is_none() };
    peers::ask_peer(node, peer, &rpc::reverse(vm, reversal, failover.parent, check_only)).await?
}

impl Reversals {
    pub(in crate::failover) async fn reverse_replication(&self, vm: VmId, failover: Failover) -> Result<(), Refusal> {
        let state = self.node.state();
        let needs_precopy = next_destination(&state, vm).is_some() && !self.senders.is_precopy_done(vm);
        if !needs_precopy {
            self.tasks.set_step(vm, Step::Reversing, Some(vm));
        }
        // An explicitly chosen destination already agreed before the choice was committed.
        if state.vm(vm).destination().is_none() && !self.senders.is_precopy_done(vm) {
            request_reverse_replica(&self.node, &state, vm, &failover, false)
                .await?
                .into_iter()
                .next()
                .map_or(Ok(()), Err)?;
        }
        if needs_precopy {
            match self.senders.start_precopy(vm).await {
                // The other site has also started the VM and rejects points. Proceed, because only a primary site can
                // learn of that split brain.
                Err(why) if Code::of(&why) == Some(Code::FailedOver) => {}
                result => return result,
            }
        }
        forget_resumed_images(&self.node, vm, failover.id).await?;
        self.tasks.commit_step(vm, FailoverStep::Reversed { id: failover.id }).await?;
        if let Some(replica) = state.vm(vm).replica() {
            let (name, to) = (&replica.vm.name, state.vm(vm).destination().unwrap_or(&replica.primary));
            let message = format!("this site is now the primary site of {name} and replicates the VM to {to}");
            self.node.events.record(Happening::info("failover_reversed", message).vm(vm).node(&self.node.name));
        }
        Ok(())
    }

    /// Re-registers a failed-over VM as a regular VM of this site.
    pub(in crate::failover) async fn register_as_primary(&self, vm: VmId) -> Result<(), Refusal> {
        // The probe brings this node's state up to date.
        self.node.proposer.commit(Command::Probe).await?;
        let state = self.node.state();
        if !is_owned_by_site(&state, vm) || state.vm(vm).ended_instance(&self.node.name).is_some() {
            return Ok(());
        }
        let service = self.node.vms.service()?;
        call_within(SERVICE_DEADLINE, "register a VM as a primary", service.adopt(vm)).await
    }
}
