//! Demo steps for one VM: a test failover, an unplanned failover with split brain, and an incremental failback.

use std::time::Duration;

use landfall_api::shapes::values::Step;
use landfall_proto::Refusal;
use landfall_proto::display::format_size;
use serde_json::Value;

use crate::demo::scenario::{AWAY_CAP, Scenario};
use crate::demo::until::{check, until};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::failover::FailoverStatus;
use landfall_api::shapes::vm::{VmDetail, VmRole};

/// The host that runs the VM in these steps, and the host of the same site that takes the commands.
const VM_HOST: &str = "p4";
const COMMAND_HOST: &str = "p1";
/// The timeout for a site to detect that the VM also runs at the other site.
const SPLIT_BRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a new recovery point, or for the VM to start after failback.
const POINT_TIMEOUT: Duration = Duration::from_secs(60);
/// The network settings of the VM at the other site.
const ADDRESS: &str = "10.9.0.5/24";
const GATEWAY: &str = "10.9.0.1";
const DNS: &str = "10.9.0.53";
/// The `--timeout` passed to failover commands.
const COMMAND_TIMEOUT: &str = "80s";

/// Runs a test failover and checks that replication continues.
pub async fn test_failover(scenario: &Scenario) -> Result<(), Refusal> {
    let status: FailoverStatus =
        scenario.run("r1", &["failover", "test", WORKLOAD, "--timeout", COMMAND_TIMEOUT]).await?;
    check(status.step == Step::Running.word() && status.test, || format!("the test is {}", status.step))?;
    let point = status.point.unwrap_or_default();
    scenario
        .output
        .result(&format!("'{WORKLOAD} - Test' runs from point {point}, with its network adapter disconnected"));
    let before = scenario.show(VM_HOST).await?;
    scenario.next_point(VM_HOST, &before, POINT_TIMEOUT).await?;
    scenario.output.result("meanwhile the primary's replication continues with new points");
    let _: FailoverStatus = scenario.run("r1", &["failover", "test", WORKLOAD, "--stop", "--wait"]).await?;
    Ok(())
}

/// Kills the VM's host and fails the VM over. Then restarts the host and resolves the resulting split brain.
pub async fn lose_primary(scenario: &Scenario) -> Result<(), Refusal> {
    let words =
        ["network", "set", WORKLOAD, "--adapter", "eth0", "--ipv4", ADDRESS, "--gateway", GATEWAY, "--dns", DNS];
    let _: Value = scenario.run("r1", &words).await?;
    scenario
        .output
        .explain(&format!("{VM_HOST}, where the VM runs, fails: SIGKILL ends its agent and its VM service."));
    scenario.nodes.node_named(VM_HOST)?.kill()?;
    let _: Value = scenario.run("r1", &["failover", "unplanned", WORKLOAD, "--dry-run"]).await?;
    let words = ["failover", "unplanned", WORKLOAD, "--name", WORKLOAD, "--timeout", COMMAND_TIMEOUT];
    let status: FailoverStatus = scenario.run("r1", &words).await?;
    check(status.step == Step::Running.word() && !status.right_to_run, || format!("the failover is {}", status.step))?;
    let node = status.node.map_or_else(|| "?".to_owned(), |node| node.to_string());
    scenario.output.result(&format!(
        "the VM runs on {node} from point {}; the last {} s are lost",
        status.point.unwrap_or_default(),
        status.loss_seconds.unwrap_or_default()
    ));
    let file = scenario.registration(&node)?;
    let vm_config = std::fs::read_to_string(&file).unwrap_or_default();
    check(vm_config.contains(ADDRESS), || format!("{} does not have {ADDRESS}:\n{vm_config}", file.display()))?;
    scenario
        .output
        .result(&format!("eth0 has {ADDRESS} there: vm.toml says so, and a seed image configures the guest"));
    let _: FailoverStatus = scenario.run("r1", &["failover", "complete", WORKLOAD]).await?;
    scenario
        .output
        .explain(&format!("{VM_HOST} restarts, and so does its VM. The VM now runs at both sites (split brain)."));
    scenario.nodes.node_named(VM_HOST)?.power_on().await?;
    let step = wait_for_step(scenario, COMMAND_HOST, Step::Branched, SPLIT_BRAIN_TIMEOUT).await?;
    let health = scenario.show(COMMAND_HOST).await?.status.health_reasons.first().cloned().unwrap_or_default();
    scenario.output.result(&format!("{COMMAND_HOST} reports: {}; {health}", step.step));
    let words = ["failover", "resolve", WORKLOAD, "--keep", "there", "--yes", "--timeout", COMMAND_TIMEOUT];
    let _: FailoverStatus = scenario.run(COMMAND_HOST, &words).await?;
    scenario.output.result("the VM is off there, and its disks are retained");
    Ok(())
}

