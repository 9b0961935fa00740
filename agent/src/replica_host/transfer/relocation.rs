//! Moves this node's copies of replicas to another storage location, as `vm move --storage` has requested.
//!
//! The switch is decided on disk (see [`Relocation`]), and the commit only reports it. Neither replication nor a
//! failover therefore waits for a quorum, and a commit with an unknown outcome is simply repeated. The old files are
//! deleted after the commit.

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{Fqdn, StorageName, VmId};
use landfall_proto::model::{Replica, StorageStep};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::evidence;
use landfall_replica::folder::Import;
use landfall_replica::folder::relocation::{Relocation, RelocationStep, clean_up, has_arrived};
use landfall_replica::folder::removal::VmFolder;
use landfall_replica::image::durable;
use landfall_replica::image::space::{self, Reservation};
use landfall_store::State;
use tokio::time::{Instant, sleep};

use super::IO_TIMEOUT;
use crate::codes;
use crate::decide::replica_host::reserve::reserve_bytes;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, members::member_view};
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::stored::size_of;

/// How often the worker runs when the committed state has not changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often to look for files that a move left behind when the agent stopped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// How often to check whether a replica is idle. Short, so that most of the pause between two change sets remains.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of passes before a move fails. Each pins one more recovery point, and a replica has a limited number.
const PASSES_MAX: u32 = 12;

/// Starts the worker that moves replicas between this node's storage locations.
pub(super) fn start(replicas: &Replicas) {
    let wake = Wake::on_commit(CHECK_INTERVAL).only_if(|state| !state.vms.replicas.is_empty());
    replicas
        .node()
        .start_worker("storage-moves", wake, replicas, |replicas, swept_at| Box::pin(advance(replicas, swept_at)));
}

async fn advance(replicas: &Replicas, swept_at: &mut Option<Instant>) -> Result<(), Refusal> {
    let state = replicas.node().state();
    let moves: Vec<(Replica, StorageName)> = state
        .vms
        .replicas
        .values()
        .filter_map(|replica| Some((replica.clone(), pending_destination(replicas, &state, replica.vm.id)?)))
        .collect();
    // Adopt before copying anything, because such a replica is unusable until then.
    for (replica, to) in &moves {
        adopt_if_arrived(replicas, replica, to).await?;
    }
    commit_locations(replicas).await?;
    if let Some((replica, to)) = moves.iter().find(|(replica, to)| may_copy(replicas, replica.vm.id, to)) {
        Box::pin(relocate(replicas, replica, to)).await?;
        commit_locations(replicas).await?;
    }
    end_complete_moves(replicas).await?;
    if swept_at.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL) {
        *swept_at = Some(Instant::now());
        for replica in state.vms.replicas.values() {
            remove_leftovers(replicas, replica.vm.id).await?;
        }
    }
    Ok(())
}

/// Returns the location to which this node has yet to move its copy of the replica of `vm`.
fn pending_destination(replicas: &Replicas, state: &State, vm: VmId) -> Option<StorageName> {
    let me = replicas.node().me;
    let row = state.vm(vm).storage_move()?;
    let replica = state.vm(vm).replica()?;
    let has_arrived = replicas.locations.location(&replica.storage, vm) == row.to;
    (replica.is_kept_at(me) && !has_arrived && !row.failures.contains_key(&me)).then(|| row.to.clone())
}

/// Returns true if the move to `to` is still wanted, and no failover or test takes precedence.
fn may_copy(replicas: &Replicas, vm: VmId, to: &StorageName) -> bool {
    let state = replicas.node().state();
    let record = state.vm(vm);
    let is_rebuilt = record.replica().is_some_and(|replica| replica.seeding.is_some());
    pending_destination(replicas, &state, vm).as_ref() == Some(to)
        && !(record.is_pinned() || record.test().is_some() || is_rebuilt)
}

/// Uses the files in `to` if the replica is there already: an operator has moved it, or the agent stopped after the
/// switch.
async fn adopt_if_arrived(replicas: &Replicas, replica: &Replica, to: &StorageName) -> Result<(), Refusal> {
    let vm = replica.vm.id;
    let Ok(folder) = replicas.locations.folder_in(to, vm) else { return Ok(()) };
    let from = replicas.folder(&replica.storage, vm).ok();
    if blocking(move || Ok(has_arrived(from.as_deref(), &folder, vm))).await? {
        replicas.locations.set_location(vm, to.clone());
        replicas.close(vm).await;
    }
    Ok(())
}

/// Commits `step`, and waits until this node has applied it.
async fn commit(node: &Node, vm: VmId, step: StorageStep) -> Result<(), Refusal> {
    let proposer = &node.proposer;
    let (_, position) = proposer.commit(step.command(vm)).await?;
    proposer.wait_applied(position, Instant::now() + IO_TIMEOUT).await.map(drop)
}

