//! Grows this node's zero table to cover the largest known disk.
//!
//! The table holds precomputed hashes of all-zero disk regions, so that the empty space of thin disks need not be
//! hashed.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use landfall_proto::id::{MemberId, NodeName};
use landfall_proto::model::DiskSpec;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::MAX_DISK_BYTES;
use landfall_replica::image::zeroes::{PART_BYTES, ZeroFile};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::codes;
use crate::decide::replica_host::placement;
use crate::decide::send::disk_size::ORDINARY_DISK_BYTES_MAX;
use crate::decide::site::estimate::preparation_minutes;
use crate::latest::Latest;
use crate::node::Node;
use crate::node::workers::blocking::blocking;

/// The table's file name in the data directory.
const FILE: &str = "zeroes";
/// How many disk bytes the table grows by per step, so that a small disk does not wait for a large one. A disk within
/// one step of the covered size does not wait, since a step takes only seconds.
const STEP_BYTES: u64 = 32 << 30;
/// The pause before retrying after an I/O error.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The disk size that the zero table covers, and any error that stops its growth. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Coverage(Arc<Mutex<CoverageState>>);

#[derive(Debug, Default)]
struct CoverageState {
    bytes: u64,
    error: Option<Refusal>,
}

impl Coverage {
    /// Returns the covered disk size, or `None` while an error prevents the table from growing.
    pub fn bytes(&self) -> Option<u64> {
        let state = self.0.lock();
        state.error.is_none().then_some(state.bytes)
    }
}

/// Fails while this node's zero table is far from covering `disk`. Computing the rest on demand would lock a replica's
/// store or a sender's directory for hours, and block failovers.
pub fn check_local(node: &Node, disk: &DiskSpec) -> Result<(), Refusal> {
    let coverage = node.zeroes.0.lock();
    match &coverage.error {
        // If the file is unusable, an in-memory table covers disks up to this size.
        Some(_) if disk.bytes <= ORDINARY_DISK_BYTES_MAX.max(coverage.bytes) => Ok(()),
        Some(error) => Err(Refusal { message: format!("on {}, {}", node.name, error.message), ..error.clone() }),
        None => check_covered(&node.name, coverage.bytes, disk),
    }
}

/// Fails while gossip shows that the zero table of `member` is far from covering `disk`. Ignores a member that is down.
pub fn check_member(node: &Node, member: MemberId, disk: &DiskSpec) -> Result<(), Refusal> {
    let covered = node
        .view
        .latest()
        .get(&member)
        .filter(|status| status.live)
        .and_then(|status| status.facts.as_ref()?.zeroes_bytes);
    node.state()
        .cluster
        .members
        .get(&member)
        .zip(covered)
        .map_or(Ok(()), |(member, covered)| check_covered(&member.node, covered, disk))
}

fn check_covered(host: &NodeName, covered: u64, disk: &DiskSpec) -> Result<(), Refusal> {
    if disk.bytes <= covered.saturating_add(STEP_BYTES) {
        return Ok(());
    }
    let message = format!(
        "{host} is preparing for the large disk {}: {} %, about {}m left. This happens once, and the VM \
         is unprotected until then",
        disk.target,
        covered * 100 / disk.bytes,
        preparation_minutes(disk.bytes - covered)
    );
    Err(Refusal::new(Class::Unreachable, codes::ZEROES_PENDING, message)
        .remedy("no action is needed; replication starts automatically afterwards"))
}

/// Grows the table whenever a larger disk appears. Runs until the task is dropped.
pub async fn keep(node: Node) {
    if node.config.witness {
        return;
    }
    let mut states = node.consensus.watch_state();
    let mut reports = node.vms.watch();
    let task = Arc::new(node.clone());
    loop {
        if largest_disk(&node) > node.zeroes.0.lock().bytes.max(PART_BYTES) {
            let path = node.config.data_dir.join(FILE);
            let task = Arc::downgrade(&task);
            if let Err(refusal) = blocking(move || grow_table(&path, &task)).await {
                if node.zeroes.0.lock().error.replace(refusal.clone()).is_none() {
                    tracing::warn!(%refusal, "cannot save the precomputed checksums for empty disk space, so thin disks will be slow \
                         to replicate after each restart");
                }
                sleep(RETRY_PAUSE).await;
            }
            continue;
        }
        tokio::select! {
            Ok(()) = states.changed() => {}
            Ok(()) = reports.changed() => {}
            else => return,
        }
    }
}

/// Grows the file at `path` until it covers the largest disk. Stops early once `task` can no longer be upgraded, which
/// means that the calling async task was dropped. Performs blocking I/O.
fn grow_table(path: &Path, task: &Weak<Node>) -> Result<(), Refusal> {
    let mut file = ZeroFile::open(path)?;
    let Some(coverage) = task.upgrade().map(|node| node.zeroes.clone()) else { return Ok(()) };
    coverage.0.lock().bytes = file.covered_bytes();
    let needed_bytes = || task.upgrade().map_or(0, |node| largest_disk(&node));
    while needed_bytes() > file.covered_bytes() {
        file.grow(needed_bytes().min(file.covered_bytes() + STEP_BYTES), &|| task.strong_count() > 0)?;
        *coverage.0.lock() = CoverageState { bytes: file.covered_bytes(), error: None };
    }
    Ok(())
}

/// Returns the largest disk size among local VMs and all replicated VMs, which any node may have to send or store.
/// Ignores huge disks of unprotected VMs, which would take hours to cover.
fn largest_disk(node: &Node) -> u64 {
    let state = node.state();
    let reports = node.vms.vms().unwrap_or_default();

    let local = reports.iter().flat_map(|report| {
        let max_bytes =
            if state.vm(report.vm.id).makes_own_points() { MAX_DISK_BYTES } else { ORDINARY_DISK_BYTES_MAX };
        report.vm.disks.iter().filter(move |disk| disk.bytes <= max_bytes)
    });
    let primary_disks = state.vms.primaries.values().flat_map(|primary| &primary.vm.disks);
    placement::largest_disk(
        primary_disks.chain(state.vms.replicas.values().flat_map(|replica| &replica.vm.disks)).chain(local),
    )
}
