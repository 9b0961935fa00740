//! Demo steps: the VM migrates within its site, first to an existing host and then to a newly joined one.

use std::time::{Duration, Instant};

use landfall_proto::Refusal;

use super::authorization::table;
use super::clusters;
use crate::demo::output::bytes;
use crate::demo::scenario::{Scenario, doing, short};
use crate::demo::until::{check, io, until};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::authorization::Authorization;

/// The timeout for a migration and the first recovery point after it.
const MIGRATED_WITHIN: Duration = Duration::from_secs(40);
/// After a migration, at most 1/50 (2 %) of the disks may be sent in addition to the VM's writes.
const PART: u64 = 50;

/// Migrates the VM from p1 to p2.
pub async fn within(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("The VM's directory moves from p1 to p2. p1 stops the VM's process, and p2 starts it.");
    migrate(scenario, "p1", "p2").await
}

/// Joins p4 to the cluster and migrates the VM from p2 to p4.
pub async fn to_new_node(scenario: &Scenario) -> Result<(), Refusal> {
    let before = shown(&table(scenario, "r1").await?);
    scenario.output.result(&format!("authorization table of Cluster-R before: {before}"));
    scenario.nodes.at("p4")?.start()?;
    scenario.nodes.at("p4")?.answers().await?;
    clusters::join(scenario, "p1", "p4", false).await?;
    clusters::seen(scenario, "p1", 4, 4).await?;
    migrate(scenario, "p2", "p4").await?;
    let after = shown(&table(scenario, "r1").await?);
    check(before == after, || format!("the authorization table of Cluster-R has changed to: {after}"))?;
    scenario.output.result(&format!("authorization table of Cluster-R after: {after}"));
    Ok(())
}

async fn migrate(scenario: &Scenario, from: &str, to: &str) -> Result<(), Refusal> {
    let (at, entries) = (scenario.locate("r1").await?, table(scenario, "r1").await?);
    let old = scenario.nodes.at(from)?.vms().join(WORKLOAD);
    let new = scenario.nodes.at(to)?.vms().join(WORKLOAD);
    let before = scenario.show(from).await?.status.sent_bytes;
    scenario.output.explain(&format!("mv {from}/vms/{WORKLOAD} {to}/vms/"));
    let began = Instant::now();
    std::fs::rename(&old, &new).map_err(|error| io(&new, &error))?;
    let vm = until(&format!("a point sent by {to}"), MIGRATED_WITHIN, async || {
        let vm = scenario.show(to).await?;
        let here = vm.status.primary_host.as_deref().map(short) == Some(to);
        // A new sender has no points until it has sent its first one.
        if here && vm.status.last_point_at.is_some() { Ok(vm) } else { Err(doing(&vm).into()) }
    })
    .await?;
    let took = began.elapsed().as_millis();
    check(vm.compared.is_some(), || format!("{to} did not compare the disks; its source is {:?}", vm.source))?;
    // The counter includes what earlier nodes have sent.
    let sent = vm.status.sent_bytes.saturating_sub(before);
    let total: u64 = vm.disks.iter().map(|disk| disk.bytes).sum();
    scenario.output.result(&format!(
        "{to} does not have {from}'s hash index. It compared hashes with the replica and sent {} of \
         {}, {:.2} %. The first point came {took} ms after the move",
        bytes(sent),
        bytes(total),
        sent as f64 * 100.0 / total as f64
    ));
    let written = scenario.scale.written_in(began.elapsed());
    check(sent < total / PART + written, || format!("{to} sent {sent} of {total} bytes; {written} were written"))?;
    let (still, same) = (scenario.locate("r1").await?, table(scenario, "r1").await?);
    check(still == at && same == entries, || format!("Cluster-R has changed: {still:?} instead of {at:?}, {same:?}"))?;
    scenario.output.result(&format!("Cluster-R is unchanged: the replica is on {}, epoch {}", still.node, still.epoch));
    Ok(())
}

fn shown(table: &[Authorization]) -> String {
    let entry = |entry: &Authorization| format!("{} -> {}, {}", entry.primary, entry.storage, entry.trust_group);
    table.iter().map(entry).collect::<Vec<_>>().join("; ")
}
