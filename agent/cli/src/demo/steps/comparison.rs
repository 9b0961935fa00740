//! Demo step: verifies that the VM's disks and its replica are identical.

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root};
use rustix::process::Signal;

use super::placement::replica_host_of;
use super::points::{check_every_point, export};
use crate::demo::processes::{is_stopped, pids_working_in, signal};
use crate::demo::scenario::Scenario;
use crate::demo::until::{check, io_error, step_failed, until};
use crate::demo::vms::{WORKLOAD, digest, disk_digest, qemu_img_compare};
use landfall_api::shapes::point::PointStatus;
use landfall_api::shapes::values::RootHex;
use landfall_replica::image::content_root;
use landfall_vm::service::{VmReport, VmService};

/// The host on which the VM runs in this step.
const HOST: &str = "p4";
/// The timeout for all recovery points to match the stopped VM.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(40);

/// Suspends the VM's process so that its disks do not change, and compares them with the replica.
pub async fn run(scenario: &Scenario) -> Result<(), Refusal> {
    let node = "r1";
    let verified_points = check_every_point(scenario, node).await?;
    let newest = verified_points.iter().map(|(_, records)| *records).max().unwrap_or_default();
    scenario.output.result(&format!("each point is consistent across disks; the newest has records 1..{newest}"));
    scenario
        .output
        .explain("SIGSTOP stops the VM's process, so that its disks do not change. The demo reads them directly.");
    let guest = SuspendedGuest(pids_working_in(&vm_folder(scenario).await?));
    check(!guest.0.is_empty(), || format!("no process of {WORKLOAD} runs on {HOST}"))?;
    let newest = wait_until_settled(scenario, node, &guest).await?;
    compare_disks(scenario, node, &newest).await?;
    let before = scenario.show(HOST).await?;
    drop(guest);
    let after = scenario.next_point(HOST, &before, SETTLE_TIMEOUT).await?;
    scenario.output.result(&format!("the VM continues, and {} receives new points", replica_host_of(&after)?));
    Ok(())
}

/// The VM's suspended processes. Dropping this value resumes them.
struct SuspendedGuest(Vec<i32>);

impl Drop for SuspendedGuest {
    fn drop(&mut self) {
        for pid in &self.0 {
            // If a process has exited, the next step detects it.
            let _ = signal(*pid, Signal::CONT);
        }
    }
}

/// Returns the VM's directory, which is also the working directory of its process.
async fn vm_folder(scenario: &Scenario) -> Result<PathBuf, Refusal> {
    let report = vm_report(scenario).await?;
    let image = report.images.first().and_then(|image| image.path.parent().map(Path::to_owned));
    image.ok_or_else(|| step_failed(format!("{WORKLOAD} has no image on {HOST}")))
}

async fn vm_report(scenario: &Scenario) -> Result<VmReport, Refusal> {
    let reports = scenario.nodes.node_named(HOST)?.vm_service().list().await?;
    let report = reports.into_iter().find(|report| report.vm.id == scenario.workload.id);
    report.ok_or_else(|| step_failed(format!("{HOST} does not list {WORKLOAD}")))
}

/// Keeps the VM suspended until the recent recovery points have the same content, and returns the newest. From then on, the
/// replica's files no longer change.
async fn wait_until_settled(scenario: &Scenario, node: &str, guest: &SuspendedGuest) -> Result<PointStatus, Refusal> {
    until("recovery points of the stopped VM", SETTLE_TIMEOUT, async || {
        let running_pids: Vec<i32> = guest.0.iter().copied().filter(|pid| !is_stopped(*pid)).collect();
        // The thaw after an earlier freeze may have resumed the VM.
        running_pids.iter().try_for_each(|pid| signal(*pid, Signal::STOP))?;
        let points = scenario.recent_points(node).await?;
        let newest = points.last().cloned().ok_or("none is listed")?;
        let identical_count = points.iter().filter(|point| point.root == newest.root).count();
        if running_pids.is_empty() && points.len() > 1 && identical_count == points.len() {
            return Ok(newest);
        }
        Err(format!("{identical_count} of {} have the same content", points.len()).into())
    })
    .await
}

async fn compare_disks(scenario: &Scenario, node: &str, newest: &PointStatus) -> Result<(), Refusal> {
    let images = vm_report(scenario).await?.images;
    let disk_root =
        combined_root(images.iter().map(|image| Ok((image.target.clone(), image.bytes, disk_digest(image)?))))?;
    scenario.output.result(&format!("root of the frozen images:   {disk_root}"));
    scenario.output.result(&format!("root of the newest point:    {}", newest.root));
    check(disk_root == newest.root, || {
        format!("point {} has root {}, the disks {disk_root}", newest.point, newest.root)
    })?;
    let folder = scenario.nodes.folder().join("export-newest");
    scenario.output.command(node, &format!("point export {WORKLOAD} DIR"));
    let exported = export(scenario, node, None, &folder).await?;
    let export_root =
        combined_root(exported.files.into_iter().map(|file| Ok((file.target, file.bytes, digest(&file.path)?))))?;
    check(export_root == disk_root, || format!("the exported images have root {export_root}, the disks {disk_root}"))?;
    scenario.output.result(&format!("root of exported images:     {export_root}"));
    let replica_host = scenario.locate(node).await?.node.to_string();
    let replica = scenario.replica_folder(&replica_host)?;
    let mut compared_disks = Vec::new();
    for image in &images {
        let head = newest_overlay(&replica, &image.target)?;
        if qemu_img_compare(&head, image)?.is_some() {
            compared_disks.push(image.target.to_string());
        }
    }
    match compared_disks.as_slice() {
        [] => scenario.output.result("qemu-img is not installed, so this comparison is skipped"),
        disks => scenario.output.result(&format!(
            "qemu-img compare finds {replica_host}'s qcow2 files and the disks identical ({})",
            disks.join(", ")
        )),
    }
    Ok(())
}

/// Computes the content root hash from each disk's target, size and BLAKE3 digest.
fn combined_root(
    disks: impl Iterator<Item = Result<(DiskTarget, u64, [u8; 32]), Refusal>>,
) -> Result<RootHex, Refusal> {
    let roots = disks.map(|disk| disk.map(|(target, bytes, digest)| (target, bytes, Root(digest))));
    let roots = roots.collect::<Result<Vec<_>, Refusal>>()?;
    Ok(content_root(roots.iter().map(|(target, bytes, root)| (target, *bytes, root))).into())
}

/// Returns the qcow2 file of a disk's newest recovery point, which has the highest number.
fn newest_overlay(replica: &Path, target: &DiskTarget) -> Result<PathBuf, Refusal> {
    let entries = std::fs::read_dir(replica).map_err(|error| io_error(replica, &error))?;
    let prefix = format!("{target}-");
    let heads = entries.flatten().map(|entry| entry.path()).filter(|path| {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        name.starts_with(&prefix) && name.ends_with(".qcow2")
    });
    heads.max().ok_or_else(|| step_failed(format!("{} has no file for disk {target}", replica.display())))
}
