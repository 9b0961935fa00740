//! Demo step: the replica host fails without a second copy, so a new host is chosen and resynced from the primary.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use landfall_proto::display::format_size;
use landfall_proto::message::control::PointState;

use super::authorization::list_authorizations;
use super::clusters;
use crate::demo::nodes::NON_NOTIFYING_HOST;
use crate::demo::scenario::{Scenario, describe_activity};
use crate::demo::until::{check, until};
use crate::demo::vms::WORKLOAD;
use landfall_api::shapes::authorization::Authorization;
use landfall_api::shapes::point::PointStatus;
use landfall_api::shapes::settings::Settings;
use landfall_api::shapes::vm::{VmDetail, VmLocation, VmStatus};

/// The timeout for the site to assign a new replica host. Covers failure detection, the grace period for the failed
/// host, and an election if that host was the leader.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a replica host to receive new recovery points.
const POINT_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the restarted host to learn that the replica has moved.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

/// The site-wide state that must survive the loss of a host.
#[derive(Debug, PartialEq, Eq)]
struct SiteState {
    settings: Settings,
    authorizations: Vec<Authorization>,
    replicas: BTreeMap<String, String>,
}

/// Kills the replica host, waits for its replacement, and restarts the failed host.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let failed_host = scenario.locate("r1").await?.node.to_string();
    let survivor = if failed_host == "r1" { "r2" } else { "r1" };
    scenario.output.explain(
        "If a replica has no second copy, the site waits 15 minutes for its host by default. Here it waits 5 \
         seconds.",
    );
    let _: Settings = scenario.run(survivor, &["settings", "set", "rehome_without_copy_after=5s", "--wait"]).await?;
    let before = fetch_site_state(scenario, survivor).await?;
    let points = wait_for_fresh_points(scenario, survivor).await?;
    let newest = points.iter().map(|point| point.point).max().unwrap_or_default();
    // A point is listed shortly before the primary receives its acknowledgement.
    let is_acknowledged = |vm: &VmDetail| vm.durable_point.as_ref().is_some_and(|mark| mark.point >= newest);
    scenario.wait_for_vm("p4", "p4 to have the acknowledgement", POINT_TIMEOUT, is_acknowledged).await?;
    scenario
        .output
        .explain(&format!("{failed_host}, which holds the replica, fails: SIGKILL ends its agent and its VM service."));
    if survivor == NON_NOTIFYING_HOST {
        scenario.output.explain(&format!(
            "({survivor} is configured not to notify the primary, which learns of the move later from the CAP.)"
        ));
    }
    let sent_bytes = scenario.show("p4").await?.status.sent_bytes;
    let killed_at = Instant::now();
    scenario.nodes.node_named(&failed_host)?.kill()?;
    let new_points = wait_for_new_replica_host(scenario, &failed_host, survivor, newest, killed_at).await?;
    let sent_bytes = scenario.show("p4").await?.status.sent_bytes.saturating_sub(sent_bytes);
    scenario.output.result(&format!(
        "p4 sent {}: {survivor} still had an older copy, so only the differences were sent",
        format_size(sent_bytes)
    ));
    check_unreachable_points(scenario, &failed_host, survivor, &new_points, newest)?;
    let after = fetch_site_state(scenario, survivor).await?;
    check(before == after, || format!("{survivor} has {after:?}, and had {before:?}"))?;
    scenario.output.result("all settings, authorizations and replicas are unchanged");
    restart_failed_host(scenario, &failed_host, survivor).await
}

/// Waits until the recent points have been replaced by newer ones. The sender can only tell a new replica host about
/// points that it sent itself.
async fn wait_for_fresh_points(scenario: &Scenario, node: &str) -> Result<Vec<PointStatus>, Refusal> {
    let newest = |points: &[PointStatus]| points.last().map_or(0, |point| point.point);
    let initial = newest(&scenario.list_points(node).await?);
    until("five more points", POINT_TIMEOUT, async || {
        let current_points = scenario.recent_points(node).await?;
        match current_points.first() {
            Some(oldest) if oldest.point > initial => Ok(current_points),
            _ => Err(format!("the newest point was {initial}, and is {} now", newest(&current_points)).into()),
        }
    })
    .await
}

