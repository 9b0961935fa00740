//! Copying a replica from its holder to another node of the cluster, files and all: to hold it there, or to have one
//! more copy of it.
//!
//! The committed state names this node to copy the replica. It copies and checks every point that it lacks, while the
//! holder keeps accepting change sets. Then the holder accepts nothing new, and this node copies and checks the rest
//! and reports that it is complete. The holder commits that the other node has every acknowledged byte, and for a
//! transfer, that it is the new holder (R13). While the outcome of a transfer is unknown, the holder acknowledges
//! nothing. It waits for a node that joins the in-sync set as for a member ([`Pending`](crate::replica_host::copies::Pending)).
//! So nothing can be acknowledged that the other node lacks.

pub(crate) mod former;
mod give;
mod take;

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, Position, VmId};
use landfall_proto::model::{Command, Replica};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::{Import, leftover};
use tokio::time::sleep;

pub use self::give::{CopyOrder, give};
use crate::node::Node;
use crate::node::blocking::blocking;
use crate::node::workers::Wake;
use crate::replica_host::replicas::Replicas;

/// How often transfers are checked although no change was reported.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long the other side may take to open, answer or ask: reading 512 KiB from a busy disk fits.
const STALL: Duration = Duration::from_secs(30);

/// Tries of one transfer before it is given up: more means a fault that an operator must see.
const TRIES_MAX: u32 = 3;

/// The pause between two tries.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// What a node copies a replica for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// To hold it: somebody waits for that.
    Hold,
    /// To have one more copy of it, which may take as long as it takes.
    Join,
}

impl Purpose {
    /// Whether `replica` is to be copied to `me` for this.
    fn wants(self, replica: &Replica, me: MemberId) -> bool {
        let handed = replica.handover.as_ref().is_some_and(|handover| handover.to == me);
        match self {
            Self::Hold => handed && replica.holder != me,
            Self::Join => replica.joiner.is_some_and(|joiner| joiner.member == me),
        }
    }
}

/// Has the replicas copied that are assigned to this node. A transfer of the holder's role never waits for an additional copy.
pub async fn start(replicas: Replicas) {
    let node = replicas.node();
    clear(node).await;
    let wake = Wake::on_commit(CHECK_INTERVAL);
    node.start_worker("moves", wake, &replicas, |replicas, failures| {
        Box::pin(copy_next(replicas, Purpose::Hold, failures))
    });
    node.start_worker("copying", wake, &replicas, |replicas, failures| {
        Box::pin(copy_next(replicas, Purpose::Join, failures))
    });
}

/// Removes the remains of copies that the agent's last exit interrupted.
async fn clear(node: &Node) {
    for location in &node.config.storage {
        let path = location.path.clone();
        if let Err(refusal) = blocking(move || leftover::clear(&path, leftover::IMPORT)).await {
            tracing::warn!(location = %location.name, %refusal, "failed to clean up an incomplete copy of a replica");
        }
    }
}

/// Copies one of the replicas that are to be copied to this node for `purpose`.
async fn copy_next(replicas: &Replicas, purpose: Purpose, failures: &mut BTreeMap<(VmId, Position), Tries>) {
    let node = replicas.node();
    let now = node.state();
    // The one with the fewest failures: one that cannot be copied must not keep others from it.
    let tried = |replica: &&Replica| {
        let begun = replica.copying_since(node.me).unwrap_or_default();
        failures.get(&(replica.vm.id, begun)).map_or(0, |tries| tries.count)
    };
    let wanted = now.replicas.values().filter(|replica| purpose.wants(replica, node.me)).min_by_key(tried);
    let Some(replica) = wanted.cloned() else {
        failures.clear();
        return;
    };
    let begun = replica.copying_since(node.me).unwrap_or_default();
    let before = failures.get(&(replica.vm.id, begun)).copied().unwrap_or_default();
    let copying = take::Copying { node, replicas, replica: &replica, purpose, anew: before.anew };
    if let Err(refusal) = Box::pin(copying.take()).await {
        discard(replicas, &replica).await;
        let (count, anew) = (before.count + 1, before.anew || blames_files(&refusal));
        failures.insert((replica.vm.id, begun), Tries { count, anew });
        tracing::warn!(vm = %replica.vm.name, %refusal, tries = count, "copying a replica here failed");
        if count >= TRIES_MAX {
            give_up(node, &replica, purpose, &refusal).await;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// The tries of one copy that failed.
#[derive(Clone, Copy, Debug, Default)]
struct Tries {
    count: u32,
    /// The next try reuses no local files.
    anew: bool,
}

/// Whether the existing local files may have caused the failure. Then the next try ignores them.
fn blames_files(refusal: &Refusal) -> bool {
    let passes = matches!(
        Code::of(refusal),
        Some(Code::ReplicaInUse | Code::StaleEpoch | Code::NotListed | Code::StagedPending)
    );
    refusal.class != Class::Unreachable && !passes
}

/// Removes what a try has copied: the next one begins again, and there may be none.
async fn discard(replicas: &Replicas, replica: &Replica) {
    let (Ok(folder), vm) = (replicas.folder(&replica.storage, replica.vm.id), replica.vm.id) else { return };
    if let Err(refusal) = blocking(move || Import::discard(&folder, vm)).await {
        tracing::warn!(%vm, %refusal, "failed to clean up an incomplete copy of a replica");
    }
}

async fn give_up(node: &Node, replica: &Replica, purpose: Purpose, refusal: &Refusal) {
    let (vm, epoch, name) = (replica.vm.id, replica.epoch, &replica.vm.name);
    let (command, kind, what) = match purpose {
        Purpose::Hold => (Command::Handover { vm, epoch, to: None }, "handover_given_up", "hand-over"),
        Purpose::Join => (Command::Leave { vm, epoch, member: node.me }, "copy_given_up", "copy"),
    };
    if node.proposer.commit(command).await.is_ok() {
        let message =
            format!("the {what} of the replica of {name} to this host was aborted after repeated failures: {refusal}");
        node.events.record(Happening::warning(kind, message).vm(vm).node(&node.name));
    }
}
