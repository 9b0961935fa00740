//! Queries whether a VM runs, or could run, at the other site. Used before a handover and while the VM is away.

use landfall_proto::model::Primary;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::node::{Node, network::peers, network::rpc};

/// The state of a VM at its replica site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemoteState {
    /// The VM is running.
    Runs,
    /// The VM is not running, but nothing prevents it from starting.
    Off,
    /// The given error keeps the VM from running.
    Kept(Refusal),
    /// The site does not know the VM.
    Untold,
    /// The site is unreachable, or does not know the state.
    Silent,
}

/// Asks the replica site of `primary` whether the VM is running there, or could.
pub async fn query_remote_state(node: &Node, state: &State, primary: &Primary) -> RemoteState {
    let Some(peer) = state.peers.get(&primary.to) else { return RemoteState::Silent };
    match peers::ask_peer(node, peer, &rpc::runs(primary.vm.id)).await {
        Ok(Ok(Some(true))) => RemoteState::Runs,
        Ok(Ok(Some(false))) => RemoteState::Off,
        Ok(Err(refusal)) if refusal.class == Class::NotFound => RemoteState::Untold,
        Ok(Err(refusal)) => {
            RemoteState::Kept(Refusal { message: format!("at {}: {}", primary.to, refusal.message), ..refusal })
        }
        Ok(_) | Err(_) => RemoteState::Silent,
    }
}
