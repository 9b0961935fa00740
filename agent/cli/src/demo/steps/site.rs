//! Demo steps for a whole site: protect it, fail it over and fail it back, with one command each.

use std::time::Duration;

use landfall_api::shapes::run::{RunResult, RunState, RunStatus};
use landfall_api::shapes::site::{SiteProtected, SiteStatus, Verdict};
use landfall_proto::Refusal;
use serde_json::Value;

use super::clusters;
use crate::demo::scenario::{Scenario, short_host_name};
use crate::demo::until::{check, until};
use crate::demo::vms;

const PRIMARY_HOSTS: [&str; 3] = ["p1", "p2", "p3"];
/// The VMs that the first step adds, with their boot orders.
const EXTRA_VMS: [(&str, &str); 2] = [("dns", "1"), ("db", "2")];
/// The timeout for slow operations, such as the initial replication or the restart of a site.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Adds two VMs and enables replication for the whole site.
pub async fn protect_site(scenario: &Scenario) -> Result<(), Refusal> {
    let p2 = scenario.nodes.node_named("p2")?;
    let size = vms::ServiceSize { memory_mib: 64, disk_mib: 1, pause_ms: 200 };
    EXTRA_VMS.iter().try_for_each(|(name, _)| vms::create_service_vm(&p2.vms(), name, size))?;
    scenario.output.explain("Two more VMs start: dns and db. Each site may keep replicas of the other.");
    clusters::authorize_both(scenario, &["--trusted"]).await?;
    protect(scenario, 1 + EXTRA_VMS.len(), &EXTRA_VMS).await
}

/// Cuts the power of all primary hosts and fails the VMs over to the other site.
pub async fn lose_site(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("All hosts of Home lose power, and their VMs with them.");
    PRIMARY_HOSTS.iter().try_for_each(|name| scenario.nodes.node_named(name)?.cut_power())?;
    bring_up(scenario).await
}

/// Cuts the power of a host that runs failed-over VMs, and restarts those VMs on the other host.
pub async fn lose_host(scenario: &Scenario) -> Result<(), Refusal> {
    let host = until("every failed-over VM to have a second copy", STEP_TIMEOUT, async || {
        let site: SiteStatus = scenario.run_quietly("r1", &["site", "status"]).await?;
        let is_ready = site.host_loss.as_ref().is_some_and(|loss| loss.verdict == Verdict::Ready);
        let host = scenario.show_vm("r1", "db").await?.status.replica_host.filter(|_| is_ready);
        host.ok_or_else(|| format!("{:?}", site.host_loss).into())
    })
    .await?;
    let failed_host = short_host_name(&host);
    let survivor = if failed_host == "r1" { "r2" } else { "r1" };
    let new_point: Value = until("a point of db", STEP_TIMEOUT, async || {
        Ok(scenario.run_quietly(survivor, &["point", "create", "db"]).await?)
    })
    .await?;
    scenario
        .output
        .explain(&format!("The VMs get recovery points here too. Now {failed_host}, which runs db, loses power."));
    scenario.nodes.node_named(failed_host)?.cut_power()?;
    until(&format!("{failed_host} to be reported unreachable"), STEP_TIMEOUT, async || {
        Ok(scenario
            .run_quietly::<RunStatus>(survivor, &["site", "failover", "--lost-host", failed_host, "--dry-run"])
            .await?)
    })
    .await?;
    let run: RunStatus = scenario.run(survivor, &["site", "failover", "--lost-host", failed_host, "--yes"]).await?;
    let point = run.vms.iter().find(|vm| vm.name == "db").and_then(|db| db.point);
    let is_recent = point.zip(new_point["point"].as_u64()).is_some_and(|(point, new_point)| point >= new_point);
    check(run.state == RunState::Succeeded && is_recent, || format!("{run:?} after {new_point}"))?;
    scenario.output.result(&format!("db is running on {survivor}, from its latest recovery point"));
    scenario.nodes.node_named(failed_host)?.power_on().await
}

