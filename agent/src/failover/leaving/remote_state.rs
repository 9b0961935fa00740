//! Whether a VM runs at the other cluster, or could: asked before it is handed over, and for as long as it is there.

use landfall_proto::model::Primary;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::node::{Node, peers, question};

/// Whether a VM runs at the cluster that keeps its replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum There {
    /// It runs.
    Runs,
    /// It does not run, or not yet, and nothing prevents it.
    Off,
    /// This keeps it from running.
    Kept(Refusal),
    /// That cluster's version is older, and cannot say.
    Untold,
    /// No node there answers, or knows.
    Silent,
}

/// Asks the cluster that keeps the replica of a VM whether the VM runs there, or could.
pub async fn ask_there(node: &Node, state: &State, primary: &Primary) -> There {
    let Some(peer) = state.peers.get(&primary.to) else { return There::Silent };
    match peers::first_answer(node, peer, &question::runs(primary.vm.id)).await {
        Ok(Ok(Some(true))) => There::Runs,
        Ok(Ok(Some(false))) => There::Off,
        Ok(Err(refusal)) if refusal.class == Class::NotFound => There::Untold,
        Ok(Err(refusal)) => {
            There::Kept(Refusal { message: format!("at {}: {}", primary.to, refusal.message), ..refusal })
        }
        Ok(_) | Err(_) => There::Silent,
    }
}