/// Makes the next replica of `vm` from `primary` use that site's location, if no host has the location of the VM's earlier
/// replica any more.
pub(crate) async fn forget_removed_location(node: &Node, primary: &Fqdn, vm: VmId) -> Result<(), Refusal> {
    let state = node.state();
    let (usual, earlier) = (state.site().permit(primary)?.storage, state.vm(vm).permit_for(primary)?.storage);
    if earlier == usual || state.vm(vm).replica().is_some() {
        return Ok(());
    }
    // A host that reports no location is down or starting.
    let hosts = member_view::placement_candidates(node, vm).into_iter();
    let locations: Vec<StorageName> = hosts.flat_map(|host| host.locations).map(|location| location.name).collect();
    if !locations.is_empty() && !locations.contains(&earlier) {
        commit(node, vm, StorageStep::Request(usual)).await?;
    }
    Ok(())
}

/// Commits the new location of each replica that has switched, and then deletes its old files.
async fn commit_locations(replicas: &Replicas) -> Result<(), Refusal> {
    let node = replicas.node();
    let uncommitted = replicas.locations.uncommitted.lock().clone();
    for (vm, storage) in uncommitted {
        let name = node.state().vm(vm).replica().map(|replica| replica.vm.name.clone());
        if let Some(name) = name {
            commit(node, vm, StorageStep::Arrived(node.me, storage.clone())).await?;
            let message = format!("the replica of {name} is now in the storage location '{storage}' on this host");
            node.events.record(Happening::info("storage_moved", message).vm(vm).node(&node.name));
        }
        replicas.locations.uncommitted.lock().remove(&vm);
        remove_leftovers(replicas, vm).await?;
    }
    Ok(())
}

/// Ends the moves that became complete without an arrival, for example because a host has lost its copy.
async fn end_complete_moves(replicas: &Replicas) -> Result<(), Refusal> {
    let node = replicas.node();
    let state = node.state();
    for replica in state.vms.replicas.values().filter(|replica| replica.receiver() == node.me) {
        let vm = replica.vm.id;
        if state.vm(vm).storage_move().is_some_and(|row| row.is_complete(state.vm(vm), replica)) {
            commit(node, vm, StorageStep::Arrived(node.me, replicas.locations.location(&replica.storage, vm))).await?;
        }
    }
    Ok(())
}

/// Deletes what moves have left in other locations. The location of the replica of `vm` must be committed.
async fn remove_leftovers(replicas: &Replicas, vm: VmId) -> Result<(), Refusal> {
    let state = replicas.node().state();
    let current = state.vm(vm).replica().and_then(|replica| replicas.folder(&replica.storage, vm).ok());
    let Some(current) = current else { return Ok(()) };
    let mut others = replicas.locations.candidate_folders(vm);
    others.retain(|(_, folder)| *folder != current);
    if others.is_empty() {
        return Ok(());
    }
    blocking(move || others.iter().try_for_each(|(_, other)| clean_up(&current, other, vm))).await
}

/// Makes one attempt to move `replica`. Unless it succeeds, its copy is deleted.
async fn relocate(replicas: &Replicas, replica: &Replica, to: &StorageName) -> Result<(), Refusal> {
    let node = replicas.node();
    let vm = replica.vm.id;
    let outcome = copy_and_switch(replicas, replica, to).await;
    if replicas.locations.location(&replica.storage, vm) == *to {
        return Ok(());
    }
    let mut cleaned = remove_leftovers(replicas, vm).await;
    if let Ok(folder) = replicas.locations.folder_in(to, vm) {
        cleaned = blocking(move || Import::discard(&folder, vm)).await.and(cleaned);
    }
    // If something else has replaced the files, the next attempt starts over.
    let is_final = |why: &Refusal| Code::of(why) != Some(Code::NotListed) && may_copy(replicas, vm, to);
    if let Some(why) = outcome.err().filter(is_final) {
        let reason = match why.remedy.as_ref().filter(|_| why.code != Code::DiskFull.word()) {
            Some(remedy) => format!("{} ({remedy})", why.message),
            None => why.message.clone(),
        };
        let message = format!(
            "the replica of {} was not moved on this host: {reason}; to try again, run `landfall vm move {vm} \
             --storage {to}`",
            replica.vm.name
        );
        commit(node, vm, StorageStep::Failed { host: node.me, location: to.clone(), reason }).await?;
        node.events.record(Happening::warning("storage_move_failed", message).vm(vm).node(&node.name));
    }
    cleaned
}

