//! Demo step: the leader fails, and another host takes over the client access point (CAP) and places new replicas.

use std::time::{Duration, Instant};

use landfall_proto::Refusal;

use super::clusters;
use super::placement::{holder, reasons};
use crate::demo::scenario::{R_CAP, Scenario};
use crate::demo::until::check;
use crate::demo::vms::SECOND_VM;
use landfall_api::shapes::broker::BrokerStatus;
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
    let dead = scenario.owner("r1", ELECTION_TIMEOUT, |_| true).await?;
    let other = if dead == "r1" { "r2" } else { "r1" };
    scenario.output.result(&format!("{dead} is the leader and serves {}", status.cap));
    scenario.output.explain(&format!("{dead} fails: SIGKILL ends its agent and its VM service."));
    let died = Instant::now();
    scenario.nodes.node_named(&dead)?.kill()?;
    let owner = scenario.owner(other, ELECTION_TIMEOUT, |owner| owner != dead).await?;
    let took = died.elapsed().as_millis();
    let _: BrokerStatus = scenario.run(other, &["broker", "status"]).await?;
    scenario.output.result(&format!("{took} ms later, {owner} is the leader"));
    check(owner == other, || format!("{owner} is the leader instead of {other}"))?;
    let placed: VmDetail = scenario.run("p3", &["vm", "enable", SECOND_VM, "--to", R_CAP, "--timeout", "30s"]).await?;
    let replica_host = holder(&placed)?;
    check(replica_host == other, || format!("{SECOND_VM} was placed on {replica_host}, although only {other} is up"))?;
    scenario.output.result(&format!(
        "{SECOND_VM} was placed on {replica_host} ({}); its first point is acknowledged",
        reasons(&placed.passed_over)
    ));
    scenario.output.explain(&format!("{dead} starts again."));
    let before = scenario.show("p4").await?;
    scenario.nodes.node_named(&dead)?.start()?;
    scenario.nodes.node_named(&dead)?.wait_until_ready().await?;
    clusters::wait_for_hosts(scenario, other, 3, 2).await?;
    let after = scenario.next_point("p4", &before, RESUME_TIMEOUT).await?;
    scenario.output.result(&format!("replication of the first VM continues; {} receives its points", holder(&after)?));
    Ok(())
}
