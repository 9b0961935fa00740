//! `landfall demo --web`: keeps two sites running and serves the web interface of each.

use landfall_api::web::Page;
use landfall_proto::Refusal;

use super::libvirt::Lab;
use super::scenario::Scenario;
use super::web_setup;

/// Runs until the future is dropped. Without a libvirt `lab`, the VMs are plain processes.
pub async fn run(scenario: &Scenario, lab: Option<&Lab>) -> Result<(), Refusal> {
    let (output, p1) = (&scenario.output, scenario.nodes.node_named("p1")?);
    Box::pin(web_setup::run(scenario, lab)).await?;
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
        output.explain("Home is down. Away's web interface shows this within 30 seconds. Enter restores the power.");
        presses.recv().await;
        match lab {
            Some(lab) => lab.restart_primary_site(scenario).await?,
            None => p1.power_on().await?,
        }
    }
}
