//! Demo steps for a whole site: protect it, fail it over and fail it back, with one command each.

use std::time::Duration;

use landfall_api::shapes::readiness::{SiteOverview, Verdict};
use landfall_api::shapes::run::{RunResult, RunState, RunStatus};
use landfall_api::shapes::site::{SiteProtected, SiteStatus};
use landfall_proto::Refusal;
use serde_json::Value;

use super::clusters;
use crate::demo::scenario::{Scenario, short};
use crate::demo::until::{check, until};
use crate::demo::vms;

const NODES: [&str; 3] = ["p1", "p2", "p3"];
/// The VMs that the first step adds, with their boot orders.
const FIRST: [(&str, &str); 2] = [("dns", "1"), ("db", "2")];
/// The timeout for slow operations, such as the initial replication or the restart of a site.
const LONG: Duration = Duration::from_secs(120);

/// Adds two VMs and enables replication for the whole site.
pub async fn protected(scenario: &Scenario) -> Result<(), Refusal> {
    let p2 = scenario.nodes.at("p2")?;
    FIRST.iter().try_for_each(|(name, _)| vms::service(&p2.vms(), name, 64))?;
    scenario.output.explain("Two more VMs start: dns and db. Each site may keep replicas of the other.");
    clusters::authorize_both(scenario).await?;
    protect(scenario, 1 + FIRST.len(), &FIRST).await
}

/// Cuts the power of all primary hosts and fails the VMs over to the other site.
pub async fn lost(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("All hosts of Cluster-P lose power, and their VMs with them.");
    NODES.iter().try_for_each(|name| scenario.nodes.at(name)?.cut_power())?;
    bring_up(scenario).await
}

/// Cuts the power of a host that runs failed-over VMs, and restarts those VMs on the other host.
pub async fn host_lost(scenario: &Scenario) -> Result<(), Refusal> {
    let host = until("every failed-over VM to have a second copy", LONG, async || {
        let site: SiteOverview = scenario.quietly("r1", &["site", "status"]).await?;
        let is_ready = site.host_loss.as_ref().is_some_and(|loss| loss.verdict == Verdict::Ready);
        let host = scenario.show_vm("r1", "db").await?.status.replica_host.filter(|_| is_ready);
        host.ok_or_else(|| format!("{:?}", site.host_loss).into())
    })
    .await?;
    let dead = short(&host);
    let other = if dead == "r1" { "r2" } else { "r1" };
    let made: Value =
        until("a point of db", LONG, async || Ok(scenario.quietly(other, &["point", "create", "db"]).await?)).await?;
    scenario.output.explain(&format!("The VMs get recovery points here too. Now {dead}, which runs db, loses power."));
    scenario.nodes.at(dead)?.cut_power()?;
    until(&format!("{dead} to be reported unreachable"), LONG, async || {
        Ok(scenario.quietly::<RunStatus>(other, &["site", "failover", "--lost-host", dead, "--dry-run"]).await?)
    })
    .await?;
    let run: RunStatus = scenario.run(other, &["site", "failover", "--lost-host", dead, "--yes"]).await?;
    let point = run.vms.iter().find(|vm| vm.name == "db").and_then(|db| db.point);
    let is_recent = point.zip(made["point"].as_u64()).is_some_and(|(point, made)| point >= made);
    check(run.state == RunState::Succeeded && is_recent, || format!("{run:?} after {made}"))?;
    scenario.output.result(&format!("db is running on {other}, from its latest recovery point"));
    scenario.nodes.at(dead)?.start()?;
    scenario.nodes.at(dead)?.answers().await
}

/// Restarts the primary site and fails the VMs back.
pub async fn home(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("Cluster-P has power again, and starts its old copies.");
    for name in NODES {
        scenario.nodes.at(name)?.start()?;
    }
    bring_home(scenario).await?;
    let unused = scenario.show_vm("p2", "db").await?.stale_images;
    check(unused.is_empty(), || format!("db does not use {unused:?}"))?;
    scenario.output.result("db runs from its own image again");
    Ok(())
}

/// Waits until Cluster-P lists `count` unprotected VMs, protects them, and waits for their initial replication.
pub async fn protect(scenario: &Scenario, count: usize, orders: &[(&str, &str)]) -> Result<(), Refusal> {
    until("the new VMs to be listed", LONG, async || {
        let site: SiteStatus = scenario.quietly("p1", &["site", "status"]).await?;
        let ready = site.unprotected.iter().filter(|vm| vm.fault.is_none()).count();
        if (ready, site.unprotected.len()) == (count, count) { Ok(()) } else { Err(format!("{ready}").into()) }
    })
    .await?;
    let words = ["site", "protect", "--frequency", "30", "--recovery-points", "4"];
    let protected: SiteProtected = scenario.run("p1", &words).await?;
    check(protected.enabled.len() == count, || format!("not protected: {:?}", protected.unprotected))?;
    for (vm, order) in orders {
        scenario.run::<Value>("p1", &["vm", "set", vm, "--order", order]).await?;
    }
    until("initial replication", LONG, async || {
        let plan: RunStatus = scenario.quietly("r1", &["site", "drill", "--dry-run"]).await?;
        // The plan has no point for a VM that has been off for a day, which is about five minutes in the demo.
        let waiting = plan.vms.iter().find(|vm| vm.point.is_none() && vm.result != RunResult::Off);
        waiting.map_or(Ok(()), |vm| Err(vm.name.clone().into()))
    })
    .await?;
    scenario
        .output
        .result(&format!("{} VMs have a replica, and every new one will", count + protected.replicated as usize));
    Ok(())
}

/// Fails over the VMs of Cluster-P, which is down, to the other site.
pub async fn bring_up(scenario: &Scenario) -> Result<(), Refusal> {
    told(scenario, &scenario.run("r1", &["site", "failover", "Cluster-P", "--yes"]).await?)
}

/// Fails the VMs back as soon as Cluster-P is ready.
pub async fn bring_home(scenario: &Scenario) -> Result<(), Refusal> {
    until("nothing to be in the way", LONG, async || {
        let plan: RunStatus = scenario.quietly("p1", &["site", "failback", "--dry-run"]).await?;
        plan.blockers.first().map_or(Ok(()), |blocker| Err(blocker.message.clone().into()))
    })
    .await?;
    told(scenario, &scenario.run("p1", &["site", "failback", "--yes"]).await?)
}

/// Checks that a run succeeded and started its VMs in boot order, and prints each VM's result.
pub fn told(scenario: &Scenario, run: &RunStatus) -> Result<(), Refusal> {
    let started = || run.vms.iter().filter_map(|vm| Some((vm.order, vm.started_at?)));
    let is_ordered = started().all(|(order, at)| started().all(|(other, then)| order >= other || at <= then));
    check(run.state == RunState::Succeeded && started().count() > 1 && is_ordered, || format!("{run:?}"))?;
    run.vms.iter().for_each(|vm| scenario.output.result(&format!("order {}, {}: {}", vm.order, vm.name, vm.words)));
    Ok(())
}
