//! Initial placement of a VM's replica at the other site, using the formats and allocated sizes of its images.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::shapes::values::WaitSeconds;
use landfall_api::shapes::vm::{PassedOver, RecoveryPoints, VmEnable};
use landfall_proto::client::{BrokerClient, ReplicaRequest};
use landfall_proto::extension::Cascade;
use landfall_proto::id::{DiskFormat, DiskTarget, Fqdn, VmId};
use landfall_proto::message::broker::Location;
use landfall_proto::message::control::LocalImage;
use landfall_proto::message::rewind::{RewindAnswer, RewindRequest};
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::{HeldPoint, HoldReason, VmSpec};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::manifest::RECOVERY_POINTS_MAX;
use tokio::time::Instant;

use crate::codes;
use crate::decide::send::disk_size::check_limits;
use crate::node::network::{peers, rpc};
use crate::vms::context::AgentContext;

/// How long the replica site may take to place a replica.
const PLACE_DEADLINE: Duration = Duration::from_secs(20);

/// The timeout for quick queries to the replica site, such as locating a replica after an unanswered request.
const LOCATE_DEADLINE: Duration = Duration::from_secs(2);

/// The maximum time that `--wait` keeps retrying a site that is slow to confirm the replica.
const CONFIRM_WAIT_MAX: Duration = Duration::from_secs(100);

/// Returns the image format of each replicated disk.
pub(crate) fn image_formats(vm: &VmSpec, images: &[LocalImage]) -> BTreeMap<DiskTarget, DiskFormat> {
    let replicated = images.iter().filter(|image| vm.disks.iter().any(|disk| disk.target == image.target));
    replicated.map(|image| (image.target.clone(), image.format.clone())).collect()
}

/// Returns the total allocated size of the VM's images. `None` if any size is unknown, or all are fully allocated.
fn allocated_bytes(vm: &VmSpec, images: &[LocalImage]) -> Option<u64> {
    let allocated_for = |target: &DiskTarget| images.iter().find(|image| image.target == *target)?.allocated;
    let sum = |bytes: u64, more: u64| bytes.saturating_add(more);
    let used =
        vm.disks.iter().try_fold(0, |bytes, disk| Some(sum(bytes, allocated_for(&disk.target)?.min(disk.bytes))))?;
    let capacity = vm.disks.iter().fold(0, |bytes, disk| sum(bytes, disk.bytes));
    (used < capacity).then_some(used)
}

/// Returns the retention count that `vm` has or had. If this site knows none, returns at least `least`, and enough to
/// preserve all recovery points that the site `to` has from an earlier replication.
pub(crate) async fn existing_retention(
    context: &AgentContext,
    vm: VmId,
    to: &Fqdn,
    least: RecoveryPoints,
) -> Result<RecoveryPoints, Refusal> {
    let state = context.node.state();
    let current = state.vm(vm).primary().map(|primary| primary.recovery_points);
    match current.or_else(|| Some(state.vm(vm).former_options()?.recovery_points)) {
        Some(points) => RecoveryPoints::try_from(u64::from(points)),
        None => Ok(count_existing_points(context, vm, to).await?.max(least)),
    }
}

async fn count_existing_points(context: &AgentContext, vm: VmId, to: &Fqdn) -> Result<RecoveryPoints, Refusal> {
    let (node, state) = (&context.node, context.node.state());
    // This site may have been recreated while the other site still has the replica.
    let Some(peer) = state.peers.get(to) else {
        return Ok(RecoveryPoints::default());
    };
    let query = rpc::site(SiteRequest::Rewind(vm, RewindRequest::Holds));
    let mut answer = peers::ask_peer_within(node, peer, &query, LOCATE_DEADLINE).await;
    if answer.is_err() {
        // A timeout does not mean that there are no points. Wait longer if that site confirms that a replica exists.
        match context.senders.locate(to, vm).await {
            Ok(_) => answer = peers::ask_peer_within(node, peer, &query, PLACE_DEADLINE).await,
            Err(why) if is_inconclusive(&why) => return Err(why),
            Err(_) => return Ok(RecoveryPoints::default()),
        }
    }
    match answer.flatten() {
        Ok(SiteAnswer::Rewind(RewindAnswer::Holds(points))) => {
            let is_older = |point: &&HeldPoint| point.holds.iter().any(|hold| hold.reason == HoldReason::RecoveryPoint);
            RecoveryPoints::try_from(points.iter().filter(is_older).take(RECOVERY_POINTS_MAX.into()).count() as u64)
        }
        Err(why) if is_inconclusive(&why) => {
            let message = format!("could not list the VM's existing recovery points at {to}: {}", why.message);
            Err(Refusal::new(why.class, codes::PEER_UNREACHABLE, message)
                .remedy("repeat the command, or add `--recovery-points 24` to `vm enable` to keep all existing points"))
        }
        // The other site has no such replica, or rejects this site. Placement will report a rejection.
        _ => Ok(RecoveryPoints::default()),
    }
}

