//! Copies a replica's files to another node of the cluster, either to move the replica or to add a second copy.
//!
//! The committed state names the destination. It copies and verifies every point that it lacks while replication
//! continues. The source then stops accepting changes, and the destination copies and verifies the rest. Finally, the
//! source commits that the destination is in sync and, for a move, that it is the new replica host (invariant R13).
//!
//! No data can be acknowledged that the destination lacks. While the outcome of a move is unknown, the source
//! acknowledges nothing. While a node is joining the in-sync set, the source treats it as a member
//! ([`PendingCopies`](crate::replica_host::copies::PendingCopies)).

mod destination;
pub(crate) mod former_points;
pub(crate) mod relocation;
mod source;

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, Position, VmId};
use landfall_proto::model::{Command, Replica};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::{Import, leftover, settle_replacements};
use tokio::time::sleep;

pub use self::source::{CopyParams, serve_copy};
use crate::node::Node;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::Replicas;

/// How often the workers look for pending transfers when the committed state has not changed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The timeout for opening a stream and for each message. Allows for reading 512 KiB from a busy disk.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of attempts before a transfer is aborted. Repeated failures need an operator's attention.
const ATTEMPTS_MAX: u32 = 3;

/// The delay between attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The reason why a node copies a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// To become the replica host. An operator or a drain is waiting for the move.
    Hold,
    /// To join the in-sync set as a second copy, which is not urgent.
    Join,
}

impl Purpose {
    /// Returns true if `me` is assigned to copy `replica` for this purpose.
    fn is_assigned(self, replica: &Replica, me: MemberId) -> bool {
        let is_destination = replica.handover.as_ref().is_some_and(|handover| handover.to == me);
        match self {
            Self::Hold => is_destination && replica.host != me,
            Self::Join => replica.joiner.is_some_and(|joiner| joiner.member == me),
        }
    }
}

/// Starts the workers that copy replicas to this node. Moves have their own worker, so second copies never delay them.
pub async fn start(replicas: Replicas) {
    let node = replicas.node();
    remove_stale_imports(node).await;
    relocation::start(&replicas);
    let wake = Wake::on_commit(CHECK_INTERVAL);
    node.start_worker("moves", wake, &replicas, |replicas, failures| {
        Box::pin(copy_next(replicas, Purpose::Hold, failures))
    });
    node.start_worker("copying", wake, &replicas, |replicas, failures| {
        Box::pin(copy_next(replicas, Purpose::Join, failures))
    });
}

/// Deletes the partial copies that were in progress when the agent last exited.
async fn remove_stale_imports(node: &Node) {
    for location in &node.config.storage {
        let path = location.path.clone();
        let clean_up = move || settle_replacements(&path).and(leftover::clear(&path, leftover::IMPORT));
        if let Err(refusal) = blocking(clean_up).await {
            tracing::warn!(location = %location.name, %refusal, "failed to clean up an incomplete copy of a replica");
        }
    }
}

/// Copies the next replica that this node is assigned to copy for `purpose`, if any.
async fn copy_next(replicas: &Replicas, purpose: Purpose, failures: &mut BTreeMap<(VmId, Position), FailedAttempts>) {
    let node = replicas.node();
    let state = node.state();
    // Pick the replica with the fewest failures, so that a failing replica does not starve the others.
    let failure_count = |replica: &&Replica| {
        let assigned_at = replica.copying_since(node.me).unwrap_or_default();
        failures.get(&(replica.vm.id, assigned_at)).map_or(0, |tries| tries.count)
    };
    let next =
        state.vms.replicas.values().filter(|replica| purpose.is_assigned(replica, node.me)).min_by_key(failure_count);
    let Some(replica) = next.cloned() else {
        failures.clear();
        return;
    };
    let assigned_at = replica.copying_since(node.me).unwrap_or_default();
    let history = failures.get(&(replica.vm.id, assigned_at)).copied().unwrap_or_default();
    let transfer = destination::IncomingTransfer {
        node,
        replicas,
        replica: &replica,
        purpose,
        from_scratch: history.from_scratch,
    };
    if let Err(refusal) = Box::pin(transfer.run()).await {
        discard_import(replicas, &replica).await;
        let (count, from_scratch) = (history.count + 1, history.from_scratch || suggests_bad_files(&refusal));
        failures.insert((replica.vm.id, assigned_at), FailedAttempts { count, from_scratch });
        tracing::warn!(vm = %replica.vm.name, %refusal, tries = count, "copying a replica here failed");
        if count >= ATTEMPTS_MAX {
            abort_transfer(node, &replica, purpose, &refusal).await;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// The failed attempts of one transfer.
#[derive(Clone, Copy, Debug, Default)]
struct FailedAttempts {
    count: u32,
    /// True if the next attempt must not reuse local files.
    from_scratch: bool,
}

/// Returns true if reusing local files may have caused the error, in which case the next attempt ignores them.
fn suggests_bad_files(refusal: &Refusal) -> bool {
    let is_transient = matches!(
        Code::of(refusal),
        Some(Code::ReplicaInUse | Code::StaleEpoch | Code::NotListed | Code::StagedPending)
    );
    refusal.class != Class::Unreachable && !is_transient
}

/// Deletes the partial copy of a failed attempt. A retry, if there is one, starts over.
async fn discard_import(replicas: &Replicas, replica: &Replica) {
    let (Ok(folder), vm) = (replicas.folder(&replica.storage, replica.vm.id), replica.vm.id) else { return };
    if let Err(refusal) = blocking(move || Import::discard(&folder, vm)).await {
        tracing::warn!(%vm, %refusal, "failed to clean up an incomplete copy of a replica");
    }
}

async fn abort_transfer(node: &Node, replica: &Replica, purpose: Purpose, refusal: &Refusal) {
    let (vm, epoch, name) = (replica.vm.id, replica.epoch, &replica.vm.name);
    let (command, kind, operation) = match purpose {
        Purpose::Hold => (Command::Handover { vm, epoch, to: None }, "handover_given_up", "hand-over"),
        Purpose::Join => (Command::Leave { vm, epoch, member: node.me }, "copy_given_up", "copy"),
    };
    if node.proposer.commit(command).await.is_ok() {
        let next_step = match purpose {
            Purpose::Hold => "the replica stays on its current host, so fix the cause and move it again",
            Purpose::Join => "Landfall tries again later, on this host or another",
        };
        let message = format!(
            "the {operation} of the replica of {name} to this host was aborted after repeated failures: {refusal}; \
             {next_step}"
        );
        node.events.record(Happening::warning(kind, message).vm(vm).node(&node.name));
    }
}