/// Restarts the primary site and fails the VMs back.
pub async fn fail_back(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("Home has power again, and starts its old copies.");
    for name in PRIMARY_HOSTS {
        scenario.nodes.node_named(name)?.start()?;
    }
    fail_back_site(scenario).await?;
    let stale_images = scenario.show_vm("p2", "db").await?.stale_images;
    check(stale_images.is_empty(), || format!("db does not use {stale_images:?}"))?;
    scenario.output.result("db runs from its own image again");
    Ok(())
}

/// Waits until Home lists `count` unprotected VMs, protects them, and waits for their initial replication.
/// `orders` pairs VM names with the boot order to set.
pub async fn protect(scenario: &Scenario, count: usize, orders: &[(&str, &str)]) -> Result<(), Refusal> {
    protect_with(scenario, count, orders, &["--frequency", "30", "--recovery-points", "4"]).await
}

/// Like [`protect`], with the given `options` of `site protect`.
pub async fn protect_with(
    scenario: &Scenario,
    count: usize,
    orders: &[(&str, &str)],
    options: &[&str],
) -> Result<(), Refusal> {
    until("the new VMs to be listed", STEP_TIMEOUT, async || {
        let site: SiteStatus = scenario.run_quietly("p1", &["site", "status"]).await?;
        let ready_count = site.unprotected.iter().filter(|vm| vm.fault.is_none()).count();
        if (ready_count, site.unprotected.len()) == (count, count) {
            Ok(())
        } else {
            Err(format!("{ready_count}").into())
        }
    })
    .await?;
    let words = [&["site", "protect"][..], options].concat();
    let protected: SiteProtected = scenario.run("p1", &words).await?;
    check(protected.enabled.len() == count, || format!("not protected: {:?}", protected.unprotected))?;
    for (vm, order) in orders {
        scenario.run::<Value>("p1", &["vm", "set", vm, "--order", order]).await?;
    }
    until("initial replication", STEP_TIMEOUT, async || {
        let plan: RunStatus = scenario.run_quietly("r1", &["site", "drill", "--dry-run"]).await?;
        // The plan has no point for a VM that has been off for a day, which is about five minutes in the demo.
        let pending_vm = plan.vms.iter().find(|vm| vm.point.is_none() && vm.result != RunResult::Off);
        pending_vm.map_or(Ok(()), |vm| Err(vm.name.clone().into()))
    })
    .await?;
    scenario
        .output
        .result(&format!("{} VMs have a replica, and every new one will", count + protected.replicated as usize));
    Ok(())
}

/// Fails over the VMs of Home, which is down, to the other site.
pub async fn bring_up(scenario: &Scenario) -> Result<(), Refusal> {
    print_run(scenario, &scenario.run("r1", &["site", "failover", "Home", "--yes"]).await?)
}

/// Fails the VMs back as soon as Home is ready.
pub async fn fail_back_site(scenario: &Scenario) -> Result<(), Refusal> {
    until("nothing to be in the way", STEP_TIMEOUT, async || {
        let plan: RunStatus = scenario.run_quietly("p1", &["site", "failback", "--dry-run"]).await?;
        plan.blockers.first().map_or(Ok(()), |blocker| Err(blocker.message.clone().into()))
    })
    .await?;
    print_run(scenario, &scenario.run("p1", &["site", "failback", "--yes"]).await?)
}

/// Checks that a run succeeded and started its VMs in boot order, and prints each VM's result.
pub fn print_run(scenario: &Scenario, run: &RunStatus) -> Result<(), Refusal> {
    let start_times = || run.vms.iter().filter_map(|vm| Some((vm.order, vm.started_at?)));
    let is_ordered =
        start_times().all(|(order, at)| start_times().all(|(other, other_at)| order >= other || at <= other_at));
    check(run.state == RunState::Succeeded && start_times().count() > 1 && is_ordered, || format!("{run:?}"))?;
    run.vms.iter().for_each(|vm| scenario.output.result(&format!("order {}, {}: {}", vm.order, vm.name, vm.words)));
    Ok(())
}