/// Returns true if `refusal` does not rule out that the other site has a replica.
fn is_inconclusive(refusal: &Refusal) -> bool {
    matches!(refusal.class, Class::Failed | Class::Unreachable)
}

/// Asks the replica site to place the replica of `vm`, and returns its location.
pub(crate) async fn place_replica(
    context: &AgentContext,
    request: &VmEnable,
    vm: &VmSpec,
    images: &[LocalImage],
) -> Result<Location, Refusal> {
    check_limits(&vm.disks)?;
    let max_wait = request.wait_seconds.map_or(Duration::ZERO, WaitSeconds::duration).min(CONFIRM_WAIT_MAX);
    let deadline = Instant::now() + max_wait;
    loop {
        let unreachable = match request_placement(context, request, vm, images).await {
            Err(unreachable) if unreachable.code == codes::BROKER_UNREACHABLE => unreachable,
            answer => return answer,
        };
        // That site answers only once its VM service has registered the replica, which is slow on an overloaded host.
        let Some(location) = locate_replica(context, request, vm).await else { return Err(unreachable) };
        if Instant::now() >= deadline {
            let (to, host) = (&request.to, location.node);
            let message =
                format!("{to} is reachable, but the VM service on {host} did not register the replica in time");
            return Err(Refusal { message, ..unreachable }
                .remedy("check the VM service with `landfall node list` at that site, then try again"));
        }
    }
}

/// Returns where the other site has placed the replica of `vm`, or `None` on any error.
async fn locate_replica(context: &AgentContext, request: &VmEnable, vm: &VmSpec) -> Option<Location> {
    let agents = context.node.state().peers.get(&request.to)?.list.dialled().collect();
    let broker = BrokerClient::new(context.node.calls.clone(), request.to.clone(), agents);
    broker.locate_newest(vm.id, LOCATE_DEADLINE).await.ok()
}

async fn request_placement(
    context: &AgentContext,
    request: &VmEnable,
    vm: &VmSpec,
    images: &[LocalImage],
) -> Result<Location, Refusal> {
    let VmEnable { to, frequency_seconds: frequency, recovery_points, take_over, .. } = request;
    let recovery_points = recovery_points.unwrap_or_default().get();
    let state = context.node.state();
    // The replica at the other replica site of a failed-over or adopted VM still belongs to the VM's former home.
    let is_in_cascade = |cascade: &Cascade| cascade.has_replica_site(to) && state.cap() != Some(&cascade.home);
    if *take_over || state.vm(vm.id).extension().is_some_and(|row| is_in_cascade(&row.cascade)) {
        return context.senders.take_over(to, vm, *frequency, recovery_points).await;
    }
    let peer = state.peers.get(to);
    let (Some(peer), Some(allocated)) = (peer, allocated_bytes(vm, images)) else {
        return context.senders.place(to, vm, *frequency, recovery_points).await;
    };
    let broker = BrokerClient::new(context.node.calls.clone(), to.clone(), peer.list.dialled().collect());
    let (frequency, lineage) = (*frequency, state.vm(vm.id).lineage_for(to));
    let replica = ReplicaRequest { vm: vm.clone(), frequency, recovery_points, instead_of: None, lineage };
    let (location, passed_over) = broker.place_thin(replica, allocated, PLACE_DEADLINE).await?;
    let reasons = passed_over.into_iter().map(|node| PassedOver { node: node.node, reason: node.reason }).collect();
    context.placements.record(&state, vm.id, reasons);
    Ok(location)
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::DiskSpec;

    use super::*;

    fn image(target: &str, allocated: Option<u64>) -> LocalImage {
        let (target, format) = (target.parse().unwrap(), "raw".parse().unwrap());
        LocalImage { target, path: "/disk".to_owned(), format, allocated }
    }

    #[test]
    fn allocated_size_is_reported_only_for_thin_vm_with_known_disk_usage() {
        let disk = |target: &str| DiskSpec { target: target.parse().unwrap(), bytes: 100 };
        let vm = VmSpec {
            id: VmId(uuid::Uuid::from_u128(7)),
            name: "web".parse().unwrap(),
            disks: vec![disk("vda"), disk("vdb")],
            adapters: Vec::new(),
            launch: Default::default(),
        };
        let held = |one, two| allocated_bytes(&vm, &[image("vda", one), image("vdb", two), image("vdc", Some(9))]);
        assert_eq!(held(Some(10), Some(20)), Some(30));
        assert_eq!(held(Some(10), Some(5000)), Some(110), "tables and snapshots are not in the replica");
        assert_eq!((held(Some(100), Some(120)), held(Some(1), None)), (None, None));
        assert_eq!(allocated_bytes(&vm, &[image("vda", Some(1))]), None);

        let images = [image("vda", None), image("vdc", None)];
        let recorded = image_formats(&vm, &images);
        assert_eq!(recorded.keys().map(DiskTarget::as_str).collect::<Vec<_>>(), ["vda"], "replicated disks alone");
    }
}
