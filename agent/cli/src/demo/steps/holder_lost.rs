//! Demo step: the replica host fails without a second copy, so a new host is chosen and resynced from the primary.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use landfall_proto::message::control::PointState;

use super::authorization::table;
use super::clusters;
use crate::demo::nodes::NOT_NOTIFYING;
use crate::demo::output::bytes;
use crate::demo::scenario::{Scenario, doing};
use crate::demo::until::{check, until};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::authorization::Authorization;
use landfall_api::shapes::point::PointStatus;
use landfall_api::shapes::settings::Settings;
use landfall_api::shapes::vm::{VmLocation, VmStatus};

/// The timeout for a new replica host to be committed. Covers failure detection, the grace period for the failed host,
/// and an election if that host was the leader.
const HOME_WITHIN: Duration = Duration::from_secs(30);
/// The timeout for a replica host to receive new recovery points.
const FILLED_WITHIN: Duration = Duration::from_secs(60);
/// The timeout for the restarted host to learn that the replica has moved.
const KNOWS_WITHIN: Duration = Duration::from_secs(20);

/// The committed state that must survive the loss of a host.
#[derive(Debug, PartialEq, Eq)]
struct Committed {
    settings: Settings,
    table: Vec<Authorization>,
    replicas: BTreeMap<String, String>,
}

/// Kills the replica host, waits for its replacement, and restarts the failed host.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let dead = scenario.locate("r1").await?.node.to_string();
    let home = if dead == "r1" { "r2" } else { "r1" };
    scenario.output.explain(
        "If a replica has no second copy, the site waits 15 minutes for its host by default. Here it waits 5 \
         seconds.",
    );
    let _: Settings = scenario.run(home, &["settings", "set", "rehome_without_copy_after=5s", "--wait"]).await?;
    let before = committed(scenario, home).await?;
    let points = turned_over(scenario, home).await?;
    let newest = points.iter().map(|point| point.point).max().unwrap_or_default();
    // A point is listed shortly before the primary receives its acknowledgement.
    until("p4 to have the acknowledgement", FILLED_WITHIN, async || {
        let vm = scenario.show("p4").await?;
        if vm.durable_point.as_ref().is_some_and(|mark| mark.point >= newest) { Ok(()) } else { Err(doing(&vm).into()) }
    })
    .await?;
    scenario
        .output
        .explain(&format!("{dead}, which holds the replica, fails: SIGKILL ends its agent and its VM service."));
    if home == NOT_NOTIFYING {
        scenario.output.explain(&format!(
            "({home} is configured not to notify the primary, which learns of the move later from the CAP.)"
        ));
    }
    let sent = scenario.show("p4").await?.status.sent_bytes;
    let died = Instant::now();
    scenario.nodes.at(&dead)?.kill()?;
    let now = filled(scenario, &dead, home, newest, died).await?;
    let sent = scenario.show("p4").await?.status.sent_bytes.saturating_sub(sent);
    scenario
        .output
        .result(&format!("p4 sent {}: {home} still had an older copy, so only the differences were sent", bytes(sent)));
    unreachable(scenario, &dead, home, &now, newest)?;
    let after = committed(scenario, home).await?;
    check(before == after, || format!("{home} has {after:?}, and had {before:?}"))?;
    scenario.output.result("all settings, authorizations and replicas are unchanged");
    returned(scenario, &dead, home).await
}

/// Waits until all existing points have been replaced by newer ones. The sender can only tell a new replica host about
/// points that it sent itself.
async fn turned_over(scenario: &Scenario, node: &str) -> Result<Vec<PointStatus>, Refusal> {
    let newest = |points: &[PointStatus]| points.last().map_or(0, |point| point.point);
    let begun = newest(&scenario.listed(node).await?);
    until("five more points", FILLED_WITHIN, async || {
        let listed = scenario.listed(node).await?;
        match listed.first() {
            Some(oldest) if oldest.point > begun => Ok(listed),
            _ => Err(format!("the newest point was {begun}, and is {} now", newest(&listed)).into()),
        }
    })
    .await
}

