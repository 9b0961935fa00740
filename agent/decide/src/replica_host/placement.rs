//! Places a new replica on a random suitable node, and reports why each other node was not chosen.
//!
//! Hyper-V's broker picks a random node that is up and runs its VM management service. Landfall also requires enough
//! free space in the storage location.

use landfall_proto::display::format_size;
use landfall_proto::id::{MemberId, NodeName, StorageName, VmId};
use landfall_proto::message::broker::PassedOver;
use landfall_proto::model::{DiskSpec, Replica};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha20Rng;

use super::storage_limits::StorageLimits;
use crate::codes;

/// A node's state in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node's heartbeats are arriving.
    Up,
    /// The node's heartbeats have stopped.
    Suspect,
    /// The node is considered dead.
    Down,
}

/// The state of one storage location on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageSpace {
    /// The location's name.
    pub name: StorageName,
    /// Free space, excluding the reserve for failovers.
    pub free_bytes: u64,
    /// The part of the free space that incoming replicas may still need. See [`promised_bytes`].
    pub promised_bytes: u64,
    /// The maximum file size that the file system supports, if known.
    pub max_file_size: Option<u64>,
    /// The file system's other limits.
    pub limits: StorageLimits,
    /// Why the location is unusable, if it is.
    pub fault: Option<String>,
}

impl StorageSpace {
    /// Returns a reason if the base image for a disk of `disk_bytes`, with its tables, would exceed the file size
    /// limit.
    pub fn file_size_problem(&self, disk_bytes: u64) -> Option<String> {
        let needed = disk_bytes.saturating_add(disk_bytes / 4096 + (16 << 20));
        let largest = self.max_file_size.filter(|largest| *largest < needed)?;
        Some(format!(
            "storage '{}' supports files of up to {}, but a disk needs a file of {} (XFS supports that size)",
            self.name,
            format_size(largest),
            format_size(needed)
        ))
    }
}

/// Returns the size of the largest of `disks`.
pub fn largest_disk<'a>(disks: impl IntoIterator<Item = &'a DiskSpec>) -> u64 {
    disks.into_iter().map(|disk| disk.bytes).max().unwrap_or(0)
}

/// Fails if `replica` grows to a disk of `disk_bytes` that exceeds the file size limit on any of its hosts.
pub fn check_growth(replica: &Replica, disk_bytes: u64, candidates: &[Candidate]) -> Result<(), Refusal> {
    let has_copy = |entry: &&Candidate| entry.member == replica.receiver() || replica.in_sync.contains(&entry.member);
    let has_grown = disk_bytes > largest_disk(&replica.vm.disks);
    candidates.iter().filter(has_copy).filter(|_| has_grown).try_for_each(|host| {
        let drain = format!("`landfall node drain {}`", host.node);
        let remedy = format!(
            "at the replica's site, put that storage on XFS, or move the host's replicas elsewhere with {drain}"
        );
        check_storable(host, replica, disk_bytes).map_err(|refusal| refusal.remedy(remedy))
    })
}

/// Fails if a disk of `disk_bytes` exceeds the file size limit of the replica's storage on `host`.
pub fn check_storable(host: &Candidate, replica: &Replica, disk_bytes: u64) -> Result<(), Refusal> {
    let location = host.locations.iter().find(|location| location.name == replica.storage);
    let Some(why) = location.and_then(|location| location.file_size_problem(disk_bytes)) else { return Ok(()) };
    Err(Refusal::new(Class::Refused, codes::DISK_SIZE, format!("on {}, {why}", host.node))
        .field("disk.bytes")
        .remedy("choose another host"))
}

/// A member that is considered for hosting a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The member's ID.
    pub member: MemberId,
    /// The member's name, used in reports.
    pub node: NodeName,
    /// Whether the member is a witness.
    pub witness: bool,
    /// The member's liveness.
    pub state: NodeState,
    /// Whether an administrator has drained the member.
    pub drained: bool,
    /// Any other reason why this node gets no new replicas.
    pub exclusion_reason: Option<String>,
    /// Why the member is quarantined, if it is.
    pub quarantine: Option<String>,
    /// Why the member's VM service is unavailable, if it is.
    pub vm_service_fault: Option<String>,
    /// The member's storage locations.
    pub locations: Vec<StorageSpace>,
}

/// The requirements for placing a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementRequest {
    /// The storage location of the authorization entry.
    pub storage: StorageName,
    /// The total size of all disks, which the replica may grow to.
    pub bytes: u64,
    /// The size of the largest disk in bytes.
    pub largest_disk: u64,
    /// The bytes allocated in all disks, if known.
    pub allocated: Option<u64>,
    /// A node that did not answer the primary, and is not tried again.
    pub except: Option<MemberId>,
    /// Whether to use a quarantined node as a last resort. Acknowledged data matters more than stability.
    pub allow_quarantined: bool,
}

