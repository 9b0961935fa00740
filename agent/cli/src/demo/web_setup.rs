//! Creates what the web demo shows: protected VMs, their first recovery points, a labelled point and a drill.

use std::time::Duration;

use futures_util::future::try_join_all;
use landfall_api::client::route;
use landfall_api::shapes::point::PointStatus;
use landfall_api::shapes::run::{RunResult, RunState, RunStatus};
use landfall_api::shapes::site::{SiteStatus, Verdict};
use landfall_api::shapes::vm::VmStatus;
use landfall_proto::Refusal;
use serde_json::Value;

use super::libvirt::{Lab, STEP_TIMEOUT};
use super::scenario::{AWAY_CAP, HOME_CAP, Scenario};
use super::steps::{clusters, site};
use super::until::{check, until_every};
use super::vms::{self, ServiceSize, WORKLOAD};

/// The plain-process VMs besides the main VM: name, boot order, memory in MiB, disk in MiB, and milliseconds between
/// writes. The disks are small although they are sparse, because placement needs up to 1 GiB of free space for each.
const PROCESS_VMS: [(&str, u8, u64, u64, u64); 11] = [
    ("dns", 1, 64, 32, 10_000),
    ("ldap", 1, 64, 64, 4_000),
    ("db", 2, 256, 384, 150),
    ("files", 2, 128, 512, 600),
    ("git", 3, 128, 192, 1_500),
    ("mail", 3, 128, 256, 400),
    ("ci", DEFAULT_ORDER, 256, 192, 800),
    ("monitoring", DEFAULT_ORDER, 128, 128, 300),
    ("web-1", DEFAULT_ORDER, 64, 64, 2_000),
    ("web-2", DEFAULT_ORDER, 64, 64, 2_500),
    ("wiki", DEFAULT_ORDER, 128, 96, 6_000),
];
/// The boot order that a VM has until it is set.
const DEFAULT_ORDER: u8 = 5;
/// The port that every libvirt guest opens.
const GUEST_PORT: u16 = 80;
/// The number of recovery points that each VM has when the pages open.
const FIRST_POINTS: usize = 3;
/// The polling interval. These waits are long, and faster polling would slow the agents down.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the expected verdict before showing another one.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(30);

