//! Implements the local API's [`Operations`] on the running agent.

mod alerts;
mod authorization;
mod broker_move;
mod ca_rotation;
mod cap_address;
mod cluster_leave;
mod cluster_recovery;
mod clusters;
mod connectivity;
mod doctor;
mod drain;
mod history;
mod host_check;
mod pairing;
mod policy;
mod reverse_connections;
mod run_findings;
mod site;
mod storage;
mod time_zone;

use std::sync::Arc;

use alerts::watch_peers;
use async_trait::async_trait;
use futures_util::stream::{self, StreamExt};
use landfall_api::events::Events;
use landfall_api::shapes::authorization::{
    Authorization, AuthorizationChange, AuthorizationRemoved, AuthorizationStatus,
};
use landfall_api::shapes::cluster::{
    BrokerMove, BrokerMoved, BrokerStatus, ClusterInit, ClusterJoin, ClusterLeave, ClusterLeft, ClusterRecover,
    ClusterRecovered, ClusterRotateCa, ClusterRotation, ClusterStatus, TokenCreate, TokenCreated, TokenId,
    TokenRevoked, TokenStatus,
};
use landfall_api::shapes::doctor::DoctorReport;
use landfall_api::shapes::event::{Event, EventList, EventQuery, HistoryQuery};
use landfall_api::shapes::failover::{FailoverAnswer, FailoverRequest, FailoverStatus};
use landfall_api::shapes::network::{
    NetworkClear, NetworkMapCreate, NetworkMapRemove, NetworkMapRule, NetworkMapStatus, NetworkSet, NetworkStatus,
};
use landfall_api::shapes::node::{NodeDetail, NodeDrained, NodeRemoved, NodeStatus};
use landfall_api::shapes::notice::{NoticeDue, NoticePoll, Silence, SilenceRequest};
use landfall_api::shapes::operations::{Caller, Operations, Stream};
use landfall_api::shapes::peer::{PeerAccept, PeerInvite, PeerInvited, PeerRemoved, PeerStatus};
use landfall_api::shapes::point::{
    PointDiff, PointDifference, PointExport, PointExported, PointProof, PointStatus, PointVerify, SeedRequest, Seeded,
};
use landfall_api::shapes::settings::{Settings, SettingsEvent, SettingsRevision, SettingsSet};
use landfall_api::shapes::storage::{StorageList, StorageRemoved};
use landfall_api::shapes::values::WaitSeconds;
use landfall_api::shapes::vm::{
    VmDetail, VmDisabled, VmEnable, VmLocation, VmMove, VmPower, VmSelector, VmSet, VmStart, VmStatus,
};
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, NodeName, PrimaryPattern, Revision};
use landfall_proto::level::Level;
use landfall_vm::attach::status::{VmServiceApplied, VmServiceStatus};
use reverse_connections::stay_reachable;
use run_findings::record_findings;
use tokio::sync::broadcast::error::RecvError;

use crate::Agent;
use crate::node::vm_service::disk_formats;
use crate::replica_host::replicas::inventory::{files, records};
use crate::vms::actions::{
    failover, network, points, port_check, power, relationships, replication_control, seeds, verification,
};
use crate::vms::context::AgentContext;
use crate::vms::status::{self, failover_status};

/// How long `cluster init` waits for the new site to reach its level.
const RAISE_DEADLINE: std::time::Duration = std::time::Duration::from_secs(5);

impl Agent {
    fn context(&self) -> Result<AgentContext, Refusal> {
        Ok(self.member()?.control.clone())
    }

    /// Starts the workers that write the records of replicas and measure their size, if this host is a member.
    fn start_storage_workers(&self) {
        if let Some(membership) = self.membership() {
            files::start(&membership.control.replicas);
            records::start(&membership.control.replicas.inventory);
        }
    }
}

#[async_trait]
impl Operations for Agent {
    async fn cluster_init(&self, request: ClusterInit) -> Result<ClusterStatus, Refusal> {
        let ClusterInit { name, cap, cap_address, cap_interface } = request;
        let address = match (cap_address.is_empty(), cap_interface) {
            (true, None) => None,
            (false, Some(interface)) => Some((cap_address, interface)),
            (true, Some(interface)) => {
                let remedy = "specify cap_address as well, or omit both";
                return Err(Refusal::invalid("cap_interface", interface.as_str(), remedy));
            }
            (false, None) => {
                let given: Vec<String> = cap_address.iter().map(ToString::to_string).collect();
                return Err(Refusal::invalid("cap_address", &given.join(","), "specify cap_interface as well"));
            }
        };
        let cap = clusters::choose_cap(self.config(), cap)?;
        if let Some(membership) = self.membership()
            && clusters::is_founded_as(&membership, &name, &cap, address.as_ref())
        {
            return clusters::wait_for_quorum(&membership.control.node).await;
        }
        self.found(name, cap, address).await?;
        self.start_storage_workers();
        let membership = self.member()?;
        clusters::wait_for_quorum(&membership.control.node).await?;
        let mut states = membership.control.node.consensus.watch_state();
        // A site begins at level 1. The leader raises it at once, and commands wait for that anyway.
        drop(tokio::time::timeout(RAISE_DEADLINE, states.wait_for(|state| state.cluster.level == Level::OWN)).await);
        time_zone::init_from_host(&membership.control.node).await;
        clusters::status(&membership.control.node)
    }

