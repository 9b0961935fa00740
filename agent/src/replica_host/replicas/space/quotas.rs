//! Enforces the disk space limits of each primary on this node ([`crate::decide::replica_host::share`]).
//!
//! There are three limits: the primary's quota, the space kept free for other primaries, and the failover reserve.
//! Functions that measure or free space perform blocking I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::message::site::StorageRoom;
use landfall_proto::model::Replica;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal, feature};
use landfall_replica::folder::ReplicaStore;
use landfall_replica::image::room::{self, Balance};
use landfall_store::State;
use landfall_vm::config::StorageConfig;
use parking_lot::Mutex;

use super::meter::{STEP_MOST, STEP_PART};
use crate::decide::replica_host::share::{Limit, Room};
use crate::decide::replica_host::{reserve, share};
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::inventory::stored::size_of;
use crate::replica_host::replicas::points::trails::IfTooSmall;

/// How long sessions are rejected after a change set did not fit, unless space is freed. A retry costs bandwidth, but
/// the sender may have a smaller change set by then.
const REFUSED_FOR: Duration = Duration::from_secs(3600);

/// The disk space reserved by this node's sessions, and the replicas that are waiting for space.
#[derive(Clone, Debug, Default)]
pub(in crate::replica_host::replicas) struct Shares {
    /// The reserved bytes per VM. Quotas need this, because the file system's ledger does not track VMs.
    pub(in crate::replica_host::replicas) reserved: Arc<Mutex<BTreeMap<VmId, u64>>>,
    waiting: Arc<Mutex<BTreeMap<VmId, Lack>>>,
    /// Serializes the pruning of rewind journals. A concurrent caller would count logs being deleted, and prune too
    /// much.
    shortening: Arc<Mutex<()>>,
}

#[derive(Clone, Debug)]
struct Lack {
    /// The minimum disk space that the rejected changes need.
    needed: u64,
    since: Time,
    refusal: Refusal,
    /// The fork whose points were pruned to keep the guest running, if that is the cause. Such a shortage never times
    /// out.
    gave_way: Option<u64>,
}

impl Shares {
    /// Returns the error if the replica of `vm` is waiting for disk space.
    pub(in crate::replica_host::replicas) fn lack(&self, vm: VmId) -> Option<Refusal> {
        self.waiting.lock().get(&vm).map(|lack| lack.refusal.clone())
    }

    pub(in crate::replica_host::replicas) fn forget(&self, vm: VmId) {
        self.waiting.lock().remove(&vm);
    }
}

impl Replicas {
    /// Fails if the change set that was last rejected for lack of disk space still does not fit.
    pub(crate) fn check_share(&self, vm: VmId) -> Result<(), Refusal> {
        let Some(lack) = self.shares.waiting.lock().get(&vm).cloned() else { return Ok(()) };
        let state = self.node.state();
        if let Some(replica) = state.replicas.get(&vm).filter(|_| lack.gave_way.is_none()) {
            // Journals were already pruned at the rejection. On a retry, prune newer segments only if that frees
            // enough.
            self.give_way(replica, IfTooSmall::Spare, |_| lack.needed);
        }
        let is_fresh = match lack.gave_way {
            Some(number) => state.fork_of(vm).is_some_and(|fork| fork.number == number),
            None => self.node.outside.clock.now().since(lack.since) < REFUSED_FOR,
        };
        let Some(room) = self.room(vm, Some(lack.needed)).filter(|room| is_fresh && room.bytes < lack.needed) else {
            self.shares.forget(vm);
            return Ok(());
        };
        if lack.gave_way.is_some() {
            return Err(lack.refusal);
        }
        let refusal = self.no_room(vm, lack.needed, &room);
        self.shares.waiting.lock().insert(vm, Lack { refusal: refusal.clone(), ..lack });
        Err(refusal)
    }

    /// Returns true if the replica of `vm` is waiting for disk space.
    pub(crate) fn lacks_room(&self, vm: VmId) -> bool {
        self.shares.lack(vm).is_some()
    }

    pub(in crate::replica_host::replicas) fn record_lack(&self, vm: VmId, needed: u64, room: &Room) -> Refusal {
        let (since, refusal) = (self.node.outside.clock.now(), self.no_room(vm, needed, room));
        self.shares.waiting.lock().insert(vm, Lack { needed, since, refusal: refusal.clone(), gave_way: None });
        self.node.events.record(Happening::warning("replica_waits", refusal.to_string()).vm(vm).node(&self.node.name));
        refusal
    }

    /// Rejects change sets on `fork` until `needed` bytes are free, because new points would only be pruned again.
    pub(in crate::replica_host::replicas) fn record_giving_way(
        &self,
        vm: VmId,
        fork: u64,
        needed: u64,
        refusal: Refusal,
    ) {
        let since = self.node.outside.clock.now();
        self.shares.waiting.lock().insert(vm, Lack { needed, since, refusal, gave_way: Some(fork) });
    }

    fn no_room(&self, vm: VmId, needed: u64, room: &Room) -> Refusal {
        let state = self.node.state();
        match state.replicas.get(&vm).zip(state.cap()) {
            Some((replica, here)) => share::refusal(replica, here.as_str(), needed, room),
            None => Refusal::not_found("replica", &vm.to_string()),
        }
    }

