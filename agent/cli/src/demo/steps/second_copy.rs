//! Demo step: the replica host fails, and the second copy takes over without losing acknowledged data.

use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use landfall_proto::display::format_size;
use landfall_proto::message::control::PointState;

use super::clusters;
use super::replica_move::copied_size;
use crate::demo::scenario::{Scenario, describe_activity};
use crate::demo::until::{check, until};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::settings::Settings;
use landfall_api::shapes::vm::VmDetail;

/// The timeout for creating a second copy, including the backoff before a failed host is used again.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the second copy to take over. Covers failure detection and a possible leader election.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of recovery points to wait for after the takeover.
const EXPECTED_POINTS: u64 = 3;
/// At most 1/100 of the disks may be sent beyond acknowledged change sets, to allow for data in transit.
const RESEND_DIVISOR: u64 = 100;

/// Adds a second copy, kills the host that holds the replica, and waits until the second copy is complete again.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("From now on, each replica has two copies, which is the default:");
    let started_at = Instant::now();
    let _: Settings = scenario.run("r1", &["settings", "set", "copies=2", "--wait"]).await?;
    wait_for_two_copies(scenario, "r1").await?;
    let dead = scenario.locate("r1").await?.node.to_string();
    let survivor = if dead == "r1" { "r2" } else { "r1" };
    scenario.output.result(&format!(
        "{} ms later, {survivor} is in the in-sync set. It copied {} from {dead}; p4 still sends everything only once",
        started_at.elapsed().as_millis(),
        copied_size(scenario, survivor, "copy_joined").await?
    ));
    let before =
        scenario.wait_for_vm("p4", "a point that is on both", COPY_TIMEOUT, |vm| vm.status.in_sync.len() == 2).await?;
    let newest = scenario.list_points(survivor).await?.last().map_or(0, |point| point.point);
    scenario
        .output
        .explain(&format!("{dead}, which holds the replica, fails: SIGKILL ends its agent and its VM service."));
    let killed_at = Instant::now();
    scenario.nodes.node_named(&dead)?.kill()?;
    until(&format!("{survivor} to hold the replica"), TAKEOVER_TIMEOUT, async || {
        let location = scenario.locate(survivor).await?;
        if location.node.as_str() == survivor { Ok(()) } else { Err(format!("still {}", location.node).into()) }
    })
    .await?;
    let delay_ms = killed_at.elapsed().as_millis();
    let after = wait_for_new_points(scenario, survivor, newest).await?;
    scenario.output.result(&format!(
        "{delay_ms} ms after {dead} failed, {survivor} is the replica host; after {} ms, {EXPECTED_POINTS} more points are \
         acknowledged",
        killed_at.elapsed().as_millis()
    ));
    check_no_resend(scenario, &before, &after)?;
    restart_failed_host(scenario, &dead, survivor).await
}

/// Waits until both copies of the replica are in sync.
async fn wait_for_two_copies(scenario: &Scenario, node: &str) -> Result<(), Refusal> {
    until("two copies", COPY_TIMEOUT, async || {
        let vm = scenario.show(node).await?;
        let names: Vec<&str> = vm.status.in_sync.iter().map(|node| node.as_str()).collect();
        if names.len() == 2 { Ok(()) } else { Err(names.join(" ").into()) }
    })
    .await
}

async fn wait_for_new_points(scenario: &Scenario, node: &str, newest: u64) -> Result<VmDetail, Refusal> {
    until(&format!("{EXPECTED_POINTS} more points"), TAKEOVER_TIMEOUT, async || {
        let points = scenario.points(node).await?;
        check(points.iter().all(|point| point.state == PointState::Listed), || format!("a point is lost: {points:?}"))?;
        let latest_point = points.last().map_or(0, |point| point.point);
        let vm = scenario.show("p4").await?;
        // Wait for one extra point, because p4 counts a change set only after its point is listed.
        if latest_point > newest + EXPECTED_POINTS { Ok(vm) } else { Err(describe_activity(&vm).into()) }
    })
    .await
}

/// Checks that the primary has sent little more than the acknowledged change sets.
fn check_no_resend(scenario: &Scenario, before: &VmDetail, after: &VmDetail) -> Result<(), Refusal> {
    let counted = |vm: &VmDetail| vm.statistics.map_or(0, |counted| counted.sent_bytes);
    let sent = after.status.sent_bytes.saturating_sub(before.status.sent_bytes);
    let wire = after.status.wire_bytes.saturating_sub(before.status.wire_bytes);
    let acknowledged = counted(after).saturating_sub(counted(before));
    let total: u64 = after.disks.iter().map(|disk| disk.bytes).sum();
    scenario.output.result(&format!(
        "p4 has since sent {sent} bytes ({wire} on the wire), {acknowledged} of them in acknowledged change sets; the rest was \
         in transit when the host failed. Of the disks ({}), nothing was sent again",
        format_size(total)
    ));
    check(after.source.as_deref() == Some("index"), || format!("the last changes came from {:?}", after.source))?;
    check(sent.saturating_sub(acknowledged) <= total / RESEND_DIVISOR, || {
        format!("{sent} bytes were sent and {acknowledged} of them acknowledged: the rest was sent again")
    })
}

/// Restarts the failed host and waits until its copy has caught up.
async fn restart_failed_host(scenario: &Scenario, failed_host: &str, survivor: &str) -> Result<(), Refusal> {
    scenario.output.explain(&format!("{failed_host} starts again, with its old copy."));
    scenario.nodes.node_named(failed_host)?.power_on().await?;
    clusters::wait_for_hosts(scenario, survivor, 3, 2).await?;
    wait_for_two_copies(scenario, survivor).await?;
    let size = copied_size(scenario, failed_host, "copy_joined").await?;
    scenario.output.command(survivor, &format!("vm show {WORKLOAD}"));
    scenario.output.result(&format!("r1 and r2 are in sync again; only what {failed_host} lacked was copied, {size}"));
    Ok(())
}