    async fn cluster_join(&self, request: ClusterJoin) -> Result<ClusterStatus, Refusal> {
        if !self.membership().is_some_and(|membership| clusters::has_joined_with(&membership, &request.token)) {
            self.join(&request.token).await?;
            self.start_storage_workers();
        }
        clusters::wait_for_quorum(&self.member()?.control.node).await
    }

    async fn cluster_status(&self) -> Result<ClusterStatus, Refusal> {
        clusters::status(&self.context()?.node)
    }

    async fn cluster_rotate_ca(&self, request: ClusterRotateCa) -> Result<ClusterRotation, Refusal> {
        ca_rotation::rotate(&self.context()?, request).await
    }

    async fn cluster_recover(&self, request: ClusterRecover) -> Result<ClusterRecovered, Refusal> {
        cluster_recovery::recover(self, request).await
    }

    async fn cluster_leave(&self, request: ClusterLeave) -> Result<ClusterLeft, Refusal> {
        Box::pin(cluster_leave::leave(self, request)).await
    }

    async fn token_create(&self, request: TokenCreate) -> Result<TokenCreated, Refusal> {
        clusters::token_create(&self.context()?, request).await
    }

    async fn token_list(&self) -> Result<Vec<TokenStatus>, Refusal> {
        Ok(clusters::token_list(&self.context()?.node))
    }

    async fn token_revoke(&self, id: TokenId) -> Result<TokenRevoked, Refusal> {
        clusters::token_revoke(&self.context()?.node, id).await
    }

    async fn node_list(&self) -> Result<Vec<NodeStatus>, Refusal> {
        Ok(clusters::list_nodes(&self.context()?.node))
    }

    async fn node_show(&self, node: NodeName) -> Result<NodeDetail, Refusal> {
        clusters::show_node(&self.context()?.node, &node)
    }

    async fn node_remove(&self, node: NodeName, _wait: Option<WaitSeconds>) -> Result<NodeRemoved, Refusal> {
        clusters::remove_node(&self.context()?.node, &node).await
    }

    async fn node_drain(&self, node: NodeName, wait: Option<WaitSeconds>) -> Result<NodeDrained, Refusal> {
        drain::drain(&self.context()?.node, &node, wait).await
    }

    async fn node_restore(&self, node: NodeName) -> Result<NodeDrained, Refusal> {
        drain::restore(&self.context()?.node, &node).await
    }

    async fn broker_status(&self) -> Result<BrokerStatus, Refusal> {
        clusters::broker_status(&self.context()?.node)
    }

    async fn broker_move(&self, request: BrokerMove) -> Result<BrokerMoved, Refusal> {
        broker_move::broker_move(&self.context()?.node, request).await
    }

    async fn settings_show(&self) -> Result<Settings, Refusal> {
        Ok(policy::settings_show(&self.context()?.node))
    }

    async fn settings_set(&self, request: SettingsSet, caller: Caller) -> Result<Settings, Refusal> {
        policy::settings_set(&self.context()?.node, request, caller).await
    }

    async fn settings_history(&self) -> Result<Vec<SettingsRevision>, Refusal> {
        Ok(policy::settings_history(&self.context()?.node))
    }

    async fn settings_watch(&self, from: Option<Revision>) -> Result<Stream<SettingsEvent>, Refusal> {
        Ok(policy::settings_watch(&self.context()?.node, from))
    }

    async fn authorization_status(&self) -> Result<Vec<AuthorizationStatus>, Refusal> {
        Ok(authorization::list(&self.context()?).await)
    }

    async fn authorization_change(
        &self,
        primary: PrimaryPattern,
        change: AuthorizationChange,
    ) -> Result<AuthorizationStatus, Refusal> {
        authorization::change(&self.context()?.node, primary, change).await
    }

    async fn authorization_add(&self, entry: Authorization) -> Result<AuthorizationStatus, Refusal> {
        authorization::add(&self.context()?.node, entry).await
    }

    async fn authorization_preview(&self, primary: PrimaryPattern) -> Result<AuthorizationRemoved, Refusal> {
        authorization::preview_removal(&self.context()?.node, primary)
    }

