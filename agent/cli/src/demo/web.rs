//! `landfall demo --web`: keeps two sites running and serves the web interface of each.

use landfall_api::shapes::run::{RunState, RunStatus};
use landfall_api::web::Page;
use landfall_proto::Refusal;
use serde_json::Value;

use super::libvirt::{Lab, STEP_TIMEOUT};
use super::scenario::{AWAY_CAP, HOME_CAP, Scenario, describe_activity};
use super::steps::{clusters, site};
use super::until::until;
use super::vms::{self, WORKLOAD};

/// Runs until the future is dropped. Without a libvirt `lab`, the VMs are plain processes.
pub async fn run(scenario: &Scenario, lab: Option<&Lab>) -> Result<(), Refusal> {
    let (output, p1) = (&scenario.output, scenario.nodes.node_named("p1")?);
    match lab {
        Some(lab) => {
            lab.set_up(scenario).await?;
            output.step("A drill starts their copies at the other site", run_drill(scenario)).await?;
        }
        None => output.step("Two sites are paired, and one replicates its VMs to the other", set_up(scenario)).await?,
    }
    scenario.run::<Value>("r1", &["settings", "set", "keep_days=14", "rewind=1h"]).await?;
    for (site, node) in [("Home runs the VMs:", "p1"), ("Away keeps their replicas:", "r1")] {
        let page = Page::open(scenario.nodes.node_named(node)?.client(), 0).await?;
        output.explain(site);
        output.result(&page.address);
        tokio::spawn(page.serve());
    }
    let (press_sender, mut presses) = tokio::sync::mpsc::channel(1);
    // Give the thread a clone of the sender, so that the channel stays open when standard input ends.
    let thread_sender = press_sender.clone();
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).try_for_each(|_| thread_sender.blocking_send(()))
    });
    loop {
        output.explain("Enter cuts the power of Home. Ctrl-C ends the demo and removes everything.");
        presses.recv().await;
        lab.map_or_else(|| p1.cut_power(), |lab| lab.kill_primary_site(scenario))?;
        output.explain(
            "Home is down. Away's web interface shows this within 30 seconds. Press Enter to restart \
             Home.",
        );
        presses.recv().await;
        match lab {
            Some(lab) => lab.restart_primary_site(scenario).await?,
            None => {
                p1.start()?;
                p1.wait_until_ready().await?;
            }
        }
    }
}

async fn set_up(scenario: &Scenario) -> Result<(), Refusal> {
    for (name, memory_mib) in [("dns", 64), ("db", 256), ("mail", 128)] {
        vms::create_service_vm(&scenario.nodes.node_named("p1")?.vms(), name, memory_mib)?;
    }
    for name in ["p1", "r1", "r2", "rw"] {
        let node = scenario.nodes.node_named(name)?;
        node.start()?;
        node.wait_until_ready().await?;
    }
    clusters::create_site(scenario, "Home", HOME_CAP, "p1", &[]).await?;
    clusters::create_site(scenario, "Away", AWAY_CAP, "r1", &[("r2", false), ("rw", true)]).await?;
    clusters::pair(scenario).await?;
    clusters::authorize_both(scenario).await?;
    tokio::try_join!(clusters::wait_for_hosts(scenario, "p1", 1, 1), clusters::wait_for_hosts(scenario, "r1", 3, 2))?;
    for (vm, order) in [(WORKLOAD, "5"), ("dns", "1"), ("db", "2")] {
        scenario
            .run::<Value>(
                "p1",
                &["vm", "enable", vm, "--to", AWAY_CAP, "--frequency", "5", "--recovery-points", "12", "--wait"],
            )
            .await?;
        scenario.run::<Value>("p1", &["vm", "set", vm, "--order", order]).await?;
    }
    Ok(())
}

/// Runs a drill, so that the web interface has boot checks and screenshots to show.
async fn run_drill(scenario: &Scenario) -> Result<(), Refusal> {
    until("r1 to know the port", STEP_TIMEOUT, async || {
        let detail = scenario.show("r1").await?;
        detail.status.port.map(drop).ok_or_else(|| describe_activity(&detail).into())
    })
    .await?;
    scenario.run::<Value>("r1", &["site", "drill", "--no-wait"]).await?;
    let run = until("the drill to end", 3 * STEP_TIMEOUT, async || {
        let run: RunStatus = scenario.run_quietly("r1", &["site", "status", "last"]).await?;
        if run.state == RunState::Running { Err("it runs".into()) } else { Ok(run) }
    })
    .await?;
    site::print_run(scenario, &run)
}
