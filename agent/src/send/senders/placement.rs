//! What this node asks the CAP of another site about a replica: to place it, where it is, and to give it up.

use std::time::Duration;

use landfall_api::shapes::vm::PassedOver;
use landfall_proto::client::{BrokerClient, ReplicaRequest};
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::broker::Location;
use landfall_proto::model::{Frequency, Primary, VmSpec};
use landfall_proto::{Class, Code, Refusal, feature};
use landfall_store::State;

use super::Senders;

/// How long a question to a CAP on a user's behalf may take.
const BROKER_DEADLINE: Duration = Duration::from_secs(20);

impl Senders {
    /// A client of the broker at `to`, which must be a peer.
    pub(crate) fn broker(&self, state: &State, to: &Fqdn) -> Result<BrokerClient, Refusal> {
        let peer = state.peers.get(to).ok_or_else(|| {
            Refusal::new(Class::NotFound, Code::UnknownPeer.word(), format!("this site is not paired with {to}"))
                .field("to")
                .remedy(
                    "to pair the sites, run `landfall peer invite` at the other site, then `landfall peer accept \
                     CODE` here",
                )
        })?;
        let agents = peer.list.dialled().collect();
        Ok(BrokerClient::new(self.node().calls.clone(), to.clone(), agents))
    }

    /// Why the other nodes were not taken when the VM was last placed from this node.
    pub fn passed_over(&self, vm: VmId) -> Vec<PassedOver> {
        self.passed_over.lock().get(&vm).cloned().unwrap_or_default()
    }

    /// Places the replica of a VM that is about to be enabled.
    pub async fn place(
        &self,
        to: &Fqdn,
        vm: &VmSpec,
        frequency: Frequency,
        recovery_points: u8,
    ) -> Result<Location, Refusal> {
        self.placed(to, vm, (frequency, recovery_points), false).await
    }

    /// As [`Senders::place`]; a replica that is another cluster's becomes this one's.
    pub async fn take_over(
        &self,
        to: &Fqdn,
        vm: &VmSpec,
        frequency: Frequency,
        recovery_points: u8,
    ) -> Result<Location, Refusal> {
        // In an older cluster every placement takes over.
        let peer = self.node().state().peers.get(to).map(|peer| peer.list.level.0).unwrap_or_default();
        self.placed(to, vm, (frequency, recovery_points), peer >= feature::FIXED_PRIMARY).await
    }

    async fn placed(
        &self,
        to: &Fqdn,
        vm: &VmSpec,
        (frequency, recovery_points): (Frequency, u8),
        takes_over: bool,
    ) -> Result<Location, Refusal> {
        let broker = self.broker(&self.node().state(), to)?;
        let lineage = self.node().state().lineage_for(vm.id, to);
        let wish = ReplicaRequest { vm: vm.clone(), frequency, recovery_points, instead_of: None, lineage };
        let (at, passed_over) = match takes_over {
            true => broker.take_over(wish, BROKER_DEADLINE).await?,
            false => broker.place(wish, BROKER_DEADLINE).await?,
        };
        let reasons = passed_over.into_iter().map(|node| PassedOver { node: node.node, reason: node.reason }).collect();
        self.passed_over.lock().insert(vm.id, reasons);
        Ok(at)
    }

    /// Asks the CAP `to` where a replica is. The first agent that knows decides, so a silent one hides no answer.
    pub async fn locate(&self, to: &Fqdn, vm: VmId) -> Result<Location, Refusal> {
        let broker = self.broker(&self.node().state(), to)?;
        broker.locate(vm, broker.position(), BROKER_DEADLINE).await
    }

    /// Asks the CAP `to` where a replica is, which it may have just made.
    pub(crate) async fn locate_newest(&self, to: &Fqdn, vm: VmId) -> Result<Location, Refusal> {
        self.broker(&self.node().state(), to)?.locate_newest(vm, BROKER_DEADLINE).await
    }

    /// Notifies a primary's CAP that the relationship is over.
    pub async fn give_up(&self, primary: &Primary) -> Result<(), Refusal> {
        self.broker(&self.node().state(), &primary.to)?.remove(primary.vm.id, BROKER_DEADLINE).await.map(drop)
    }
}