    /// Returns the space available to `vm` under its tightest limit, or `None` if there is no limit. `needed` is the
    /// size of previously rejected changes.
    pub(in crate::replica_host::replicas) fn room(&self, vm: VmId, needed: Option<u64>) -> Option<Room> {
        let state = self.node.state();
        let replica = state.replicas.get(&vm)?;
        if state.makes_own_points(vm) {
            // Quotas limit a primary, so they do not apply to the points that this site creates for a failed-over VM.
            return self.before_reserve(&state, replica);
        }
        let limits = self.within_quota(&state, replica).into_iter().chain(self.beside_others(&state, replica, needed));
        limits.chain(self.before_reserve(&state, replica)).min_by_key(|room| room.bytes)
    }

    /// Prunes rewind journals until `replica` has `wanted(limit)` bytes available under each of its limits.
    pub(in crate::replica_host::replicas) fn give_way(
        &self,
        replica: &Replica,
        if_too_small: IfTooSmall,
        wanted: impl Fn(&Limit) -> u64,
    ) {
        let state = self.node.state();
        if state.rewind_span().is_none() {
            return;
        }
        let _turn = self.shares.shortening.lock();
        let yield_to = |limit: Limit, room: u64, overdrawn: u64| {
            if let lack @ 1.. = wanted(&limit).saturating_sub(room) {
                self.shorten_trails(replica, &limit, lack.saturating_add(overdrawn), if_too_small);
            }
        };
        let of_primary = Some(replica).filter(|_| !state.makes_own_points(replica.vm.id));
        if let Some(Room { bytes, taken, limit: Limit::Quota(quota), .. }) =
            of_primary.and_then(|replica| self.within_quota(&state, replica))
        {
            yield_to(Limit::Quota(quota), bytes, taken.saturating_sub(quota));
        }
        if let Some(room) = of_primary.and_then(|replica| self.beside_others(&state, replica, None)) {
            yield_to(room.limit, room.bytes, 0);
        }
        if let Some(balance) = self.balance(replica) {
            let kept = reserve::of(state.settings_values(), balance.total).max(balance.kept);
            yield_to(Limit::Reserve(kept), balance.leaving(kept), kept.saturating_sub(balance.free));
        }
    }

    /// Returns the total, free and reserved space of the file system that stores `replica`.
    pub(in crate::replica_host::replicas) fn balance(&self, replica: &Replica) -> Option<Balance> {
        room::balance(&self.folder(&replica.storage, replica.vm.id).ok()?).ok()
    }

    /// Returns the space available without using the failover reserve.
    pub(in crate::replica_host::replicas) fn before_reserve(&self, state: &State, replica: &Replica) -> Option<Room> {
        let balance = self.balance(replica)?;
        let kept = reserve::of(state.settings_values(), balance.total).max(balance.kept);
        Some(Room { bytes: balance.leaving(kept), node: self.node.name.clone(), taken: 0, limit: Limit::Reserve(kept) })
    }

    /// Fails if `bytes` more for a second copy would use the failover reserve, even after pruning rewind journals.
    pub(crate) fn check_reserve(&self, replica: &Replica, bytes: u64) -> Result<(), Refusal> {
        let lack = || self.before_reserve(&self.node.state(), replica).filter(|room| room.bytes < bytes);
        if lack().is_none() {
            return Ok(());
        }
        self.give_way(replica, IfTooSmall::Remove, |limit| if matches!(limit, Limit::Reserve(_)) { bytes } else { 0 });
        let loan = self.loan_for_copy(replica);
        let fits = |room: &Room| matches!(room.limit, Limit::Reserve(kept) if self.balance(replica).is_some_and(|balance| balance.leaving(kept.saturating_sub(loan)) >= bytes));
        lack().filter(|room| !fits(room)).map_or(Ok(()), |room| Err(self.no_room(replica.vm.id, bytes, &room)))
    }

    /// Returns the bytes of the failover reserve that a second copy may borrow until running merges free them. Unlike
    /// the replica host, a second copy cannot wait for merges, so it would otherwise have to delete rewind history.
    pub(in crate::replica_host::replicas) fn loan_for_copy(&self, replica: &Replica) -> u64 {
        let state = self.node.state();
        let is_copy = replica.holder != self.node.me && state.rewind_span().is_some();
        let Some(balance) = is_copy.then(|| self.balance(replica)).flatten() else { return 0 };
        self.bytes_being_merged(|other| other.storage == replica.storage)
            .min(reserve::of(state.settings_values(), balance.total) / 2)
    }