/// A VM's name, boot order and probe port.
type Boot = (&'static str, u8, Option<u16>);

/// Creates both sites and their history. Without a libvirt `lab`, the VMs are plain processes.
pub async fn run(scenario: &Scenario, lab: Option<&Lab>) -> Result<(), Refusal> {
    let output = &scenario.output;
    let vms: Vec<Boot> = match lab {
        Some(lab) => {
            lab.set_up(scenario).await?;
            let order = |index| if index == 0 { 1 } else { DEFAULT_ORDER };
            lab.vms.iter().enumerate().map(|(index, name)| (*name, order(index), Some(GUEST_PORT))).collect()
        }
        None => {
            output.step("Two sites are paired, and the VMs start", create_sites(scenario)).await?;
            let others = PROCESS_VMS.iter().map(|(name, order, ..)| (*name, *order, None));
            others.chain([(WORKLOAD, DEFAULT_ORDER, None)]).collect()
        }
    };
    let (labelled_vm, verdict) = if lab.is_some() { (WORKLOAD, Verdict::Ready) } else { ("db", Verdict::Unproven) };
    output.step("One command protects every VM", protect(scenario, &vms)).await?;
    output.step("A drill starts their copies at the other site", run_drill(scenario, lab.is_some())).await?;
    output.step("Each VM gets more recovery points", collect_points(scenario, &vms, labelled_vm)).await?;
    output.step("Both sites report whether Away could take over", print_verdicts(scenario, verdict)).await
}

async fn create_sites(scenario: &Scenario) -> Result<(), Refusal> {
    let folder = scenario.nodes.node_named("p1")?.vms();
    for (name, _, memory_mib, disk_mib, pause_ms) in PROCESS_VMS {
        vms::create_service_vm(&folder, name, ServiceSize { memory_mib, disk_mib, pause_ms })?;
    }
    let nodes = ["p1", "r1", "r2", "rw"].map(|name| scenario.nodes.node_named(name));
    let nodes = nodes.into_iter().collect::<Result<Vec<_>, Refusal>>()?;
    nodes.iter().try_for_each(|node| node.start())?;
    try_join_all(nodes.iter().map(|node| node.wait_until_ready())).await?;
    clusters::create_site(scenario, "Home", HOME_CAP, "p1", &[]).await?;
    clusters::create_site(scenario, "Away", AWAY_CAP, "r1", &[("r2", false), ("rw", true)]).await?;
    clusters::pair(scenario).await?;
    clusters::authorize_both(scenario, &["--trusted"]).await?;
    tokio::try_join!(clusters::wait_for_hosts(scenario, "p1", 1, 1), clusters::wait_for_hosts(scenario, "r1", 3, 2))?;
    Ok(())
}

/// Protects `vms`, and waits until Away has a recovery point and the boot options of each.
async fn protect(scenario: &Scenario, vms: &[Boot]) -> Result<(), Refusal> {
    // The default reserve of up to 20 GiB would make the verdict depend on how full this machine's disk is.
    scenario.run::<Value>("r1", &["settings", "set", "keep_days=14", "rewind=1h", "failover_reserve=0"]).await?;
    site::protect_with(scenario, vms.len(), &[], &["--frequency", "15", "--recovery-points", "12"]).await?;
    for &(name, order, port) in vms {
        if order != DEFAULT_ORDER {
            scenario.run::<Value>("p1", &["vm", "set", name, "--order", &order.to_string()]).await?;
        }
        if let Some(port) = port {
            scenario.run::<Value>("p1", &["vm", "set", name, "--port", &port.to_string()]).await?;
        }
    }
    let r1 = scenario.nodes.node_named("r1")?;
    until_every(POLL_INTERVAL, "Away to have each VM's recovery point and boot options", STEP_TIMEOUT, async || {
        let replicas: Vec<VmStatus> = r1.get("/v1/vms").await?;
        for &(name, order, port) in vms {
            let replica = replicas.iter().find(|replica| replica.name == name).ok_or(name)?;
            if replica.recoverable_rpo_seconds.is_none() || (replica.order, replica.port) != (Some(order), port) {
                return Err(format!("{replica:?}").into());
            }
        }
        Ok(())
    })
    .await
}

/// Runs a drill, which must confirm every boot if the VMs are `real_guests`, and otherwise must start every VM.
async fn run_drill(scenario: &Scenario, real_guests: bool) -> Result<(), Refusal> {
    scenario.run::<Value>("r1", &["site", "drill", "--no-wait"]).await?;
    let r1 = scenario.nodes.node_named("r1")?;
    let run = until_every(POLL_INTERVAL, "the drill to end", 3 * STEP_TIMEOUT, async || {
        let run: RunStatus = r1.get("/v1/site/runs/last").await?;
        if run.state == RunState::Running { Err("it is running".into()) } else { Ok(run) }
    })
    .await?;
    if real_guests {
        return site::print_run(scenario, &run);
    }
    check(run.vms.iter().all(|vm| vm.result == RunResult::Unproven), || format!("{run:?}"))?;
    scenario.output.result(&format!(
        "all {} copies started. A plain process has no guest agent or network, so its boot is unproven. For a drill \
         that passes, use `landfall demo --web --libvirt`.",
        run.vms.len()
    ));
    Ok(())
}

/// Labels a recovery point of `labelled_vm`, waits for the first points of all `vms`, and lowers their frequency.
async fn collect_points(scenario: &Scenario, vms: &[Boot], labelled_vm: &str) -> Result<(), Refusal> {
    let label = "before the upgrade";
    scenario.output.command("p1", &format!("point create {labelled_vm} --label '{label}'"));
    scenario.run_quietly::<Value>("p1", &["point", "create", labelled_vm, "--label", label]).await?;
    let r1 = scenario.nodes.node_named("r1")?;
    scenario.output.command("p1", "vm set VM --frequency 30   (for each VM, once it has several points)");
    for &(name, ..) in vms {
        until_every(POLL_INTERVAL, &format!("{FIRST_POINTS} recovery points of {name}"), STEP_TIMEOUT, async || {
            let points: Vec<PointStatus> = r1.get(&route(&["vms", name, "points"])).await?;
            if points.len() >= FIRST_POINTS { Ok(()) } else { Err(points.len().to_string().into()) }
        })
        .await?;
        // This halves the load of a demo that is left running.
        scenario.run_quietly::<Value>("p1", &["vm", "set", name, "--frequency", "30"]).await?;
    }
    Ok(())
}

/// Gives each site time to reach the `expected` verdict, and prints the verdict that it has.
async fn print_verdicts(scenario: &Scenario, expected: Verdict) -> Result<(), Refusal> {
    for name in ["p1", "r1"] {
        let node = scenario.nodes.node_named(name)?;
        // Another verdict is no reason to stop. This machine may lack memory, for example, and the pages say so.
        _ = until_every(POLL_INTERVAL, "the verdict", VERDICT_TIMEOUT, async || {
            let site: SiteStatus = node.get("/v1/site").await?;
            if site.readiness.iter().any(|row| row.verdict == expected) { Ok(()) } else { Err("another one".into()) }
        })
        .await;
        let site: SiteStatus = scenario.run(name, &["site", "status"]).await?;
        site.readiness.iter().for_each(|row| scenario.output.result(&row.sentence));
    }
    Ok(())
}
