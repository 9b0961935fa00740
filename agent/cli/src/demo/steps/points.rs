//! Demo step: waits for the initial replication and verifies the content of each recovery point.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::display::format_size;
use landfall_proto::{Class, Refusal};

use crate::demo::scenario::{RECENT_POINTS, Scenario};
use crate::demo::until::{io_error, step_failed, until};
use crate::demo::vms::{GUEST_DISKS, WORKLOAD};
use landfall_api::shapes::point::{PointExported, PointStatus};
use landfall_vm::guest;

/// The timeouts for the initial replication and for the recovery points after it.
const INITIAL_COPY_TIMEOUT: Duration = Duration::from_secs(120);
const POINTS_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of attempts. Retention may delete a point between listing and export.
const MAX_ATTEMPTS: usize = 5;

/// Waits for several recovery points and verifies each.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    scenario.output.explain("The VM writes numbered records with checksums, alternately to vdb and vdc.");
    let first = scenario
        .wait_for_vm("p1", "the first recovery point", INITIAL_COPY_TIMEOUT, |vm| vm.status.last_point_at.is_some())
        .await?;
    let total: u64 = first.disks.iter().map(|disk| disk.bytes).sum();
    scenario.output.result(&format!(
        "initial replication finished while the VM was running: {} of {} contain data and were sent",
        format_size(first.status.sent_bytes),
        format_size(total)
    ));
    until(&format!("{RECENT_POINTS} recovery points"), POINTS_TIMEOUT, async || {
        let count = scenario.list_points("r1").await?.len();
        if count >= RECENT_POINTS { Ok(()) } else { Err(format!("{count} are listed").into()) }
    })
    .await?;
    let vm = scenario.show("p1").await?;
    scenario.output.result(&format!(
        "for each point, the VM's process was {} for {} microseconds",
        vm.freeze.as_deref().unwrap_or("?"),
        vm.frozen_micros.unwrap_or_default()
    ));
    let verified_points = check_every_point(scenario, "r1").await?;
    let contents: Vec<String> =
        verified_points.iter().map(|(point, records)| format!("point {point}: 1..{records}")).collect();
    scenario.output.result(&format!("each point has exactly these records on both disks: {}", contents.join(", ")));
    Ok(())
}

/// Exports all points concurrently and verifies the guest's records in each, using a newer point for any that is
/// deleted meanwhile. Returns pairs of point number and last record.
pub async fn check_every_point(scenario: &Scenario, node: &str) -> Result<Vec<(u64, u64)>, Refusal> {
    scenario.output.command(node, &format!("point list {WORKLOAD}"));
    let mut verified_points: BTreeMap<u64, u64> = BTreeMap::new();
    for attempt in 1..=MAX_ATTEMPTS {
        let points = scenario.list_points(node).await?;
        if attempt == 1 {
            let numbers = points.iter().map(|point| point.point.to_string()).collect::<Vec<_>>();
            scenario.output.result(&format!("points {}", numbers.join(" ")));
            scenario.output.command(node, &format!("point export {WORKLOAD} --point N DIR   (for each point)"));
        }
        let folder = scenario.nodes.folder().join(format!("export-{attempt}"));
        // Skip points that an earlier attempt verified, so that the loop makes progress on a busy machine.
        let unread = points.iter().filter(|point| !verified_points.contains_key(&point.point));
        // Wait for all exports even if one fails, because a running export prevents removing the directory.
        let answers = join_all(unread.map(async |point| verify_point(scenario, node, point, &folder).await)).await;
        if folder.exists() {
            fs::remove_dir_all(&folder).map_err(|error| io_error(&folder, &error))?;
        }
        for answer in answers {
            match answer {
                Ok((point, records)) => drop(verified_points.insert(point, records)),
                // The point was deleted before its export. The next attempt picks up a newer point.
                Err(refusal) if refusal.class == Class::NotFound => {}
                Err(refusal) => return Err(refusal),
            }
        }
        if verified_points.len() >= points.len().min(RECENT_POINTS) {
            return Ok(verified_points.into_iter().collect());
        }
    }
    Err(step_failed(format!("in {MAX_ATTEMPTS} attempts, points were removed before they could be read")))
}

async fn verify_point(
    scenario: &Scenario,
    node: &str,
    point: &PointStatus,
    folder: &Path,
) -> Result<(u64, u64), Refusal> {
    let number = point.point;
    let folder = folder.join(number.to_string());
    let exported = export(scenario, node, Some(number), &folder).await?;
    let region = scenario.region();
    let records = tokio::task::spawn_blocking(move || {
        let open = |target: &&str| {
            let path = folder.join(format!("{target}.raw"));
            File::open(&path).map_err(|error| io_error(&path, &error))
        };
        let disks = GUEST_DISKS.iter().map(open).collect::<Result<Vec<File>, Refusal>>()?;
        guest::check(&disks, region)
    });
    let records = records.await.map_err(|error| step_failed(format!("point {number} cannot be checked: {error}")))?;
    let records =
        records.map_err(|refusal| step_failed(format!("point {number} is not consistent across disks: {refusal}")))?;
    Ok((exported.point, records))
}

/// Exports a point (by default the newest) without printing the command.
pub async fn export(scenario: &Scenario, node: &str, point: Option<u64>, to: &Path) -> Result<PointExported, Refusal> {
    let folder = to.to_str().ok_or_else(|| step_failed(format!("{} is not UTF-8", to.display())))?;
    let number = point.map(|point| point.to_string());
    let mut words = vec!["point", "export", WORKLOAD];
    if let Some(number) = &number {
        words.extend(["--point", number]);
    }
    words.push(folder);
    scenario.run_quietly(node, &words).await
}
