//! `landfall demo --web`: two sites that keep running, each with its page.

use landfall_api::web::Page;
use landfall_proto::Refusal;
use serde_json::Value;

use super::scenario::{P_CAP, R_CAP, Scenario};
use super::steps::clusters;
use super::vms::{self, WORKLOAD};

/// Runs until it is dropped.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let (output, p1) = (&scenario.output, scenario.nodes.at("p1")?);
    output.step("Two sites are paired, and one replicates its VMs to the other", set_up(scenario)).await?;
    for (site, node) in [("Cluster-P runs the VMs:", "p1"), ("Cluster-R keeps their replicas:", "r1")] {
        let page = Page::open(scenario.nodes.at(node)?.client(), 0).await?;
        output.explain(site);
        output.result(&page.address);
        tokio::spawn(page.serve());
    }
    let (pressed, mut presses) = tokio::sync::mpsc::channel(1);
    // This keeps the channel open if there is no input.
    let reader = pressed.clone();
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).try_for_each(|_| reader.blocking_send(()))
    });
    loop {
        output.explain("Enter cuts the power of Cluster-P. Ctrl-C ends the demo and removes everything.");
        presses.recv().await;
        p1.cut_power()?;
        output.explain(
            "Cluster-P is dead. The page of Cluster-R shows that within half a minute. Enter starts it again.",
        );
        presses.recv().await;
        p1.start()?;
        p1.answers().await?;
    }
}

async fn set_up(scenario: &Scenario) -> Result<(), Refusal> {
    for (name, memory_mib) in [("dns", 64), ("db", 256), ("mail", 128)] {
        vms::service(&scenario.nodes.at("p1")?.vms(), name, memory_mib)?;
    }
    for name in ["p1", "r1", "r2", "rw"] {
        let node = scenario.nodes.at(name)?;
        node.start()?;
        node.answers().await?;
    }
    clusters::found(scenario, "Cluster-P", P_CAP, "p1", &[]).await?;
    clusters::found(scenario, "Cluster-R", R_CAP, "r1", &[("r2", false), ("rw", true)]).await?;
    clusters::pair(scenario).await?;
    clusters::authorize_both(scenario).await?;
    tokio::try_join!(clusters::seen(scenario, "p1", 1, 1), clusters::seen(scenario, "r1", 3, 2))?;
    scenario.run::<Value>("r1", &["settings", "set", "keep_days=14"]).await?;
    for (vm, order) in [(WORKLOAD, "5"), ("dns", "1"), ("db", "2")] {
        scenario
            .run::<Value>(
                "p1",
                &["vm", "enable", vm, "--to", R_CAP, "--frequency", "5", "--recovery-points", "12", "--wait"],
            )
            .await?;
        scenario.run::<Value>("p1", &["vm", "set", vm, "--order", order]).await?;
    }
    Ok(())
}
