//! Enables replication to a site that still has an old copy of the VM from before a failover. That copy becomes the
//! replica.

use std::time::Duration;

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::broker::Location;
use landfall_proto::model::{Action, OldCopy};
use landfall_proto::{Code, Refusal};
use landfall_store::state::NO_PRIMARY;
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::node::{Node, network::peers, network::rpc};
use crate::vms::context::AgentContext;

/// How long the other site may take to block its stopped old copy from starting and to give up the right to run it.
const YIELD_DEADLINE: Duration = Duration::from_secs(10);
/// How often the other site is polled while it gives up its old copy.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Another site's response to a request to store the replica of a VM that is not yet replicated to it.
pub(crate) struct ReplicaSiteCheck {
    /// True if the site has an old copy, which becomes the replica.
    pub(crate) has_old_copy: bool,
    pub(crate) blockers: Vec<Refusal>,
}

impl ReplicaSiteCheck {
    /// Interprets the `blockers` that the site returned. `NO_PRIMARY` only means that it has no old copy.
    pub(crate) fn from_blockers(mut blockers: Vec<Refusal>) -> Self {
        let has_old_copy = blockers.iter().all(|blocker| blocker.code != NO_PRIMARY);
        blockers.retain(|blocker| blocker.code != NO_PRIMARY);
        Self { has_old_copy, blockers }
    }
}

/// Asks the site `to` to turn its old copy of the adopted `vm` into the replica. Returns `None` if it has no old copy.
pub(super) async fn convert_to_replica(
    context: &AgentContext,
    vm: VmId,
    to: &Fqdn,
) -> Result<Option<Location>, Refusal> {
    let state = context.node.state();
    let Some(old_copy) = state.vm(vm).old_copy_at(to).filter(|_| state.vm(vm).is_detached()) else { return Ok(None) };
    let ReplicaSiteCheck { has_old_copy, blockers } =
        retry_until_yielded(|| request_conversion(&context.node, vm, &old_copy)).await?;
    match blockers.into_iter().next() {
        _ if !has_old_copy => Ok(None),
        None => context.senders.locate_newest(to, vm).await.map(Some),
        Some(blocker) => Err(remote_blocker_error(blocker, vm, to)),
    }
}

/// Repeats `ask` while the other site is still giving up an old copy that is off.
pub(crate) async fn retry_until_yielded<F>(ask: impl Fn() -> F) -> Result<ReplicaSiteCheck, Refusal>
where
    F: Future<Output = Result<ReplicaSiteCheck, Refusal>>,
{
    let deadline = Instant::now() + YIELD_DEADLINE;
    loop {
        let check = ask().await?;
        let is_yielding = check.has_old_copy && check.blockers.first().and_then(Code::of) == Some(Code::NotYielded);
        if !is_yielding || Instant::now() >= deadline {
            return Ok(check);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn request_conversion(node: &Node, vm: VmId, old: &OldCopy) -> Result<ReplicaSiteCheck, Refusal> {
    let state = node.state();
    let peer = state.peers.get(&old.site).ok_or_else(|| Refusal::not_found("peer", old.site.as_str()))?;
    let query = rpc::reverse(vm, old.back, old.parent, false);
    Ok(ReplicaSiteCheck::from_blockers(peers::ask_peer(node, peer, &query).await??))
}

/// Names the remote site in `blocker`. Also replaces advice to resolve at this site, which is impossible for an adopted
/// VM because it has no failover record.
fn remote_blocker_error(blocker: Refusal, vm: VmId, to: &Fqdn) -> Refusal {
    let needs_resolve = blocker.code == codes::PRIMARY_RUNS || Code::of(&blocker) == Some(Code::NotYielded);
    let blocker = Refusal { message: format!("at {to}: {}", blocker.message), ..blocker };
    if !needs_resolve {
        return blocker;
    }
    let resolve = Action::KeepThere.of(vm).wait().at(to);
    blocker.remedy(format!("stop the VM's old copy with {resolve}, then repeat this command"))
}
