//! Demo step: the replica host fails, and the second copy takes over without losing acknowledged data.

use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use landfall_proto::message::control::PointState;

use super::clusters;
use super::replica_move::copied;
use crate::demo::output::bytes;
use crate::demo::scenario::{Scenario, doing};
use crate::demo::until::{check, until};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::settings::Settings;
use landfall_api::shapes::vm::VmDetail;

/// The timeout for creating a second copy, including the backoff before a failed host is used again.
const COPIED_WITHIN: Duration = Duration::from_secs(60);
/// The timeout for the second copy to take over. Covers failure detection and a possible leader election.
const TAKEN_OVER_WITHIN: Duration = Duration::from_secs(30);
/// The number of recovery points to wait for after the takeover.
const POINTS: u64 = 3;
/// At most 1/100 of the disks may be sent beyond acknowledged change sets, to allow for data in transit.
const PART: u64 = 100;

/// Adds a second copy, kills the host that holds the replica, and waits until the second copy is complete again.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("From now on, each replica has two copies, which is the default:");
    let began = Instant::now();
    let _: Settings = scenario.run("r1", &["settings", "set", "copies=2", "--wait"]).await?;
    both(scenario, "r1").await?;
    let dead = scenario.locate("r1").await?.node.to_string();
    let left = if dead == "r1" { "r2" } else { "r1" };
    scenario.output.result(&format!(
        "{} ms later, {left} is in the in-sync set. It copied {} from {dead}; p4 still sends everything only once",
        began.elapsed().as_millis(),
        copied(scenario, left, "copy_joined").await?
    ));
    let before = until("a point that is on both", COPIED_WITHIN, async || {
        let vm = scenario.show("p4").await?;
        if vm.status.in_sync.len() == 2 { Ok(vm) } else { Err(doing(&vm).into()) }
    })
    .await?;
    let newest = scenario.listed(left).await?.last().map_or(0, |point| point.point);
    scenario
        .output
        .explain(&format!("{dead}, which holds the replica, fails: SIGKILL ends its agent and its VM service."));
    let died = Instant::now();
    scenario.nodes.at(&dead)?.kill()?;
    until(&format!("{left} to hold the replica"), TAKEN_OVER_WITHIN, async || {
        let at = scenario.locate(left).await?;
        if at.node.as_str() == left { Ok(()) } else { Err(format!("still {}", at.node).into()) }
    })
    .await?;
    let committed = died.elapsed().as_millis();
    let after = goes_on(scenario, left, newest).await?;
    scenario.output.result(&format!(
        "{committed} ms after {dead} failed, {left} is the replica host; after {} ms, {POINTS} more points are \
         acknowledged",
        died.elapsed().as_millis()
    ));
    nothing_again(scenario, &before, &after)?;
    returned(scenario, &dead, left).await
}

/// Waits until both copies of the replica are in sync.
async fn both(scenario: &Scenario, node: &str) -> Result<(), Refusal> {
    until("two copies", COPIED_WITHIN, async || {
        let vm = scenario.show(node).await?;
        let names: Vec<&str> = vm.status.in_sync.iter().map(|node| node.as_str()).collect();
        if names.len() == 2 { Ok(()) } else { Err(names.join(" ").into()) }
    })
    .await
}

async fn goes_on(scenario: &Scenario, node: &str, newest: u64) -> Result<VmDetail, Refusal> {
    until(&format!("{POINTS} more points"), TAKEN_OVER_WITHIN, async || {
        let points = scenario.points(node).await?;
        check(points.iter().all(|point| point.state == PointState::Listed), || format!("a point is lost: {points:?}"))?;
        let now = points.last().map_or(0, |point| point.point);
        let vm = scenario.show("p4").await?;
        // Wait for one extra point, because p4 counts a change set only after its point is listed.
        if now > newest + POINTS { Ok(vm) } else { Err(doing(&vm).into()) }
    })
    .await
}

/// Checks that the primary has sent little more than the acknowledged change sets.
fn nothing_again(scenario: &Scenario, before: &VmDetail, after: &VmDetail) -> Result<(), Refusal> {
    let counted = |vm: &VmDetail| vm.statistics.map_or(0, |counted| counted.sent_bytes);
    let sent = after.status.sent_bytes.saturating_sub(before.status.sent_bytes);
    let wire = after.status.wire_bytes.saturating_sub(before.status.wire_bytes);
    let sets = counted(after).saturating_sub(counted(before));
    let total: u64 = after.disks.iter().map(|disk| disk.bytes).sum();
    scenario.output.result(&format!(
        "p4 has since sent {sent} bytes ({wire} on the wire), {sets} of them in acknowledged change sets; the rest was \
         in transit when the host failed. Of the disks ({}), nothing was sent again",
        bytes(total)
    ));
    check(after.source.as_deref() == Some("index"), || format!("the last changes came from {:?}", after.source))?;
    check(sent.saturating_sub(sets) <= total / PART, || {
        format!("{sent} bytes were sent and {sets} of them acknowledged: the rest was sent again")
    })
}

/// Restarts the failed host and waits until its copy has caught up.
async fn returned(scenario: &Scenario, dead: &str, left: &str) -> Result<(), Refusal> {
    scenario.output.explain(&format!("{dead} starts again, with its old copy."));
    let node = scenario.nodes.at(dead)?;
    node.start()?;
    node.answers().await?;
    clusters::seen(scenario, left, 3, 2).await?;
    both(scenario, left).await?;
    let lacked = copied(scenario, dead, "copy_joined").await?;
    scenario.output.command(left, &format!("vm show {WORKLOAD}"));
    scenario.output.result(&format!("r1 and r2 are in sync again; only what {dead} lacked was copied, {lacked}"));
    Ok(())
}
