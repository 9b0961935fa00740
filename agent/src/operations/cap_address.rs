//! Reports on the floating IP address of the site's client access point (CAP) for `cluster status`, `broker status` and
//! `doctor`, from local state and gossip.

use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Target;
use landfall_proto::id::{MemberId, NodeName};
use landfall_proto::model::CapAddress;
use landfall_store::State;
use tokio::time::{Instant, timeout_at};

use crate::decide::operations::cap_address_findings::CapAddressFact;
use crate::gossip::CapAddressFacts;
use crate::latest::Latest;
use crate::node::Node;
use crate::node::network::connectivity::{self, AgentPort};
use landfall_api::shapes::cluster::CapAddressStatus;

/// Returns the address's state on `member`: read directly for this host, or from gossip for another live host.
pub fn member_facts(node: &Node, member: MemberId) -> Option<CapAddressFacts> {
    match &node.cap_address {
        Some(keeper) if member == node.me => Some(keeper.facts()),
        _ => {
            let view = node.view.latest();
            let status = view.get(&member).filter(|status| status.live)?;
            status.facts.as_ref().map(|facts| facts.cap_address.clone())
        }
    }
}

/// Returns the status of the CAP's address, if one is configured. `owner` is the leader as this host sees it.
pub fn status(node: &Node, state: &State, owner: Option<&NodeName>) -> Option<CapAddressStatus> {
    let cap = state.cluster.found.as_ref()?.cap_address.as_ref()?;
    let member = owner.and_then(|owner| state.cluster.member_named(owner)).map(|member| member.id);
    let reported = member.and_then(|member| member_facts(node, member)).unwrap_or_default();
    let interface = node.config.cap_interface.as_ref().unwrap_or(cap.interface());
    Some(CapAddressStatus {
        addresses: cap.addresses().to_vec(),
        port: cap.port(),
        interface: interface.clone(),
        holder: owner.filter(|_| reported.held).cloned(),
        fault: reported.fault,
        foreign: reported.foreign,
    })
}

/// Collects the information about the CAP's address that `doctor` evaluates.
pub fn doctor_fact(node: &Node, state: &State, owner: Option<&NodeName>) -> Option<CapAddressFact> {
    let status = status(node, state, owner)?;
    let member = owner.and_then(|owner| state.cluster.member_named(owner)).map(|member| member.id);
    Some(CapAddressFact {
        cap: state.cap()?.to_string(),
        addresses: status.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
        owner: owner.map(|owner| (owner.to_string(), status.holder.is_some())),
        fault: status.fault,
        conflicting_mac: status.foreign,
        announce_error: member.and_then(|member| member_facts(node, member)?.unannounced),
        unfit_members: ineligible_hosts(node, state)
            .into_iter()
            .filter(|(name, _)| Some(name) != owner)
            .map(|(name, why)| (name.to_string(), why))
            .collect(),
        connect_results: Vec::new(),
    })
}

/// Connects to each CAP address, accepting any host of the site. Returns each address with its error, if any.
pub async fn probe_addresses(node: &Node, state: &State, deadline: Instant) -> Vec<(String, Option<String>)> {
    let Some(found) = &state.cluster.found else { return Vec::new() };
    let mut results = Vec::new();
    for address in found.cap_address.iter().flat_map(CapAddress::sockets) {
        let target = Target { cap: found.cap.clone(), address, key: None };
        let agent_port = AgentPort { target, alpn: Alpn::Control };
        let why = match timeout_at(deadline, connectivity::test_connection(node, &agent_port)).await {
            Ok(reached) => reached.err().map(|error| error.to_string()),
            Err(_) => Some("there was no answer in time".to_owned()),
        };
        results.push((address.to_string(), why));
    }
    results
}

/// Returns the hosts that cannot hold the CAP's address, each with the reason.
pub fn ineligible_hosts(node: &Node, state: &State) -> Vec<(NodeName, String)> {
    let has_address = state.cluster.found.as_ref().is_some_and(|found| found.cap_address.is_some());
    let hosts = state.cluster.members.values().filter(|member| has_address && !member.witness);
    hosts.filter_map(|member| Some((member.node.clone(), member_facts(node, member.id)?.fault?))).collect()
}