/// Space that placement always leaves free in a storage location, for logs and metadata.
pub const RESERVE_BYTES: u64 = 64 * 1024 * 1024;

/// Minimum growth allowance of a replica beyond its allocated data.
const GROWTH_BYTES: u64 = 1 << 30;

impl PlacementRequest {
    /// Builds the request for placing the existing `replica` on another node.
    pub fn for_replica(replica: &Replica, except: Option<MemberId>) -> Self {
        let (bytes, allocated) = replica_size(replica);
        Self {
            storage: replica.storage.clone(),
            bytes,
            largest_disk: largest_disk(&replica.vm.disks),
            allocated,
            except,
            allow_quarantined: true,
        }
    }
}

/// Returns the bytes allocated in a replica's disks, or their full size if that is unknown.
pub fn allocated_bytes(replica: &Replica) -> u64 {
    let (bytes, allocated) = replica_size(replica);
    allocated.map_or(bytes, |allocated_bytes| allocated_bytes.min(bytes))
}

/// Returns the total size of a replica's disks and, if known, the allocated bytes.
fn replica_size(replica: &Replica) -> (u64, Option<u64>) {
    let bytes = replica.vm.disks.iter().fold(0_u64, |sum, disk| sum.saturating_add(disk.bytes));
    (bytes, replica.allocated.0)
}

/// Returns true if a replica's `measured` size differs from the committed size enough to mislead placement, which
/// allows for 50% growth.
pub fn is_size_outdated(committed: Option<u64>, measured: u64) -> bool {
    let Some(committed) = committed else { return true };
    let margin = committed / 4 + GROWTH_BYTES / 2;
    committed.abs_diff(measured) > margin
}

/// Adds 50% and a fixed allowance to the allocated bytes, for future writes and older recovery points.
fn add_growth_allowance(allocated_bytes: u64) -> u64 {
    allocated_bytes.saturating_add(allocated_bytes / 2).saturating_add(GROWTH_BYTES)
}

/// Returns the space to plan for disks of `bytes`, of which `allocated` are in use. Never exceeds `bytes`.
fn required_bytes(bytes: u64, allocated: Option<u64>) -> u64 {
    // Metadata that scales with disk size: tables, per-point checksums, and hashes of holes in scattered data.
    let hashes = bytes / 2000;
    allocated.map_or(bytes, |held| add_growth_allowance(held).saturating_add(hashes).min(bytes))
}

/// Fails if the largest disk exceeds the file size limit on every host. Unlike low disk space, this is not worth a
/// retry.
pub fn check_storable_somewhere(candidates: &[Candidate], request: &PlacementRequest) -> Result<(), Refusal> {
    let why_not = |host: &Candidate| {
        let location = host.locations.iter().find(|location| location.name == request.storage)?;
        Some(format!("on {}, {}", host.node, location.file_size_problem(request.largest_disk)?))
    };
    let reasons: Option<Vec<String>> = candidates.iter().filter(|host| !host.witness).map(why_not).collect();
    let Some(reasons) = reasons.filter(|reasons| !reasons.is_empty()) else { return Ok(()) };
    Err(Refusal::new(Class::Refused, codes::DISK_SIZE, format!("no host can take the replica: {}", reasons.join("; ")))
        .field("disk.bytes")
        .remedy("put the storage of the replica's site on XFS, or leave that disk out with --exclude"))
}

/// Returns the error for a replica that no node can take.
pub fn no_node_error(passed_over: &[PassedOver]) -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::NO_NODE,
        format!("no host can take the replica ({})", format_reasons(passed_over)),
    )
    .remedy("fix the problem on one of these hosts, then try again")
}

/// Formats the reasons why nodes were not chosen as one line.
pub fn format_reasons(passed_over: &[PassedOver]) -> String {
    let reasons: Vec<String> = passed_over.iter().map(|entry| format!("{}: {}", entry.node, entry.reason)).collect();
    reasons.join("; ")
}