/// Waits until `survivor` is the replica host and has received a point newer than `newest`. Returns all points.
async fn wait_for_new_replica_host(
    scenario: &Scenario,
    failed_host: &str,
    survivor: &str,
    newest: u64,
    killed_at: Instant,
) -> Result<Vec<PointStatus>, Refusal> {
    until(&format!("{survivor} to become the replica host"), REPLACEMENT_TIMEOUT, async || {
        let location = scenario.locate(survivor).await?;
        if location.node.as_str() == survivor { Ok(()) } else { Err(format!("still {}", location.node).into()) }
    })
    .await?;
    let takeover_ms = killed_at.elapsed().as_millis();
    let points = until(&format!("a point received by {survivor}"), POINT_TIMEOUT, async || {
        // The points of the host's old copy appear immediately, so look for a newer point.
        let points = scenario.points(survivor).await?;
        let is_new = |point: &PointStatus| point.point > newest && point.state == PointState::Listed;
        if points.iter().any(is_new) { Ok(points) } else { Err(describe_activity(&scenario.show("p4").await?).into()) }
    })
    .await?;
    let file = scenario.registration(survivor)?;
    check(file.exists(), || format!("{} is missing: the replica is not registered", file.display()))?;
    scenario.output.result(&format!(
        "{takeover_ms} ms after {failed_host} failed, {survivor} is the new replica host; after {} ms, the replica is \
         registered there and complete",
        killed_at.elapsed().as_millis()
    ));
    Ok(points)
}

fn check_unreachable_points(
    scenario: &Scenario,
    failed_host: &str,
    survivor: &str,
    points: &[PointStatus],
    newest: u64,
) -> Result<(), Refusal> {
    scenario.output.command(survivor, &format!("point list {WORKLOAD}"));
    let lost_points: Vec<&PointStatus> = points.iter().filter(|point| point.state == PointState::Unreachable).collect();
    let is_on_failed_host = |point: &&PointStatus| point.copies.iter().any(|node| node.as_str() == failed_host);
    check(!lost_points.is_empty() && lost_points.iter().all(is_on_failed_host), || {
        format!("no point is listed as being only on {failed_host}: {points:?}")
    })?;
    check(lost_points.iter().any(|point| point.point >= newest), || {
        format!("point {newest}, acknowledged by {failed_host}, is not listed as unreachable: {points:?}")
    })?;
    let numbers =
        |points: &[&PointStatus]| points.iter().map(|point| point.point.to_string()).collect::<Vec<_>>().join(" ");
    let available_points: Vec<&PointStatus> = points.iter().filter(|point| point.state == PointState::Listed).collect();
    scenario.output.result(&format!(
        "available: {}. Unreachable, because only {failed_host} has them: {}",
        numbers(&available_points),
        numbers(&lost_points)
    ));
    Ok(())
}

/// Starts the failed host again and shows that its old copy is not used as the replica.
async fn restart_failed_host(scenario: &Scenario, old_host: &str, survivor: &str) -> Result<(), Refusal> {
    scenario.output.explain(&format!("{old_host} starts again, with its old copy of the replica."));
    scenario.nodes.node_named(old_host)?.power_on().await?;
    clusters::wait_for_hosts(scenario, survivor, 3, 2).await?;
    until(&format!("{old_host} to name {survivor}"), CATCH_UP_TIMEOUT, async || {
        let location = scenario.locate(old_host).await?;
        if location.node.as_str() == survivor { Ok(()) } else { Err(format!("it names {}", location.node).into()) }
    })
    .await?;
    let location: VmLocation = scenario.run(old_host, &["vm", "locate", WORKLOAD]).await?;
    let file = scenario.registration(old_host)?;
    until(&format!("{old_host} to unregister the replica"), CATCH_UP_TIMEOUT, async || {
        if file.exists() { Err(format!("{} is still there", file.display()).into()) } else { Ok(()) }
    })
    .await?;
    let copy = scenario.replica_folder(old_host)?;
    check(copy.exists(), || format!("{} is gone: an old copy must not be removed yet", copy.display()))?;
    scenario.output.result(&format!(
        "{old_host} agrees that {} is the replica host, at epoch {}. {old_host} unregistered the replica and kept the \
         old files",
        location.node, location.epoch
    ));
    Ok(())
}

async fn fetch_site_state(scenario: &Scenario, node: &str) -> Result<SiteState, Refusal> {
    let vms: Vec<VmStatus> = scenario.nodes.node_named(node)?.get("/v1/vms").await?;
    let settings: Settings = scenario.nodes.node_named(node)?.get("/v1/settings").await?;
    let replicas = vms.into_iter().map(|vm| (vm.uuid.to_string(), vm.name)).collect();
    Ok(SiteState { settings, authorizations: list_authorizations(scenario, node).await?, replicas })
}
