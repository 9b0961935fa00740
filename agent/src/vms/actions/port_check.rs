//! Tests the other site's data ports before a replica is placed there.
//!
//! Control and data traffic use separate ports. If a firewall allowed only the control port, replication could be
//! enabled but would never send anything.

use futures_util::stream::{self, StreamExt};
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::routes::Route;
use landfall_proto::endpoint::DialError;
use landfall_proto::endpoint::close::Close;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::Member;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::node::Node;
use crate::node::network::connectivity::AgentPort;
use crate::vms::context::AgentContext;
use crate::vms::status::show;
use landfall_api::shapes::vm::VmSelector;

/// The maximum number of hosts probed concurrently.
const CONCURRENT_PROBES: usize = 16;

/// Refuses to replicate a VM of this node to `to` if that cluster answers but none of its data ports does. A VM of
/// another node is not checked, because that node has its own routes.
pub(crate) async fn check_data_ports(node: &Node, id: VmId, to: &Fqdn) -> Result<(), Refusal> {
    let state = node.state();
    let Some(peer) = state.peers.get(to).filter(|_| !state.vm(id).primary().is_some() && node.vms.vm(id).is_some())
    else {
        return Ok(());
    };
    let hosts: Vec<Member> = peer.list.members.iter().filter(|member| !member.witness).cloned().collect();
    if first_responding_route(node, &peer.list.cap, &hosts, Alpn::Data).await.is_some() {
        return Ok(());
    }
    match first_responding_route(node, &peer.list.cap, &hosts, Alpn::Control).await {
        // A site behind NAT opens the path to its data port itself, a few seconds after pairing.
        None | Some(Route::Heard) => Ok(()),
        // The host may have been restarting during the first attempt.
        Some(_) if first_responding_route(node, &peer.list.cap, &hosts, Alpn::Data).await.is_some() => Ok(()),
        Some(_) => Err(data_port_closed_error(node.name.as_str(), to, &hosts)),
    }
}

/// Returns the route to the first of `hosts` that responds on `port`. A rejection counts as a response.
async fn first_responding_route(node: &Node, cap: &Fqdn, hosts: &[Member], port: Alpn) -> Option<Route> {
    let probes = hosts.iter().map(|member| AgentPort::for_member(cap, member, port)).map(|agent_port| async move {
        match node.calls.dial(&agent_port.target, agent_port.alpn).await {
            Ok((link, route)) => {
                link.close(Close::Done, "this connection only tested whether the host is reachable");
                Some(route)
            }
            Err(DialError::Silent(_)) => None,
            Err(_) => Some(Route::Listed),
        }
    });
    let mut results = stream::iter(probes.collect::<Vec<_>>()).buffer_unordered(CONCURRENT_PROBES);
    while let Some(route) = results.next().await {
        if route.is_some() {
            return route;
        }
    }
    None
}

fn data_port_closed_error(from: &str, to: &Fqdn, hosts: &[Member]) -> Refusal {
    let ports: Vec<String> = hosts.iter().map(|member| format!("{} ({})", member.data, member.node)).collect();
    let ports = ports.join(", ");
    let message =
        format!("{to} answers, but {from} cannot reach its data port at {ports}, so replication cannot start");
    Refusal::new(Class::Unreachable, codes::DATA_PORT_CLOSED, message).field("to").remedy(format!(
        "allow UDP from {from} to {ports} through the firewalls of both sites, then repeat the command; run \
         `landfall doctor` to test all connections"
    ))
}

/// If waiting for the first recovery point timed out, adds the remedy from the VM's health report to `refusal`.
pub(crate) async fn with_health_remedy(context: &AgentContext, vm: &VmSelector, refusal: Refusal) -> Refusal {
    if refusal.code != codes::TIMED_OUT {
        return refusal;
    }
    let detail = show(context, vm).await.ok();
    let remedy = detail.and_then(|vm| {
        vm.status.health_details.into_iter().find_map(|reason| reason.known_remedy().map(str::to_owned))
    });
    match remedy {
        Some(remedy) => refusal.remedy(remedy),
        None => refusal,
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Fingerprint, MemberId};

    use super::*;

    #[test]
    fn closed_port_error_names_the_address_and_firewall_rule() {
        let host = Member {
            id: MemberId::from_number(1),
            node: "r1".parse().unwrap(),
            fqdn: "r1.contoso.com".parse().unwrap(),
            key: Fingerprint([0; 32]),
            control: "10.0.0.11:7443".parse().unwrap(),
            data: "10.0.0.11:7444".parse().unwrap(),
            witness: false,
            outside: Default::default(),
        };
        let refusal = data_port_closed_error("p1", &"r.contoso.com".parse().unwrap(), &[host]);
        let remedy = refusal.remedy.unwrap();
        assert!(
            refusal.message.contains("10.0.0.11:7444 (r1)")
                && remedy.starts_with("allow UDP from p1 to 10.0.0.11:7444")
        );
    }
}