    async fn authorization_remove(&self, primary: PrimaryPattern) -> Result<AuthorizationRemoved, Refusal> {
        authorization::remove(&self.context()?.node, primary).await
    }

    async fn peer_invite(&self, request: PeerInvite) -> Result<PeerInvited, Refusal> {
        pairing::peer_invite(&self.context()?.node, request).await
    }

    async fn peer_invite_authorized(&self, request: PeerInvite) -> Result<PeerInvited, Refusal> {
        pairing::peer_invite_authorized(&self.context()?.node, request).await
    }

    async fn peer_accept(&self, request: PeerAccept) -> Result<PeerStatus, Refusal> {
        pairing::peer_accept(&self.context()?.node, request).await
    }

    async fn peer_authorize(&self, cap: Fqdn, caller: Caller) -> Result<(), Refusal> {
        authorization::allow_peer(&self.context()?.node, &cap, caller).await
    }

    async fn peer_list(&self) -> Result<Vec<PeerStatus>, Refusal> {
        Ok(policy::peer_list(&self.context()?))
    }

    async fn peer_remove(&self, cap: Fqdn) -> Result<PeerRemoved, Refusal> {
        crate::site::peer_removal::unpair(&self.context()?.node, cap).await
    }

    async fn vm_list(&self) -> Result<Vec<VmStatus>, Refusal> {
        Ok(status::list(&self.context()?).await)
    }

    async fn vm_show(&self, vm: VmSelector) -> Result<VmDetail, Refusal> {
        status::show(&self.context()?, &vm).await
    }

    async fn vm_locate(&self, vm: VmSelector) -> Result<VmLocation, Refusal> {
        relationships::locate(&self.context()?, &vm).await
    }

    async fn vm_enable(&self, vm: VmSelector, request: VmEnable) -> Result<VmDetail, Refusal> {
        let context = self.context()?;
        match Box::pin(relationships::enable(&context, &vm, request)).await {
            Err(refusal) => Err(Box::pin(port_check::with_health_remedy(&context, &vm, refusal)).await),
            enabled => enabled,
        }
    }

    async fn vm_disable(&self, vm: VmSelector, wait: Option<WaitSeconds>) -> Result<VmDisabled, Refusal> {
        crate::site::protection::pauses::disable(&self.context()?, &vm, wait).await
    }

    async fn vm_move(&self, vm: VmSelector, request: VmMove) -> Result<VmLocation, Refusal> {
        relationships::move_replica(&self.context()?, &vm, request).await
    }

    async fn vm_start(&self, vm: VmSelector, request: VmStart) -> Result<Vec<VmPower>, Refusal> {
        power::set_power(&self.context()?, &vm, Some(request)).await
    }

    async fn vm_stop(&self, vm: VmSelector) -> Result<Vec<VmPower>, Refusal> {
        power::set_power(&self.context()?, &vm, None).await
    }

    async fn vm_stop_all(&self) -> Result<Vec<VmPower>, Refusal> {
        power::stop_all(&self.context()?.node).await
    }

    async fn notice_poll(&self, request: NoticePoll) -> Result<NoticeDue, Refusal> {
        alerts::poll_notice(&self.context()?, request).await
    }

    async fn notice_silence(&self, request: SilenceRequest) -> Result<Vec<Silence>, Refusal> {
        alerts::silence(&self.context()?, request).await
    }

    fn certificate_expiry(&self) -> Option<landfall_api::shapes::Utc> {
        doctor::certificate_expiry(&self.context().ok()?.node).map(Into::into)
    }

    async fn vm_pause(&self, vm: VmSelector) -> Result<VmDetail, Refusal> {
        crate::site::protection::pauses::pause(&self.context()?, &vm, Default::default()).await
    }

    async fn vm_resume(&self, vm: VmSelector) -> Result<VmDetail, Refusal> {
        replication_control::resume(&self.context()?, &vm).await
    }

    async fn vm_set(&self, vm: VmSelector, request: VmSet) -> Result<VmDetail, Refusal> {
        Box::pin(replication_control::set_options(&self.context()?, &vm, request)).await
    }

    async fn vm_resync(&self, vm: VmSelector) -> Result<VmDetail, Refusal> {
        replication_control::resync(&self.context()?, &vm).await
    }

    async fn vm_reset_statistics(&self, vm: VmSelector) -> Result<VmDetail, Refusal> {
        Box::pin(replication_control::reset_statistics(&self.context()?, &vm)).await
    }

    async fn vm_seed(&self, vm: VmSelector, request: SeedRequest) -> Result<Seeded, Refusal> {
        seeds::seed(&self.context()?, &vm, request).await
    }

    async fn point_list(&self, vm: VmSelector) -> Result<Vec<PointStatus>, Refusal> {
        points::list(&self.context()?, &vm).await
    }

