//! Demo step: the leader fails, and another host takes over the client access point (CAP) and places new replicas.

use std::time::{Duration, Instant};

use landfall_proto::Refusal;

use super::clusters;
use super::placement::{reasons, replica_host_of};
use crate::demo::scenario::{AWAY_CAP, Scenario};
use crate::demo::until::check;
use crate::demo::vms::SECOND_VM;
use landfall_api::shapes::cluster::BrokerStatus;
use landfall_api::shapes::settings::Settings;
use landfall_api::shapes::vm::VmDetail;

/// The timeout for a new leader to be elected and to take over the CAP.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the VM's next recovery point after the failed host restarts.
const RESUME_TIMEOUT: Duration = Duration::from_secs(40);

/// Kills the leader and enables replication of a second VM.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let _: Settings = scenario.run("r1", &["settings", "set", "rehome_without_copy_after=", "--wait"]).await?;
    let status: BrokerStatus = scenario.run("r1", &["broker", "status"]).await?;
    let old_leader = scenario.owner("r1", ELECTION_TIMEOUT, |_| true).await?;
    let survivor = if old_leader == "r1" { "r2" } else { "r1" };
    scenario.output.result(&format!("{old_leader} is the leader and serves {}", status.cap));
    scenario.output.explain(&format!("{old_leader} fails: SIGKILL ends its agent and its VM service."));
    let killed_at = Instant::now();
    scenario.nodes.node_named(&old_leader)?.kill()?;
    let leader = scenario.owner(survivor, ELECTION_TIMEOUT, |leader| leader != old_leader).await?;
    let elapsed_ms = killed_at.elapsed().as_millis();
    let _: BrokerStatus = scenario.run(survivor, &["broker", "status"]).await?;
    scenario.output.result(&format!("{elapsed_ms} ms later, {leader} is the leader"));
    check(leader == survivor, || format!("{leader} is the leader instead of {survivor}"))?;
    let second_vm: VmDetail =
        scenario.run("p3", &["vm", "enable", SECOND_VM, "--to", AWAY_CAP, "--timeout", "30s"]).await?;
    let replica_host = replica_host_of(&second_vm)?;
    check(replica_host == survivor, || {
        format!("{SECOND_VM} was placed on {replica_host}, although only {survivor} is up")
    })?;
    scenario.output.result(&format!(
        "{SECOND_VM} was placed on {replica_host} ({}); its first point is acknowledged",
        reasons(&second_vm.passed_over)
    ));
    scenario.output.explain(&format!("{old_leader} starts again."));
    let before = scenario.show("p4").await?;
    scenario.nodes.node_named(&old_leader)?.power_on().await?;
    clusters::wait_for_hosts(scenario, survivor, 3, 2).await?;
    let after = scenario.next_point("p4", &before, RESUME_TIMEOUT).await?;
    scenario
        .output
        .result(&format!("replication of the first VM continues; {} receives its points", replica_host_of(&after)?));
    Ok(())
}
