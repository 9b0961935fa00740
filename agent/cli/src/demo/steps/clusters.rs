//! Demo step: creates both sites, joins their hosts and pairs them.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use landfall_proto::Refusal;

use crate::demo::scenario::{AWAY_CAP, HOME_CAP, Scenario};
use crate::demo::until::until;
use landfall_api::shapes::cluster::{ClusterStatus, TokenCreated};
use landfall_api::shapes::node::{MemberRole, NodeState, VmServiceState};
use landfall_api::shapes::peer::{PeerInvited, PeerStatus};

/// The timeout for all hosts of a site to come up with their VM services.
const HOSTS_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts every host except p4, then creates and pairs both sites.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let nodes = ["p1", "p2", "p3", "r1", "r2", "rw"].map(|name| scenario.nodes.node_named(name));
    let nodes = nodes.into_iter().collect::<Result<Vec<_>, Refusal>>()?;
    scenario
        .output
        .explain("Six agents start, each with its own directories, ports and VM service: landfall agent --config FILE");
    nodes.iter().try_for_each(|node| node.start())?;
    join_all(nodes.iter().map(|node| node.wait_until_ready())).await.into_iter().collect::<Result<(), Refusal>>()?;
    tokio::try_join!(
        create_site(scenario, "Home", HOME_CAP, "p1", &[("p2", false), ("p3", false)]),
        create_site(scenario, "Away", AWAY_CAP, "r1", &[("r2", false), ("rw", true)]),
    )?;
    pair(scenario).await?;
    try_join_all([wait_for_hosts(scenario, "p1", 3, 3), wait_for_hosts(scenario, "r1", 3, 2)]).await?;
    scenario.output.result("all hosts are up and their VM services run; rw is a witness, which only votes");
    Ok(())
}

/// Lets each site keep replicas of the other, with these `options` of `authorization add`.
pub async fn authorize_both(scenario: &Scenario, options: &[&str]) -> Result<(), Refusal> {
    for (node, peer_cap) in [("r1", HOME_CAP), ("p1", AWAY_CAP)] {
        scenario.run::<serde_json::Value>(node, &["settings", "set", "replication_enabled=true"]).await?;
        scenario.run::<serde_json::Value>(node, &[&["authorization", "add", peer_cap], options].concat()).await?;
    }
    Ok(())
}

/// Pairs the sites of p1 and r1.
pub async fn pair(scenario: &Scenario) -> Result<(), Refusal> {
    let invitation: PeerInvited = scenario.run("r1", &["peer", "invite"]).await?;
    let peer: PeerStatus = scenario.run_secret("p1", &["peer", "accept", "--wait"], &invitation.code, "CODE").await?;
    scenario.output.result(&format!("Home is paired with {}", peer.cap));
    Ok(())
}

/// Creates a site on host `first`, with `cap` as its client access point (the name that other sites connect to). Then
/// joins `others`, given as (name, is witness).
pub async fn create_site(
    scenario: &Scenario,
    name: &str,
    cap: &str,
    first: &str,
    others: &[(&str, bool)],
) -> Result<(), Refusal> {
    let _: ClusterStatus = scenario.run(first, &["cluster", "init", "--name", name, "--cap", cap]).await?;
    for (node, witness) in others {
        join(scenario, first, node, *witness).await?;
    }
    Ok(())
}

/// Joins `node` to the site of host `first`, with a token created on that host.
pub async fn join(scenario: &Scenario, first: &str, node: &str, witness: bool) -> Result<(), Refusal> {
    let create_args: &[&str] = if witness { &["token", "create", "--witness"] } else { &["token", "create"] };
    let new_token: TokenCreated = scenario.run(first, create_args).await?;
    let _: ClusterStatus = scenario.run_secret(node, &["cluster", "join"], &new_token.token, "TOKEN").await?;
    Ok(())
}

/// Waits until host `from` sees `count` hosts up, of which `running` have a running VM service.
pub async fn wait_for_hosts(scenario: &Scenario, from: &str, count: usize, running: usize) -> Result<(), Refusal> {
    until(&format!("{from} to see {count} hosts up"), HOSTS_UP_TIMEOUT, async || {
        let nodes = scenario.node_list(from).await?;
        let up_count = nodes.iter().filter(|node| node.state == NodeState::Up).count();
        let hosts = nodes.iter().filter(|node| node.role != MemberRole::Witness);
        let vm_service_count = hosts.filter(|node| node.vm_service == VmServiceState::Running).count();
        match (up_count, vm_service_count) == (count, running) {
            true => Ok(()),
            false => Err(format!("{up_count} hosts are up, {vm_service_count} with a VM service").into()),
        }
    })
    .await
}
