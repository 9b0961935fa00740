//! Demo step: a hung VM service is detected, and its host gets no new replicas until the service resumes.

use std::time::{Duration, Instant};

use futures_util::stream::{self, StreamExt, TryStreamExt};
use landfall_proto::Refusal;
use rustix::process::Signal;

use super::placement::holder;
use crate::demo::scenario::{R_CAP, Scenario};
use crate::demo::until::{check, until};
use crate::demo::vms::{SMALL, small};
use landfall_api::shapes::disabled::VmDisabled;
use landfall_api::shapes::node::{NodeStatus, VmServiceState};
use landfall_api::shapes::vm::VmDetail;

/// The host whose VM service is suspended.
const AWAY: &str = "r2";
/// The timeout for other hosts to notice a state change. A status is valid for four seconds, and gossip takes two.
const KNOWN_WITHIN: Duration = Duration::from_secs(30);
/// The number of commands that run concurrently.
const AT_ONCE: usize = 4;

/// Suspends r2's VM service, enables replication of the small VMs, and resumes the service.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain(&format!("SIGSTOP stops {AWAY}'s VM service, as if it hung."));
    let began = Instant::now();
    scenario.nodes.at(AWAY)?.signal_vm_service(Signal::STOP)?;
    let placed = while_away(scenario, began).await;
    scenario.nodes.at(AWAY)?.signal_vm_service(Signal::CONT)?;
    let began = Instant::now();
    placed?;
    seen(scenario, VmServiceState::Running).await?;
    let took = began.elapsed().as_millis();
    scenario.output.result(&format!("SIGCONT continues it; {took} ms later, `node list` shows it as running"));
    scenario.output.command("p3", &format!("vm disable {} --wait   (the same for all {SMALL})", small(1)));
    stream::iter(1..=SMALL)
        .map(Ok)
        .try_for_each_concurrent(AT_ONCE, async |number| {
            let _: VmDisabled = scenario.quietly("p3", &["vm", "disable", &small(number), "--wait"]).await?;
            Ok(())
        })
        .await
}

async fn while_away(scenario: &Scenario, began: Instant) -> Result<(), Refusal> {
    let shown = seen(scenario, VmServiceState::Stopped).await?;
    let took = began.elapsed().as_millis();
    scenario.output.command("r1", "node list");
    let reason = shown.vm_service_reason.unwrap_or_default();
    scenario.output.result(&format!("{took} ms later, the VM service of {AWAY} is shown as stopped: {reason}"));
    scenario.output.command("p3", &format!("vm enable {} --to {R_CAP}   (the same for {SMALL} small VMs)", small(1)));
    let placed: Vec<VmDetail> = stream::iter(1..=SMALL)
        .map(async |number| scenario.quietly("p3", &["vm", "enable", &small(number), "--to", R_CAP]).await)
        .buffer_unordered(AT_ONCE)
        .try_collect()
        .await?;
    let mut reason = String::new();
    for vm in &placed {
        let name = &vm.status.name;
        check(holder(vm)? != AWAY, || format!("{name} was placed on {AWAY}"))?;
        let why = vm.passed_over.iter().find(|node| node.node.as_str() == AWAY).map(|node| node.reason.clone());
        reason = why.unwrap_or_default();
        check(reason.contains("VM service is stopped"), || {
            format!("{name} was not placed on {AWAY}, but for another reason: it '{reason}'")
        })?;
    }
    scenario.output.result(&format!(
        "{} replicas placed, none on {AWAY}. Each answer gives the reason: {AWAY} {reason}",
        placed.len()
    ));
    Ok(())
}

async fn seen(scenario: &Scenario, state: VmServiceState) -> Result<NodeStatus, Refusal> {
    until(&format!("node list to show the VM service of {AWAY} as {state:?}"), KNOWN_WITHIN, async || {
        let nodes = scenario.node_list("r1").await?;
        let away = nodes.into_iter().find(|node| node.node.as_str() == AWAY).ok_or("not listed")?;
        if away.vm_service == state { Ok(away) } else { Err(format!("{:?}", away.vm_service).into()) }
    })
    .await
}
