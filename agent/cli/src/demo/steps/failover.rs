//! Demo steps for one VM: a test failover, an unplanned failover with split brain, and an incremental failback.

use std::time::Duration;

use landfall_api::shapes::words::Step;
use landfall_proto::Refusal;
use serde_json::Value;

use crate::demo::output::bytes;
use crate::demo::scenario::{R_CAP, Scenario, doing};
use crate::demo::until::{check, until};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::failover::FailoverStatus;
use landfall_api::shapes::vm::{VmDetail, VmRole};

/// The host that runs the VM in these steps, and the host of the same site that takes the commands.
const HOST: &str = "p4";
const ASKED: &str = "p1";
/// The timeout for a site to detect that the VM also runs at the other site.
const DETECTED_WITHIN: Duration = Duration::from_secs(30);
/// The timeout for a new recovery point, or for the VM to start after failback.
const POINTS_WITHIN: Duration = Duration::from_secs(60);
/// The network settings of the VM at the other site.
const ADDRESS: &str = "10.9.0.5/24";
const GATEWAY: &str = "10.9.0.1";
const DNS: &str = "10.9.0.53";
/// The `--timeout` passed to failover commands.
const WAIT: &str = "80s";

/// Runs a test failover and checks that replication continues.
pub async fn test(scenario: &Scenario) -> Result<(), Refusal> {
    let begun: FailoverStatus = scenario.run("r1", &["failover", "test", WORKLOAD, "--timeout", WAIT]).await?;
    check(begun.step == Step::Running.word() && begun.test, || format!("the test is {}", begun.step))?;
    let point = begun.point.unwrap_or_default();
    scenario
        .output
        .result(&format!("'{WORKLOAD} - Test' runs from point {point}, with its network adapter disconnected"));
    let before = scenario.show(HOST).await?;
    scenario.next_point(HOST, &before, POINTS_WITHIN).await?;
    scenario.output.result("meanwhile the primary's replication continues with new points");
    let _: FailoverStatus = scenario.run("r1", &["failover", "test", WORKLOAD, "--stop", "--wait"]).await?;
    Ok(())
}

/// Kills the VM's host and fails the VM over. Then restarts the host and resolves the resulting split brain.
pub async fn lost(scenario: &Scenario) -> Result<(), Refusal> {
    let words =
        ["network", "set", WORKLOAD, "--adapter", "eth0", "--ipv4", ADDRESS, "--gateway", GATEWAY, "--dns", DNS];
    let _: Value = scenario.run("r1", &words).await?;
    scenario.output.explain(&format!("{HOST}, where the VM runs, fails: SIGKILL ends its agent and its VM service."));
    scenario.nodes.at(HOST)?.kill()?;
    let _: Value = scenario.run("r1", &["failover", "unplanned", WORKLOAD, "--dry-run"]).await?;
    let words = ["failover", "unplanned", WORKLOAD, "--name", WORKLOAD, "--timeout", WAIT];
    let begun: FailoverStatus = scenario.run("r1", &words).await?;
    check(begun.step == Step::Running.word() && !begun.right_to_run, || format!("the failover is {}", begun.step))?;
    let node = begun.node.map_or_else(|| "?".to_owned(), |node| node.to_string());
    scenario.output.result(&format!(
        "the VM runs on {node} from point {}; the last {} s are lost",
        begun.point.unwrap_or_default(),
        begun.loss_seconds.unwrap_or_default()
    ));
    let file = scenario.registration(&node)?;
    let configured = std::fs::read_to_string(&file).unwrap_or_default();
    check(configured.contains(ADDRESS), || format!("{} does not have {ADDRESS}:\n{configured}", file.display()))?;
    scenario
        .output
        .result(&format!("eth0 has {ADDRESS} there: vm.toml says so, and a seed image configures the guest"));
    let _: FailoverStatus = scenario.run("r1", &["failover", "complete", WORKLOAD]).await?;
    scenario
        .output
        .explain(&format!("{HOST} restarts, and so does its VM. The VM now runs at both sites (split brain)."));
    let node = scenario.nodes.at(HOST)?;
    node.start()?;
    node.answers().await?;
    let step = at_step(scenario, ASKED, Step::Branched, DETECTED_WITHIN).await?;
    let health = scenario.show(ASKED).await?.status.health_reasons.first().cloned().unwrap_or_default();
    scenario.output.result(&format!("{ASKED} reports: {}; {health}", step.step));
    let words = ["failover", "resolve", WORKLOAD, "--keep", "there", "--yes", "--timeout", WAIT];
    let _: FailoverStatus = scenario.run(ASKED, &words).await?;
    scenario.output.result("the VM is off there, and its disks are retained");
    Ok(())
}

