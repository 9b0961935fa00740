//! Demo steps: the VM migrates within its site, first to an existing host and then to a newly joined one.

use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use landfall_proto::display::format_size;

use super::authorization::list_authorizations;
use super::clusters;
use crate::demo::scenario::{Scenario, short_host_name};
use crate::demo::until::{check, io_error};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::authorization::Authorization;
use landfall_api::shapes::vm::VmDetail;

/// The timeout for a migration and the first recovery point after it.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(40);
/// After a migration, at most 1/50 (2 %) of the disks may be sent in addition to the VM's writes.
const RESEND_DIVISOR: u64 = 50;

/// Migrates the VM from p1 to p2.
pub async fn migrate_within_site(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("The VM's directory moves from p1 to p2. p1 stops the VM's process, and p2 starts it.");
    migrate(scenario, "p1", "p2").await
}

/// Joins p4 to the primary site and migrates the VM from p2 to p4.
pub async fn migrate_to_new_node(scenario: &Scenario) -> Result<(), Refusal> {
    let before = format_authorizations(&list_authorizations(scenario, "r1").await?);
    scenario.output.result(&format!("authorization table of Away before: {before}"));
    scenario.nodes.node_named("p4")?.power_on().await?;
    clusters::join(scenario, "p1", "p4", false).await?;
    clusters::wait_for_hosts(scenario, "p1", 4, 4).await?;
    migrate(scenario, "p2", "p4").await?;
    let after = format_authorizations(&list_authorizations(scenario, "r1").await?);
    check(before == after, || format!("the authorization table of Away has changed to: {after}"))?;
    scenario.output.result(&format!("authorization table of Away after: {after}"));
    Ok(())
}

async fn migrate(scenario: &Scenario, from: &str, to: &str) -> Result<(), Refusal> {
    let (location, entries) = (scenario.locate("r1").await?, list_authorizations(scenario, "r1").await?);
    let old_folder = scenario.nodes.node_named(from)?.vms().join(WORKLOAD);
    let new_folder = scenario.nodes.node_named(to)?.vms().join(WORKLOAD);
    let sent_before = scenario.show(from).await?.status.sent_bytes;
    scenario.output.explain(&format!("mv {from}/vms/{WORKLOAD} {to}/vms/"));
    let started = Instant::now();
    std::fs::rename(&old_folder, &new_folder).map_err(|error| io_error(&new_folder, &error))?;
    // A new sender has no points until it has sent its first one.
    let has_sent = |vm: &VmDetail| {
        vm.status.primary_host.as_deref().map(short_host_name) == Some(to) && vm.status.last_point_at.is_some()
    };
    let vm = scenario.wait_for_vm(to, &format!("a point sent by {to}"), MIGRATION_TIMEOUT, has_sent).await?;
    let elapsed_ms = started.elapsed().as_millis();
    check(vm.compared.is_some(), || format!("{to} did not compare the disks; its source is {:?}", vm.source))?;
    // `sent_bytes` of the status also counts what the VM's previous hosts have sent.
    let sent_bytes = vm.status.sent_bytes.saturating_sub(sent_before);
    let total: u64 = vm.disks.iter().map(|disk| disk.bytes).sum();
    scenario.output.result(&format!(
        "{to} does not have {from}'s hash index. It compared hashes with the replica and sent {} of \
         {}, {:.2} %. The first point came {elapsed_ms} ms after the move",
        format_size(sent_bytes),
        format_size(total),
        sent_bytes as f64 * 100.0 / total as f64
    ));
    let written_bytes = scenario.scale.written_in(started.elapsed());
    check(sent_bytes < total / RESEND_DIVISOR + written_bytes, || {
        format!("{to} sent {sent_bytes} of {total} bytes; {written_bytes} were written")
    })?;
    let (new_location, new_entries) = (scenario.locate("r1").await?, list_authorizations(scenario, "r1").await?);
    check(new_location == location && new_entries == entries, || {
        format!("Away has changed: {new_location:?} instead of {location:?}, {new_entries:?}")
    })?;
    scenario
        .output
        .result(&format!("Away is unchanged: the replica is on {}, epoch {}", new_location.node, new_location.epoch));
    Ok(())
}

fn format_authorizations(table: &[Authorization]) -> String {
    let entry = |entry: &Authorization| format!("{} -> {}, {}", entry.primary, entry.storage, entry.trust_group);
    table.iter().map(entry).collect::<Vec<_>>().join("; ")
}
