//! Asks the replica sites which VMs they have taken, before a host that has just booted starts any.
//!
//! After a power cut, the other hosts of the site may still be off, so this needs no quorum. A failover that it learns
//! of is saved in a file. The agent commits it before it would lift the bar.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use landfall_proto::Refusal;
use landfall_proto::atomic_file::{self, AfterPowerCut};
use landfall_proto::calls::Calls;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::model::{FailoverStep, Peer, Rival};
use landfall_replica::image::durable::{self, fault};
use landfall_store::State;
use landfall_store::internal::{is_new_bar, is_other_replica_site};
use tokio::time::sleep;

use super::divergence::{commit_peer_step, new_rival};
use crate::node::network::peers::{self, PEER_DEADLINE};
use crate::node::workers::blocking::blocking;
use crate::node::{Node, network::rpc};

/// The pause before a site that has not answered is asked again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How many VMs a site is asked about at a time.
const CONCURRENCY: usize = 32;

/// Blocks the start of a VM on this host. Performs blocking I/O.
pub type Bar<'a> = &'a (dyn Fn(VmId) -> Result<(), Refusal> + Sync);

/// Returns the VMs that `site` may have failed over.
fn vms_at(state: &State, site: &Fqdn) -> Vec<VmId> {
    let is_at_site = |vm: &VmId| state.vm(*vm).peer() == Some(site) || is_other_replica_site(state, *vm, site);
    state.primaries.keys().copied().filter(is_at_site).collect()
}

/// Bars each VM that `state` or one of its replica sites says is taken. Returns when all have answered, which may be never.
pub(crate) async fn bar_taken_vms(calls: &Calls, state: &State, data_dir: &Path, bar: Bar<'_>) {
    let ask_site = async |peer: &Peer| {
        let (site, mut open) = (&peer.list.cap, BTreeSet::from_iter(vms_at(state, &peer.list.cap)));
        open.retain(|vm| !(state.is_locked(*vm) && bar(*vm).is_ok()));
        while !open.is_empty() {
            let ask = async |vm| (vm, peers::try_ask_peer(calls, peer, &rpc::branches(vm), PEER_DEADLINE).await);
            let mut answers = stream::iter(open.clone()).map(ask).buffer_unordered(CONCURRENCY);
            while let Some((vm, Ok(answer))) = answers.next().await {
                open.remove(&vm);
                if let Err(refusal) = answer.and_then(|answer| apply(state, (site, vm), answer, data_dir, bar)) {
                    tracing::warn!(%vm, %site, %refusal, "the VM may start although it is unknown whether it is failed over");
                }
            }
            if !open.is_empty() {
                sleep(RETRY_PAUSE).await;
            }
        }
    };
    join_all(state.peers.values().map(ask_site)).await;
}

fn apply(
    state: &State,
    (site, vm): (&Fqdn, VmId),
    answer: ControlAnswer,
    data_dir: &Path,
    bar: Bar<'_>,
) -> Result<(), Refusal> {
    let rival = match answer {
        ControlAnswer::Branch(Some((id, parent, point))) if is_new_bar(state, vm, site, id) => {
            Some(new_rival(site, id, parent, point))
        }
        // This host was off when its site handed the VM over. A suspect site's word is not enough for that (R17).
        ControlAnswer::HandOff(_) if !state.is_recovered(vm) && state.vm(vm).rival.is_none() => None,
        _ => return Ok(()),
    };
    bar(vm)?;
    tracing::warn!(%vm, "{site} has taken the VM, so it may not start here; run `landfall status`");
    let (Some(rival), path) = (rival, saved_path(data_dir, vm)) else { return Ok(()) };
    let write = |bytes: Vec<u8>| {
        atomic_file::replace([&path, &durable::temporary(&path)], &bytes, 0o600, AfterPowerCut::New, |_| Ok(()))
    };
    serde_json::to_vec(&rival).map_err(Into::into).and_then(write).map_err(|error| fault("write", &path, &error))
}

fn saved_path(data_dir: &Path, vm: VmId) -> PathBuf {
    data_dir.join(format!("failed-over-{vm}.json"))
}

/// Commits the failover of `vm` that this host has learned of at boot, if any. The state must be current.
pub(in crate::failover) async fn commit_saved(node: &Node, vm: VmId) -> Result<(), Refusal> {
    let path = saved_path(&node.config.data_dir, vm);
    let read = path.clone();
    let Some(bytes) = blocking(move || Ok(std::fs::read(read).ok())).await? else { return Ok(()) };
    // The state machine refuses a failover that has ended since, and the other site reports the end of any other.
    if let Ok(rival) = serde_json::from_slice::<Rival>(&bytes)
        && is_new_bar(&node.state(), vm, &rival.from, rival.id)
        && let Err(refusal) = commit_peer_step(node, vm, FailoverStep::Branch(Box::new(rival))).await
        && refusal.is_retryable()
    {
        return Err(refusal);
    }
    blocking(move || durable::remove(&path)).await
}