/// Waits until the new replica host has received a point, and returns the list of points.
async fn filled(
    scenario: &Scenario,
    dead: &str,
    home: &str,
    newest: u64,
    died: Instant,
) -> Result<Vec<PointStatus>, Refusal> {
    until(&format!("{home} to become the replica host"), HOME_WITHIN, async || {
        let at = scenario.locate(home).await?;
        if at.node.as_str() == home { Ok(()) } else { Err(format!("still {}", at.node).into()) }
    })
    .await?;
    let committed = died.elapsed().as_millis();
    let points = until(&format!("a point received by {home}"), FILLED_WITHIN, async || {
        // The points of the host's old copy appear immediately, so look for a newer point.
        let points = scenario.points(home).await?;
        let received = |point: &PointStatus| point.point > newest && point.state == PointState::Listed;
        if points.iter().any(received) { Ok(points) } else { Err(doing(&scenario.show("p4").await?).into()) }
    })
    .await?;
    let file = scenario.registration(home)?;
    check(file.exists(), || format!("{} is missing: the replica is not registered", file.display()))?;
    scenario.output.result(&format!(
        "{committed} ms after {dead} failed, {home} is the new replica host; after {} ms, the replica is \
         registered there and complete",
        died.elapsed().as_millis()
    ));
    Ok(points)
}

fn unreachable(
    scenario: &Scenario,
    dead: &str,
    home: &str,
    points: &[PointStatus],
    newest: u64,
) -> Result<(), Refusal> {
    scenario.output.command(home, &format!("point list {WORKLOAD}"));
    let gone: Vec<&PointStatus> = points.iter().filter(|point| point.state == PointState::Unreachable).collect();
    let named = |point: &&PointStatus| point.copies.iter().any(|node| node.as_str() == dead);
    check(!gone.is_empty() && gone.iter().all(named), || {
        format!("no point is listed as being only on {dead}: {points:?}")
    })?;
    check(gone.iter().any(|point| point.point >= newest), || {
        format!("point {newest}, acknowledged by {dead}, is not listed as unreachable: {points:?}")
    })?;
    let numbers =
        |points: &[&PointStatus]| points.iter().map(|point| point.point.to_string()).collect::<Vec<_>>().join(" ");
    let listed: Vec<&PointStatus> = points.iter().filter(|point| point.state == PointState::Listed).collect();
    scenario.output.result(&format!(
        "available: {}. Unreachable, because only {dead} has them: {}",
        numbers(&listed),
        numbers(&gone)
    ));
    Ok(())
}

/// Starts the failed host again and shows that its old copy is not used as the replica.
async fn returned(scenario: &Scenario, dead: &str, home: &str) -> Result<(), Refusal> {
    scenario.output.explain(&format!("{dead} starts again, with its old copy of the replica."));
    let node = scenario.nodes.at(dead)?;
    node.start()?;
    node.answers().await?;
    clusters::seen(scenario, home, 3, 2).await?;
    until(&format!("{dead} to name {home}"), KNOWS_WITHIN, async || {
        let at = scenario.locate(dead).await?;
        if at.node.as_str() == home { Ok(()) } else { Err(format!("it names {}", at.node).into()) }
    })
    .await?;
    let at: VmLocation = scenario.run(dead, &["vm", "locate", WORKLOAD]).await?;
    let file = scenario.registration(dead)?;
    until(&format!("{dead} to unregister the replica"), KNOWS_WITHIN, async || {
        if file.exists() { Err(format!("{} is still there", file.display()).into()) } else { Ok(()) }
    })
    .await?;
    let copy = scenario.replica_folder(dead)?;
    check(copy.exists(), || format!("{} is gone: an old copy must not be removed yet", copy.display()))?;
    scenario.output.result(&format!(
        "{dead} agrees that {} is the replica host, at epoch {}. {dead} unregistered the replica and kept the \
         old files",
        at.node, at.epoch
    ));
    Ok(())
}

async fn committed(scenario: &Scenario, node: &str) -> Result<Committed, Refusal> {
    let vms: Vec<VmStatus> = scenario.nodes.at(node)?.get("/v1/vms").await?;
    let settings: Settings = scenario.nodes.at(node)?.get("/v1/settings").await?;
    let replicas = vms.into_iter().map(|vm| (vm.uuid.to_string(), vm.name)).collect();
    Ok(Committed { settings, table: table(scenario, node).await?, replicas })
}