/// Fails the VM back: reverses replication, runs a planned failover, and reverses replication again.
pub async fn fail_back(scenario: &Scenario) -> Result<(), Refusal> {
    let _: Value = scenario.run(COMMAND_HOST, &["settings", "set", "replication_enabled=true"]).await?;
    let _: Value = scenario.run(COMMAND_HOST, &["authorization", "add", AWAY_CAP, "--trusted"]).await?;
    let disk_bytes: u64 = scenario.show("r1").await?.disks.iter().map(|disk| disk.bytes).sum();
    let _: FailoverStatus =
        scenario.run("r1", &["failover", "reverse", WORKLOAD, "--timeout", COMMAND_TIMEOUT]).await?;
    let sent_home = wait_for_reversal(scenario, "r1").await?;
    scenario.output.result(&format!("reversed: {} of {} were sent", format_size(sent_home), format_size(disk_bytes)));
    check(sent_home < disk_bytes / 4, || format!("{sent_home} bytes were sent, a quarter of the disks or more"))?;
    let _: FailoverStatus =
        scenario.run("r1", &["failover", "planned", WORKLOAD, "--yes", "--timeout", COMMAND_TIMEOUT]).await?;
    let home_status = wait_for_step(scenario, COMMAND_HOST, Step::Running, POINT_TIMEOUT).await?;
    check(home_status.right_to_run, || "the primary's site does not have the right to run the VM".to_owned())?;
    scenario.output.result("the VM runs in its first site again, and no data was lost");
    let node = home_status.node.map_or_else(|| "?".to_owned(), |node| node.to_string());
    let file = scenario.registration(&node)?;
    let vm_config = std::fs::read_to_string(&file).unwrap_or_default();
    let uses_dhcp = vm_config.contains("[seed]") && !vm_config.contains(ADDRESS);
    check(uses_dhcp, || format!("{} has {ADDRESS}, or no seed image for the guest:\n{vm_config}", file.display()))?;
    scenario.output.result(&format!("eth0 does not have {ADDRESS} any more: the guest uses DHCP, as before"));
    let _: FailoverStatus =
        scenario.run(COMMAND_HOST, &["failover", "reverse", WORKLOAD, "--timeout", COMMAND_TIMEOUT]).await?;
    let sent_back = wait_for_reversal(scenario, COMMAND_HOST).await?;
    scenario.output.result(&format!("replicating in the first direction again: {} were sent", format_size(sent_back)));
    check(sent_back < disk_bytes / 4, || format!("{sent_back} bytes were sent, a quarter of the disks or more"))
}

async fn wait_for_step(
    scenario: &Scenario,
    node: &str,
    step: Step,
    limit: Duration,
) -> Result<FailoverStatus, Refusal> {
    until(&format!("{} at {node}", step.word()), limit, async || {
        let status: FailoverStatus = scenario.run_quietly(node, &["failover", "status", WORKLOAD]).await?;
        if status.step == step.word() { Ok(status) } else { Err(status.step.into()) }
    })
    .await
}

/// Waits for the first recovery point after a reversal at `node`'s site, and returns the bytes sent on the wire.
async fn wait_for_reversal(scenario: &Scenario, node: &str) -> Result<u64, Refusal> {
    let has_first_point = |vm: &VmDetail| vm.status.role == VmRole::Primary && vm.status.last_point_at.is_some();
    let vm = scenario.wait_for_vm(node, "the first point after the reversal", POINT_TIMEOUT, has_first_point).await?;
    Ok(vm.status.wire_bytes)
}