    async fn point_export(&self, vm: VmSelector, request: PointExport) -> Result<PointExported, Refusal> {
        points::export(&self.context()?, &vm, request).await
    }

    async fn point_diff(&self, vm: VmSelector, request: PointDiff) -> Result<PointDifference, Refusal> {
        points::diff(&self.context()?, &vm, request).await
    }

    async fn point_verify(&self, vm: VmSelector, request: PointVerify) -> Result<PointProof, Refusal> {
        verification::verify(&self.context()?, &vm, request).await
    }

    async fn failover(&self, vm: VmSelector, request: FailoverRequest) -> Result<FailoverAnswer, Refusal> {
        Box::pin(failover::run_action(&self.context()?, &vm, request)).await
    }

    async fn failover_status(&self, vm: VmSelector) -> Result<FailoverStatus, Refusal> {
        failover_status::status(&self.context()?, &vm).await
    }

    async fn storage_list(&self) -> Result<StorageList, Refusal> {
        storage::list(&self.context()?).await
    }

    async fn storage_remove(&self, vm: VmSelector) -> Result<StorageRemoved, Refusal> {
        storage::remove(&self.context()?, &vm).await
    }

    async fn network_show(&self, vm: VmSelector) -> Result<NetworkStatus, Refusal> {
        network::show(&self.context()?.node, &vm).await
    }

    async fn network_set(&self, vm: VmSelector, request: NetworkSet) -> Result<NetworkStatus, Refusal> {
        network::set(&self.context()?.node, &vm, request).await
    }

    async fn network_clear(&self, vm: VmSelector, request: NetworkClear) -> Result<NetworkStatus, Refusal> {
        network::clear(&self.context()?.node, &vm, request).await
    }

    async fn network_map_status(&self) -> Result<Vec<NetworkMapStatus>, Refusal> {
        Ok(network::map_status(&self.context()?.node))
    }

    async fn network_map_create(&self, request: NetworkMapCreate) -> Result<NetworkMapStatus, Refusal> {
        network::map_add(&self.context()?.node, request).await
    }

    async fn network_map_remove(&self, request: NetworkMapRemove) -> Result<NetworkMapRule, Refusal> {
        network::map_remove(&self.context()?.node, request).await
    }

    async fn doctor(&self, wait: Option<WaitSeconds>) -> Result<DoctorReport, Refusal> {
        match self.context() {
            Ok(context) => Ok(alerts::with_recipient_advice(&context, doctor::run_checks(&context, wait).await?)),
            Err(no_site) => Ok(host_check::check_host(self, no_site).await),
        }
    }

    async fn event_tail(&self, query: EventQuery) -> Result<Stream<Event>, Refusal> {
        let (recent, receiver) = self.events().follow(query.recent as usize);
        let past = stream::iter(recent.into_iter().map(Ok));
        if !query.follow {
            return Ok(past.boxed());
        }
        let live = stream::unfold(receiver, |mut receiver| async move {
            loop {
                match receiver.recv().await {
                    Ok(event) => return Some((Ok(event), receiver)),
                    // The client can detect the gap from the events' sequence numbers.
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return None,
                }
            }
        });
        Ok(past.chain(live).boxed())
    }

    async fn event_list(&self, query: HistoryQuery) -> Result<EventList, Refusal> {
        Ok(history::list(self, &query).await)
    }

    fn event_log(&self) -> Option<Events> {
        Some(self.events().clone())
    }

    fn stranger_refused(&self, stranger: Caller) {
        self.events().refuse(
            "local_refused",
            &stranger.to_string(),
            "only root and the agent's own user may request this",
        );
    }
    async fn vm_service_applied(&self, applied: VmServiceApplied) -> Result<(), Refusal> {
        self.vms().record_applied(applied.revision);
        Ok(())
    }

    async fn vm_service_status(&self, mut status: VmServiceStatus) -> Result<(), Refusal> {
        if let Some(membership) = self.membership() {
            disk_formats::sync_formats(&membership.control.node, &mut status);
        }
        self.vms().record_report(status);
        self.vms().prefetch_abilities();
        Ok(())
    }
}

/// Starts the storage workers, and returns the agent as a handler for the local API.
pub fn api_handler(agent: &Agent) -> Arc<dyn Operations> {
    agent.start_storage_workers();
    Arc::new(agent.clone())
}

/// Monitors the paired sites, keeps this host reachable for them, and records findings after runs. Never returns.
pub async fn run_monitors(agent: Agent) {
    tokio::join!(
        agent.supervisor().supervise("silent-sites", &agent, watch_peers),
        agent.supervisor().supervise("reachability", &agent, stay_reachable),
        agent.supervisor().supervise("run-findings", &agent, record_findings)
    );
}
