//! Asks another site's broker (its leader, in the role of answering other sites) to place, locate or remove a replica.

use std::time::Duration;

use landfall_api::shapes::vm::PassedOver;
use landfall_proto::client::{BrokerClient, ReplicaRequest};
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::broker::Location;
use landfall_proto::model::{Frequency, Primary, VmSpec};
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;

use super::Senders;

/// The timeout for a broker request made on behalf of a user.
const BROKER_DEADLINE: Duration = Duration::from_secs(20);

impl Senders {
    /// Returns a client for the broker of the site `to`. Fails if that site is not paired.
    pub(crate) fn broker_client(&self, state: &State, to: &Fqdn) -> Result<BrokerClient, Refusal> {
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

    /// Returns the hosts that were not chosen when this node last placed the replica of `vm`, with the reasons.
    pub fn rejected_hosts(&self, vm: VmId) -> Vec<PassedOver> {
        self.rejected_hosts.lock().get(&vm).cloned().unwrap_or_default()
    }

    /// Asks the site `to` to place a replica of `vm`, and returns its location.
    pub async fn place(
        &self,
        to: &Fqdn,
        vm: &VmSpec,
        frequency: Frequency,
        recovery_points: u8,
    ) -> Result<Location, Refusal> {
        self.request_placement(to, vm, (frequency, recovery_points), false).await
    }

    /// Like [`Senders::place`], but takes the replica over if it belongs to another primary site.
    pub async fn take_over(
        &self,
        to: &Fqdn,
        vm: &VmSpec,
        frequency: Frequency,
        recovery_points: u8,
    ) -> Result<Location, Refusal> {
        self.request_placement(to, vm, (frequency, recovery_points), true).await
    }

    async fn request_placement(
        &self,
        to: &Fqdn,
        vm: &VmSpec,
        (frequency, recovery_points): (Frequency, u8),
        takes_over: bool,
    ) -> Result<Location, Refusal> {
        let broker = self.broker_client(&self.node().state(), to)?;
        let lineage = self.node().state().vm(vm.id).lineage_for(to);
        let request = ReplicaRequest { vm: vm.clone(), frequency, recovery_points, instead_of: None, lineage };
        let (location, passed_over) = match takes_over {
            true => broker.take_over(request, BROKER_DEADLINE).await?,
            false => broker.place(request, BROKER_DEADLINE).await?,
        };
        let reasons = passed_over.into_iter().map(|node| PassedOver { node: node.node, reason: node.reason }).collect();
        self.rejected_hosts.lock().insert(vm.id, reasons);
        Ok(location)
    }

    /// Asks the site `to` where the replica of `vm` is. Any agent may answer, so an unreachable one does not block
    /// this.
    pub async fn locate(&self, to: &Fqdn, vm: VmId) -> Result<Location, Refusal> {
        let broker = self.broker_client(&self.node().state(), to)?;
        broker.locate(vm, broker.position(), BROKER_DEADLINE).await
    }

    /// Asks the site `to` for the latest location of a replica, which may have just been created.
    pub(crate) async fn locate_newest(&self, to: &Fqdn, vm: VmId) -> Result<Location, Refusal> {
        self.broker_client(&self.node().state(), to)?.locate_newest(vm, BROKER_DEADLINE).await
    }

    /// Tells the destination site of `primary` that replication has ended. Returns true if that site's retention keeps
    /// the replica nevertheless.
    pub async fn remove_replica(&self, primary: &Primary) -> Result<bool, Refusal> {
        let broker = self.broker_client(&self.node().state(), &primary.to)?;
        let removed_at = broker.remove(primary.vm.id, BROKER_DEADLINE).await?;
        Ok(broker.locate(primary.vm.id, removed_at, BROKER_DEADLINE).await.is_ok())
    }
}