/// Copies `replica` in passes and switches its store. Returns early if the move is cancelled or has to give way.
async fn copy_and_switch(replicas: &Replicas, replica: &Replica, to: &StorageName) -> Result<(), Refusal> {
    let vm = replica.vm.id;
    let folder = replicas.locations.folder_in(to, vm)?;
    remove_leftovers(replicas, vm).await?;
    let shared = replicas.store(replica).await?;
    let mut space = Space::reserve(replicas, replicas.folder(&replica.storage, vm)?, &folder).await?;
    refuse_used_files(replicas, replica).await?;
    let mut store = shared.lock_owned().await;
    let mut relocation = blocking(move || Relocation::begin(&mut store, &folder)).await?;
    for _ in 0..PASSES_MAX {
        let mut has_more = true;
        while has_more && may_copy(replicas, vm, to) {
            (relocation, space, has_more) = blocking(move || {
                let written = relocation.copy_some()?;
                space.consume(written.unwrap_or_default())?;
                Ok((relocation, space, written.is_some()))
            })
            .await?;
        }
        let Some(next) = end_pass(replicas, replica, to, relocation).await? else { return Ok(()) };
        relocation = next;
    }
    Err(Refusal::new(Class::Failed, codes::COPY_BEHIND, "the replica changes faster than it can be copied")
        .remedy(format!("run `landfall vm pause {vm}` for the duration of the move")))
}

/// Waits until the replica is idle, then switches or begins the next pass. Returns `None` if no pass follows.
async fn end_pass(
    replicas: &Replicas,
    replica: &Replica,
    to: &StorageName,
    mut relocation: Relocation,
) -> Result<Option<Relocation>, Refusal> {
    let vm = replica.vm.id;
    while may_copy(replicas, vm, to) {
        let mut store = replicas.store(replica).await?.lock_owned().await;
        let (this, target) = (replicas.clone(), to.clone());
        let step;
        (relocation, store, step) = blocking(move || {
            // Check again under the lock: a failover that is committed later finds the store in its new folder.
            let is_idle = may_copy(&this, vm, &target) && !this.has_readers(vm);
            let step = if is_idle { relocation.next_step(&store)? } else { RelocationStep::Wait };
            if step == RelocationStep::NextPass {
                relocation.next_pass(&mut store)?;
            }
            Ok((relocation, store, step))
        })
        .await?;
        match step {
            RelocationStep::Wait => drop(store),
            RelocationStep::NextPass => return Ok(Some(relocation)),
            RelocationStep::Switch => {
                refuse_used_files(replicas, replica).await?;
                let (this, replica, to) = (replicas.clone(), replica.clone(), to.clone());
                return blocking(move || {
                    if may_copy(&this, vm, &to) && !this.has_readers(vm) {
                        relocation.switch(&mut store)?;
                        this.record_switch(&replica, to, &mut store);
                    }
                    Ok(None)
                })
                .await;
            }
        }
        sleep(IDLE_POLL_INTERVAL).await;
    }
    Ok(None)
}

/// Fails if a VM on this host uses a file of `replica`, such as the image of a branch. The move would delete it (R15).
async fn refuse_used_files(replicas: &Replicas, replica: &Replica) -> Result<(), Refusal> {
    let folder = replicas.folder(&replica.storage, replica.vm.id)?;
    let mut found = blocking(move || VmFolder::find(&folder)).await?;
    found.retain(|folder| !folder.is_replaced);
    replicas.discarded_folders(replica.vm.id, found).await.map(drop).map_err(|why| match why.code.as_str() {
        evidence::IN_USE => why.remedy("undefine that VM, or give it a copy of the image"),
        _ => why,
    })
}

/// The disk space for a move at its destination.
struct Space {
    reservation: Reservation,
    /// The reserve for failovers, which a move may not use.
    keep_free: u64,
}

impl Space {
    /// Reserves the size of the folder `from` for the folder `to`, so that a move that cannot fit fails at once.
    async fn reserve(replicas: &Replicas, from: PathBuf, to: &Path) -> Result<Self, Refusal> {
        let state = replicas.node().state();
        let location = durable::folder_of(to).to_owned();
        blocking(move || {
            // A missing location is probably not mounted, so it must not be created.
            std::fs::metadata(&location).map_err(|error| durable::fault("open", &location, &error))?;
            let keep_free = reserve_bytes(&state.resolved_settings(), space::balance(&location)?.total);
            let mut reservation = space::reserve(&location, "the replica", 0)?;
            reservation.resize(size_of(&from), keep_free)?;
            Ok(Self { reservation, keep_free })
        })
        .await
    }

    /// Records that `bytes` were written. Fails if the rest no longer fits. Performs blocking I/O.
    fn consume(&mut self, bytes: u64) -> Result<(), Refusal> {
        self.reservation.written(bytes);
        self.reservation.resize(self.reservation.bytes().max(1), self.keep_free)
    }
}
