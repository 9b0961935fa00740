//! Copies the kept and labelled recovery points of a VM's former replica into its new replica.
//!
//! When a VM leaves this site again, its new replica is created on the host that last ran it. If that host has no copy
//! of the former replica, it first fetches one. The points then belong to the new replica and expire as usual.

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{PointName, Replica};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::leftover::manifest_of;
use landfall_replica::folder::{Import, Manifest};

use super::destination::CopyClient;
use crate::codes;
use crate::node::Node;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::{Replicas, has_point};

/// How many minutes to retry before giving up on the old points. The VM is unprotected meanwhile, which matters more.
const RETRY_MINUTES: u64 = 3;

/// Returns the kept, labelled and held points of `vm`, which this site must retain.
fn retained_points(node: &Node, vm: VmId) -> Vec<PointName> {
    let state = node.state();
    let kept = state.vm(vm).kept_points().map(|(sequence, kept)| PointName { sequence, root: kept.root });
    let now = node.retention_clock.now();
    let held = state.vm(vm).change_holds(now).into_iter().map(|hold| hold.point);
    kept.chain(state.vm(vm).labels(now).map(|label| label.point)).chain(held).collect()
}

/// Replaces this host's folder of `replica` with that of another host that has more of the retained points.
pub(crate) async fn fetch_kept_points(replicas: &Replicas, replica: &Replica) -> Result<(), Refusal> {
    let node = replicas.node();
    let vm = replica.vm.id;
    let state = node.state();
    let mut failure = None;
    for host in state.cluster.members.values().filter(|member| !member.witness && member.id != node.me) {
        let folder = replicas.folder(&replica.storage, vm)?;
        let local = blocking(move || Ok(manifest_of(&folder, vm))).await?;
        let (present, missing): (Vec<_>, Vec<_>) = retained_points(node, vm)
            .into_iter()
            .partition(|point| local.as_ref().is_some_and(|local| has_point(local, point)));
        if missing.is_empty() {
            return Ok(());
        }
        let is_better = |remote: &Manifest| {
            present.iter().all(|point| has_point(remote, point)) && missing.iter().any(|point| has_point(remote, point))
        };
        match copy_from(replicas, replica, host.id, is_better).await {
            Ok(Some(copied)) if missing.iter().all(|point| has_point(&copied, point)) => return Ok(()),
            Err(why) if why.code != codes::NO_POINT => failure = Some((&host.node, why)),
            _ => {}
        }
        super::discard_import(replicas, replica).await;
    }
    let Some((host, why)) = failure else { return Ok(()) };
    let message =
        format!("the retained recovery points of {} cannot be copied from {host}: {}", replica.vm.name, why.message);
    if node.outside.clock.wall().0.abs_diff(replica.created_at.0) < RETRY_MINUTES * node.config.testing.minute_ms() {
        return Err(Refusal::new(Class::Unreachable, codes::RETURNING, message));
    }
    node.events.record(
        Happening::warning(
            "kept_points_missing",
            format!("{message}. The VM's new replica starts without them; check {host} with `landfall node list`"),
        )
        .vm(vm),
    );
    Ok(())
}

/// Copies the replica from `host` if `is_better` accepts its manifest, and in that case returns the manifest.
async fn copy_from(
    replicas: &Replicas,
    replica: &Replica,
    host: MemberId,
    is_better: impl Fn(&Manifest) -> bool,
) -> Result<Option<Manifest>, Refusal> {
    let vm = replica.vm.id;
    let mut copy = CopyClient::open(replicas, replica, host).await?;
    let listing = copy.list_files(false).await?;
    let remote = copy.fetch_manifest(&listing).await?;
    if !is_better(&remote) {
        return Ok(None);
    }
    let folder = replicas.folder(&replica.storage, vm)?;
    let import = copy.run_with_keepalive(move || Import::begin(&folder, vm, listing)).await?;
    let import = copy.skip_holes(import).await?;
    let mut import = copy.fetch_missing(import).await?;
    let import = copy.run_with_keepalive(move || import.check().map(|_| import)).await?;
    replicas.while_closed(vm, move || import.finish()).await.map(|_| Some(remote))
}
