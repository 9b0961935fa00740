//! Detects a *takeover*: the home site has started a VM during its failback, because the recovery site was unreachable.
//! See `store/src/state/vms/operation/split_brain.rs`.

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::SiteChange;
use landfall_store::State;

use crate::node::{Node, network::peers, network::rpc, quorum::confirm};

/// Asks the home site whether it took `vm` over, and commits any change. Does nothing if that site is unreachable.
pub(in crate::failover) async fn query_home_site(node: &Node, vm: VmId) -> Result<(), Refusal> {
    let state = node.state();
    let home = state.vm(vm).peer();
    let Some(home) = home.and_then(|home| state.peers.get(home)).filter(|_| state.vm(vm).may_be_taken_over()) else {
        return Ok(());
    };
    let is_known = state.vm(vm).takeover_at_home().is_some();
    match peers::ask_peer(node, home, &rpc::site(SiteRequest::Takeover { vm, is_believed: is_known })).await {
        Ok(Ok(SiteAnswer::Takeover(at))) if at.is_some() != is_known => commit_takeover(node, &state, vm, at).await,
        _ => Ok(()),
    }
}

/// Commits the time `at` which the home site took `vm` over. `None` clears the takeover.
pub(crate) async fn commit_takeover(
    node: &Node,
    state: &State,
    vm: VmId,
    at: Option<UnixMillis>,
) -> Result<(), Refusal> {
    let Some(run) = state.vm(vm).running() else { return Ok(()) };
    node.proposer.commit_change(SiteChange::TakenOver { vm, failover: run.id, at }).await
}

/// Handles a takeover query from the site `from`. If that site has recorded a takeover (`is_known`), a denial makes it
/// unlock the VM, so this host first catches up with the committed state.
pub(crate) async fn handle_query(node: &Node, from: &Fqdn, vm: VmId, is_known: bool) -> Result<SiteAnswer, Refusal> {
    if is_known && node.state().vm(vm).takeover_here().is_none() {
        confirm::catch_up(node).await?;
    }
    let state = node.state();
    Ok(SiteAnswer::Takeover(state.vm(vm).takeover_here().filter(|_| state.vm(vm).peer() == Some(from))))
}