/// Returns the chosen member, and why each other one was not chosen, in the order of `candidates`.
///
/// The choice among suitable nodes is random, but the same `seed` and candidates always give the same node.
pub fn choose_node(
    candidates: &[Candidate],
    request: &PlacementRequest,
    seed: [u8; 32],
) -> (Option<MemberId>, Vec<PassedOver>) {
    let objections: Vec<Option<String>> =
        candidates.iter().map(|candidate| rejection_reason(candidate, request)).collect();
    let suitable = |quarantined: bool| -> Vec<MemberId> {
        let accepted = candidates.iter().zip(&objections).filter(|(_, why)| why.is_none());
        accepted.filter(|(entry, _)| entry.quarantine.is_some() == quarantined).map(|(entry, _)| entry.member).collect()
    };
    let eligible = Some(suitable(false))
        .filter(|eligible| !eligible.is_empty() || !request.allow_quarantined)
        .unwrap_or_else(|| suitable(true));
    let chosen = match eligible.len() {
        0 => None,
        count => Some(eligible[ChaCha20Rng::from_seed(seed).random_range(0..count)]),
    };
    let report = candidates
        .iter()
        .zip(objections)
        .filter(|(candidate, _)| Some(candidate.member) != chosen)
        .map(|(candidate, why)| {
            // Report the quarantine too, because it remains after the other obstacle is fixed.
            let quarantine = candidate.quarantine.as_ref().map(|why| format!("is quarantined because it {why}"));
            let reasons: Vec<String> = why.into_iter().chain(quarantine).collect();
            let reason =
                if reasons.is_empty() { "is suitable, but was not chosen".to_owned() } else { reasons.join(", and ") };
            PassedOver { node: candidate.node.clone(), reason }
        })
        .collect();
    (chosen, report)
}

/// Returns why `candidate` cannot take the replica, or `None` if it can.
pub fn rejection_reason(candidate: &Candidate, request: &PlacementRequest) -> Option<String> {
    if candidate.witness {
        return Some("is a witness".to_owned());
    }
    if request.except == Some(candidate.member) {
        return Some("did not answer the primary".to_owned());
    }
    match candidate.state {
        NodeState::Up => {}
        _ if planted::is(Bug::PlacedOnDeadNode) => {}
        NodeState::Suspect => return Some("has stopped answering".to_owned()),
        NodeState::Down => return Some("is down".to_owned()),
    }
    if candidate.drained {
        return Some("is drained".to_owned());
    }
    if let Some(why) = &candidate.exclusion_reason {
        return Some(why.clone());
    }
    if let Some(fault) = &candidate.vm_service_fault {
        return Some(format!("VM service {fault}"));
    }
    let Some(location) = candidate.locations.iter().find(|location| location.name == request.storage) else {
        return Some(format!("has no storage location '{}'", request.storage));
    };
    if let Some(fault) = &location.fault {
        return Some(format!("storage '{}': {fault}", location.name));
    }
    if let Err(why) = location.limits.check_usable() {
        return Some(format!("storage '{}': {}", location.name, why.message));
    }
    if let Some(why) = location.file_size_problem(request.largest_disk) {
        return Some(why);
    }
    let needed = required_bytes(request.bytes, request.allocated).saturating_add(RESERVE_BYTES);
    let StorageSpace { name, free_bytes, promised_bytes, .. } = location;
    (free_bytes.saturating_sub(*promised_bytes) < needed).then(|| {
        let promised = match promised_bytes {
            0 => String::new(),
            promised => format!(", {} of it reserved for initial replications in progress", format_size(*promised)),
        };
        let held = match request.allocated {
            None => "the disks".to_owned(),
            Some(held) => {
                format!("the disks, which hold {} of their {},", format_size(held), format_size(request.bytes))
            }
        };
        let [free, needed] = [*free_bytes, needed].map(format_size);
        format!("storage '{name}' has {free} free for replicas{promised}, but {held} may need {needed}")
    })
}

/// Returns the bytes that incoming replicas, other than that of `vm`, may still need in `storage` on `member`. A
/// replica is incoming during its initial replication (also a repeated one) and while it is copied to `member`. Each
/// counts in full even if part of it has arrived, because the reported free space is some seconds old.
pub fn promised_bytes<'a>(
    replicas: impl IntoIterator<Item = &'a Replica>,
    vm: VmId,
    member: MemberId,
    storage: &StorageName,
) -> u64 {
    let is_incoming = |replica: &Replica| {
        let is_initial_replication =
            replica.receiver() == member && (!replica.acknowledged || replica.seeding == Some(member));
        is_initial_replication || replica.copying_since(member).is_some()
    };
    replicas
        .into_iter()
        .filter(|replica| replica.vm.id != vm && replica.storage == *storage && is_incoming(replica))
        .map(replica_size)
        .fold(0, |sum, (bytes, allocated)| sum.saturating_add(required_bytes(bytes, allocated)))
}

#[cfg(test)]
pub(crate) use tests::candidate;

#[cfg(test)]
#[path = "placement_tests.rs"]
mod tests;
