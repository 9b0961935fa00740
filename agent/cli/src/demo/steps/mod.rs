//! The demo's steps, in order. Each step verifies what it prints and leaves the sites ready for the next.

mod authorization;
pub mod clusters;
mod comparison;
mod failover;
mod migration;
mod owner_lost;
mod placement;
mod points;
mod replica_host_lost;
mod replica_move;
mod rewind;
mod second_copy;
mod settings;
pub mod site;
mod vm_service_down;

use landfall_proto::Refusal;

use super::nodes::Nodes;
use super::scenario::Scenario;
use super::vms::{self, WORKLOAD};

/// Runs all steps.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let output = &scenario.output;
    output.explain(
        "Landfall demo: two sites of real processes on this machine, which replicate a VM from one to the other.",
    );
    output.explain(&format!("All files are in {} and are removed at the end.", scenario.nodes.folder().display()));
    let image = &scenario.workload.image;
    output.explain(&format!("{WORKLOAD}: vda is {image}; the VM writes to vdb and vdc all the time."));
    output.step("Two sites are created and paired", clusters::run(scenario)).await?;
    output.step("One command protects every VM", site::protect_site(scenario)).await?;
    output.step("A table is dropped, and one command gets it back", rewind::run(scenario)).await?;
    output.step("The whole site fails, and one command starts all its VMs", site::lose_site(scenario)).await?;
    output.step("One of their new hosts fails, and its VMs start on the other", site::lose_host(scenario)).await?;
    output.step("One more command fails the VMs back to their original images", site::fail_back(scenario)).await?;
    scenario.nodes.remove()?;
    let second_scenario = Scenario::new(output.clone(), Nodes::create(&scenario.scale)?, scenario.scale.clone())?;
    let outcome = run_broker_steps(&second_scenario).await;
    if outcome.is_err() {
        second_scenario.nodes.print_logs(output);
    }
    outcome.and(second_scenario.nodes.remove())
}

/// Runs the second half of the demo on two new sites, showing placement, replication and failover of a single VM.
async fn run_broker_steps(scenario: &Scenario) -> Result<(), Refusal> {
    let output = &scenario.output;
    vms::create_other_vms(&scenario.nodes.node_named("p3")?.vms())?;
    output.step("Two new sites show what the broker does for one VM", clusters::run(scenario)).await?;
    output.step("The replica's site authorizes the primary's site", authorization::run(scenario)).await?;
    let placement_steps = async {
        placement::run(scenario).await?;
        vm_service_down::run(scenario).await
    };
    output.step("The broker chooses hosts for replicas, but none whose VM service hangs", placement_steps).await?;
    output.step("Every recovery point is consistent across all disks", points::run(scenario)).await?;
    output.step("The replica moves to another host, and the primary follows", replica_move::run(scenario)).await?;
    output
        .step("The VM migrates, and nothing changes at the replica's site", migration::migrate_within_site(scenario))
        .await?;
    output
        .step(
            "A new host joins the primary's site, and the VM migrates to it",
            migration::migrate_to_new_node(scenario),
        )
        .await?;
    output.step("The host that holds the replica fails", replica_host_lost::run(scenario)).await?;
    output
        .step("The host that holds the replica fails again, now with a second copy", second_copy::run(scenario))
        .await?;
    output.step("The site's leader fails", owner_lost::run(scenario)).await?;
    output.step("One command changes a setting on every host", settings::run(scenario)).await?;
    output.step("The newest recovery point equals the VM's disks byte for byte", comparison::run(scenario)).await?;
    output.step("A test failover runs while replication continues", failover::test_failover(scenario)).await?;
    output.step("The VM's host fails, and the VM starts at the other site", failover::lose_primary(scenario)).await?;
    output.step("The VM returns, and only the differences are sent", failover::fail_back(scenario)).await
}