/// Fails the VM back: reverses replication, runs a planned failover, and reverses replication again.
pub async fn home(scenario: &Scenario) -> Result<(), Refusal> {
    let _: Value = scenario.run(ASKED, &["settings", "set", "replication_enabled=true"]).await?;
    let _: Value = scenario.run(ASKED, &["authorization", "add", R_CAP, "--storage", "default"]).await?;
    let disks: u64 = scenario.show("r1").await?.disks.iter().map(|disk| disk.bytes).sum();
    let _: FailoverStatus = scenario.run("r1", &["failover", "reverse", WORKLOAD, "--timeout", WAIT]).await?;
    let there = sent(scenario, "r1").await?;
    scenario.output.result(&format!("reversed: {} of {} were sent", bytes(there), bytes(disks)));
    check(there < disks / 4, || format!("{there} bytes were sent, a quarter of the disks or more"))?;
    let _: FailoverStatus = scenario.run("r1", &["failover", "planned", WORKLOAD, "--yes", "--timeout", WAIT]).await?;
    let home = at_step(scenario, ASKED, Step::Running, POINTS_WITHIN).await?;
    check(home.right_to_run, || "the primary's site does not have the right to run the VM".to_owned())?;
    scenario.output.result("the VM runs in its first site again, and no data was lost");
    let node = home.node.map_or_else(|| "?".to_owned(), |node| node.to_string());
    let file = scenario.registration(&node)?;
    let configured = std::fs::read_to_string(&file).unwrap_or_default();
    let alone = configured.contains("[seed]") && !configured.contains(ADDRESS);
    check(alone, || format!("{} has {ADDRESS}, or no seed image for the guest:\n{configured}", file.display()))?;
    scenario.output.result(&format!("eth0 does not have {ADDRESS} any more: the guest uses DHCP, as before"));
    let _: FailoverStatus = scenario.run(ASKED, &["failover", "reverse", WORKLOAD, "--timeout", WAIT]).await?;
    let back = sent(scenario, ASKED).await?;
    scenario.output.result(&format!("replicating in the first direction again: {} were sent", bytes(back)));
    check(back < disks / 4, || format!("{back} bytes were sent, a quarter of the disks or more"))
}

async fn at_step(scenario: &Scenario, node: &str, step: Step, limit: Duration) -> Result<FailoverStatus, Refusal> {
    until(&format!("{} at {node}", step.word()), limit, async || {
        let status: FailoverStatus = scenario.quietly(node, &["failover", "status", WORKLOAD]).await?;
        if status.step == step.word() { Ok(status) } else { Err(status.step.into()) }
    })
    .await
}

/// Waits for the first recovery point after a reversal at `node`'s site, and returns the bytes sent on the wire.
async fn sent(scenario: &Scenario, node: &str) -> Result<u64, Refusal> {
    let vm: VmDetail = until("the first point after the reversal", POINTS_WITHIN, async || {
        let vm = scenario.show(node).await?;
        let done = vm.status.role == VmRole::Primary && vm.status.last_point_at.is_some();
        if done { Ok(vm) } else { Err(doing(&vm).into()) }
    })
    .await?;
    Ok(vm.status.wire_bytes)
}