    /// Fails if uploading `bytes` of an old copy would exceed its site's quota or use the failover reserve. Prunes
    /// nothing.
    pub(crate) fn check_upload(&self, replica: &Replica, bytes: u64) -> Result<(), Refusal> {
        let state = self.node.state();
        let mut limits = self.within_quota(&state, replica).into_iter().chain(self.before_reserve(&state, replica));
        let Some(room) = limits.find(|room| room.bytes < bytes) else { return Ok(()) };
        let why = self.no_room(replica.vm.id, bytes, &room);
        let message =
            format!("the unreplicated changes in the VM's old copy at the home site cannot be saved: {}", why.message);
        let discard = "to overwrite the old copy without saving it, run `landfall site failback --discard-old-copy`";
        let discard = (state.level_with(&replica.primary) >= feature::RECOVERY).then_some(discard);
        let remedy = discard.into_iter().chain(why.remedy.as_deref()).collect::<Vec<_>>().join("; or ");
        Err(Refusal { class: Class::Refused, message, ..why }.remedy(remedy))
    }

    /// Frees data that a failover of `replica` does not need. Merges overlays, which is slow, only if space is low.
    pub(crate) fn make_room(&self, replica: &Replica, store: &mut ReplicaStore) -> Result<(), Refusal> {
        // After a failover, neither batches nor a partly staged change set can become a recovery point.
        store.drop_parts()?;
        store.partly_staged_bytes().map_or(Ok(()), |_| store.drop_staged())?;
        let is_near = |room: Room| matches!(room.limit, Limit::Reserve(kept) if room.bytes < kept);
        if self.before_reserve(&self.node.state(), replica).is_some_and(is_near)
            && let Err(refusal) = store.fold_superseded()
        {
            tracing::warn!(vm = %replica.vm.id, %refusal, "superseded data could not be freed");
        }
        Ok(())
    }

    /// Returns the free space and failover reserve of each storage location that can be measured.
    pub(crate) fn storage_rooms(&self) -> Vec<StorageRoom> {
        let state = self.node.state();
        let measure = |at: &StorageConfig| {
            let Balance { free, total, .. } = room::balance(&at.path).ok().filter(|_| at.path.exists())?;
            Some(StorageRoom { storage: at.name.clone(), free, reserve: reserve::of(state.settings_values(), total) })
        };
        self.node.config.storage.iter().filter_map(measure).collect()
    }

    /// Returns the remaining quota on the fullest node that stores `replica`. The replica host enforces the quota on
    /// behalf of the second copies.
    fn within_quota(&self, state: &State, replica: &Replica) -> Option<Room> {
        let quota = state.allowance(&replica.primary).quota.0?;
        let mut taken: BTreeMap<MemberId, u64> = keepers(replica).map(|member| (member, 0)).collect();
        for one in state.replicas.values().filter(|one| one.primary == replica.primary) {
            let bytes = self.taken_by(one);
            for (_, sum) in taken.iter_mut().filter(|(member, _)| keepers(one).any(|keeper| keeper == **member)) {
                *sum = sum.saturating_add(bytes);
            }
        }
        let (member, taken) = taken.into_iter().max_by_key(|(_, taken)| *taken)?;
        let node = state.members.get(&member).map_or(&self.node.name, |member| &member.node).clone();
        Some(Room { bytes: quota.saturating_sub(taken), node, taken, limit: Limit::Quota(quota) })
    }

    /// Returns the space available after leaving enough for the next change sets of other primaries at the same storage
    /// location, or `None` if this limit does not apply.
    fn beside_others(&self, state: &State, replica: &Replica, needed: Option<u64>) -> Option<Room> {
        let beside =
            || state.replicas.values().filter(|one| one.storage == replica.storage && one.is_kept_at(self.node.me));
        let others = beside().filter(|one| one.primary != replica.primary).count();
        if others == 0 {
            return None;
        }
        let balance = self.balance(replica)?;
        let kept = share::kept(balance.total, others);
        let bytes = balance.available().saturating_sub(kept);
        // With plenty of free space, skip measuring the folders.
        if bytes >= needed.unwrap_or(STEP_MOST * STEP_PART) {
            return None;
        }
        let mut taken: BTreeMap<&Fqdn, u64> = BTreeMap::new();
        for one in beside() {
            *taken.entry(&one.primary).or_default() += self.taken_by(one);
        }
        let own = taken.remove(&replica.primary).unwrap_or_default();
        let leaves =
            share::must_leave(own.saturating_add(needed.unwrap_or_default()), &Vec::from_iter(taken.into_values()));
        leaves.then(|| Room { bytes, node: self.node.name.clone(), taken: own, limit: Limit::Kept(kept) })
    }

    /// Returns the bytes that a replica uses or has reserved. For a replica on another node, returns its last committed
    /// size.
    fn taken_by(&self, replica: &Replica) -> u64 {
        match self.folder(&replica.storage, replica.vm.id) {
            Ok(folder) if replica.is_kept_at(self.node.me) => size_of(&folder) + self.reserved(replica.vm.id),
            _ => replica.allocated.0.unwrap_or_default(),
        }
    }

    fn reserved(&self, vm: VmId) -> u64 {
        self.shares.reserved.lock().get(&vm).copied().unwrap_or_default()
    }
}

/// Returns the nodes that store the files of `replica` or are copying them.
fn keepers(replica: &Replica) -> impl Iterator<Item = MemberId> {
    let joiner = replica.joiner.map(|joiner| joiner.member);
    replica.in_sync.iter().copied().chain([replica.receiver()]).chain(joiner)
}
