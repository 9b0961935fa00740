//! Demo step: a hung VM service is detected, and its host gets no new replicas until the service resumes.

use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt, TryStreamExt};
use landfall_proto::Refusal;
use rustix::process::Signal;

use super::placement::replica_host_of;
use crate::demo::scenario::{AWAY_CAP, Scenario};
use crate::demo::until::{check, until};
use crate::demo::vms::{SMALL_VM_COUNT, small_vm_name};
use landfall_api::shapes::node::{NodeStatus, VmServiceState};
use landfall_api::shapes::vm::{VmDetail, VmDisabled};

/// The host whose VM service is suspended.
const SUSPENDED_HOST: &str = "r2";
/// The timeout for other hosts to notice a state change. A status is valid for four seconds, and gossip takes two.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of commands that run concurrently.
const CONCURRENCY: usize = 4;

/// Suspends r2's VM service, enables replication of the small VMs, and resumes the service.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain(&format!("SIGSTOP stops {SUSPENDED_HOST}'s VM service, as if it hung."));
    let started = Instant::now();
    scenario.nodes.node_named(SUSPENDED_HOST)?.signal_vm_service(Signal::STOP)?;
    let placement_result = place_replicas(scenario, started).await;
    scenario.nodes.node_named(SUSPENDED_HOST)?.signal_vm_service(Signal::CONT)?;
    let started = Instant::now();
    placement_result?;
    wait_for_state(scenario, VmServiceState::Running).await?;
    let elapsed_ms = started.elapsed().as_millis();
    scenario.output.result(&format!("SIGCONT continues it; {elapsed_ms} ms later, `node list` shows it as running"));
    scenario
        .output
        .command("p3", &format!("vm disable {} --wait   (the same for all {SMALL_VM_COUNT})", small_vm_name(1)));
    stream::iter(1..=SMALL_VM_COUNT)
        .map(Ok)
        .try_for_each_concurrent(CONCURRENCY, async |number| {
            let _: VmDisabled =
                scenario.run_quietly("p3", &["vm", "disable", &small_vm_name(number), "--wait"]).await?;
            Ok(())
        })
        .await
}

async fn place_replicas(scenario: &Scenario, started: Instant) -> Result<(), Refusal> {
    let status = wait_for_state(scenario, VmServiceState::Stopped).await?;
    let elapsed_ms = started.elapsed().as_millis();
    scenario.output.command("r1", "node list");
    let reason = status.vm_service_reason.unwrap_or_default();
    scenario
        .output
        .result(&format!("{elapsed_ms} ms later, the VM service of {SUSPENDED_HOST} is shown as stopped: {reason}"));
    scenario.output.command(
        "p3",
        &format!("vm enable {} --to {AWAY_CAP}   (the same for {SMALL_VM_COUNT} small VMs)", small_vm_name(1)),
    );
    let placed_vms: Vec<VmDetail> = stream::iter(1..=SMALL_VM_COUNT)
        .map(async |number| {
            scenario.run_quietly("p3", &["vm", "enable", &small_vm_name(number), "--to", AWAY_CAP]).await
        })
        .buffer_unordered(CONCURRENCY)
        .try_collect()
        .await?;
    let mut reason = String::new();
    for vm in &placed_vms {
        let name = &vm.status.name;
        check(replica_host_of(vm)? != SUSPENDED_HOST, || format!("{name} was placed on {SUSPENDED_HOST}"))?;
        let why =
            vm.passed_over.iter().find(|node| node.node.as_str() == SUSPENDED_HOST).map(|node| node.reason.clone());
        reason = why.unwrap_or_default();
        check(reason.contains("VM service is stopped"), || {
            format!("{name} was not placed on {SUSPENDED_HOST}, but for another reason: it '{reason}'")
        })?;
    }
    scenario.output.result(&format!(
        "{} replicas placed, none on {SUSPENDED_HOST}. Each answer gives the reason: {SUSPENDED_HOST} {reason}",
        placed_vms.len()
    ));
    Ok(())
}

async fn wait_for_state(scenario: &Scenario, state: VmServiceState) -> Result<NodeStatus, Refusal> {
    until(
        &format!("node list to show the VM service of {SUSPENDED_HOST} as {state:?}"),
        DETECTION_TIMEOUT,
        async || {
            let nodes = scenario.node_list("r1").await?;
            let status = nodes.into_iter().find(|node| node.node.as_str() == SUSPENDED_HOST).ok_or("not listed")?;
            if status.vm_service == state { Ok(status) } else { Err(format!("{:?}", status.vm_service).into()) }
        },
    )
    .await
}
