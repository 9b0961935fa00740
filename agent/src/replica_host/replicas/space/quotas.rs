//! Enforces the disk space limits of each primary on this node ([`crate::decide::replica_host::quota`]).
//!
//! There are three limits: the primary's quota, the space kept free for other primaries, and the failover reserve.
//! Functions that measure or free space perform blocking I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::site::FreeSpace;
use landfall_proto::model::{Action, Replica};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::ReplicaStore;
use landfall_replica::folder::reclaim::incoming_bytes;
use landfall_replica::image::space::{self, Balance};
use landfall_store::State;
use landfall_vm::config::StorageConfig;
use parking_lot::MutexGuard;

use super::Space;
use super::journals::{IfTooSmall, PruneFor};
use crate::decide::replica_host::journal_pruning::journals_yield_afterwards;
use crate::decide::replica_host::quota::{Limit, SpaceAllowance};
use crate::decide::replica_host::{quota, reserve};
use crate::replica_host::replicas::statistics::Shortage;
use crate::replica_host::replicas::stored::size_of;

/// The largest reservation step. A step is also limited to a fraction of the free space, to leave some for other
/// sessions.
pub(super) const STEP_BYTES_MAX: u64 = 64 << 20;
pub(super) const STEP_DIVISOR: u64 = 16;

/// How long sessions are rejected after a change set did not fit, unless space is freed. A retry costs bandwidth, but
/// the sender may have a smaller change set by then.
const SHORTAGE_TTL: Duration = Duration::from_secs(3600);

impl Space {
    /// Returns true if a replica on this host has had a change set rejected for lack of disk space, and none stored since.
    pub(crate) fn has_shortage(&self) -> bool {
        !self.shortages().is_empty()
    }

    /// Fails if the change set that was last rejected for lack of disk space still does not fit.
    pub(crate) fn check_shortage(&self, vm: VmId) -> Result<(), Refusal> {
        let Some(shortage) = self.shortages().get(&vm).cloned() else { return Ok(()) };
        let state = self.node.state();
        if let Some(replica) = state.vm(vm).replica().filter(|_| shortage.pruned_fork.is_none()) {
            // Journals were already pruned at the rejection. On a retry, prune newer segments only if that frees
            // enough.
            self.prune_journals(replica, PruneFor::Transfer, IfTooSmall::Spare, |_| shortage.needed);
        }
        let still_applies = match shortage.pruned_fork {
            Some(number) => state.vm(vm).fork().is_some_and(|fork| fork.number == number),
            None => self.node.outside.clock.now().since(shortage.since) < SHORTAGE_TTL,
        };
        let Some(space) = self
            .available_space(vm, Some(shortage.needed))
            .filter(|space| still_applies && space.bytes < shortage.needed)
        else {
            self.shortages().remove(&vm);
            return Ok(());
        };
        if shortage.pruned_fork.is_some() {
            return Err(shortage.refusal);
        }
        let refusal = self.no_space_error(vm, shortage.needed, &space);
        self.shortages().insert(vm, Shortage { refusal: refusal.clone(), ..shortage });
        Err(refusal)
    }

    /// Returns true if the replica of `vm` is waiting for disk space.
    pub(crate) fn lacks_space(&self, vm: VmId) -> bool {
        self.shortages().contains_key(&vm)
    }

    pub(super) fn record_shortage(&self, vm: VmId, needed: u64, allowance: &SpaceAllowance) -> Refusal {
        let (since, refusal) = (self.node.outside.clock.now(), self.no_space_error(vm, needed, allowance));
        self.shortages().insert(vm, Shortage { needed, since, refusal: refusal.clone(), pruned_fork: None });
        self.node.events.record(Happening::warning("replica_waits", refusal.to_string()).vm(vm).node(&self.node.name));
        refusal
    }

    /// Rejects a failed-over VM's change sets until `needed` bytes are free, because new points would only be pruned
    /// again. `fork` is the number under which the point that the VM started from was listed again.
    pub(super) fn record_pruned_fork(&self, vm: VmId, fork: u64, needed: u64, refusal: Refusal) {
        let since = self.node.outside.clock.now();
        self.shortages().insert(vm, Shortage { needed, since, refusal, pruned_fork: Some(fork) });
    }

    fn no_space_error(&self, vm: VmId, needed: u64, allowance: &SpaceAllowance) -> Refusal {
        let state = self.node.state();
        match state.vm(vm).replica().zip(state.cap()) {
            Some((replica, site)) => quota::space_limit_error(replica, site.as_str(), needed, allowance),
            None => Refusal::not_found("replica", &vm.to_string()),
        }
    }

    /// Returns the space available to `vm` under its tightest limit, or `None` if there is no limit. `needed` is the
    /// size of previously rejected changes. Under a quota, the site's rewind journals count as available.
    pub(crate) fn available_space(&self, vm: VmId, needed: Option<u64>) -> Option<SpaceAllowance> {
        let state = self.node.state();
        let replica = state.vm(vm).replica()?;
        if state.vm(vm).makes_own_points() {
            // Quotas limit a primary, so they do not apply to the points that this site creates for a failed-over VM.
            return self.space_above_reserve(&state, replica);
        }
        let lent = |other: &Replica| if journals_yield_afterwards(&state) { self.journal_bytes(other) } else { 0 };
        let quota = self.quota_after(&state, replica, |other| self.used_bytes(other).saturating_sub(lent(other)));
        let limits = quota.into_iter().chain(self.remaining_fair_share(&state, replica, needed));
        limits.chain(self.space_above_reserve(&state, replica)).min_by_key(|allowance| allowance.bytes)
    }

    /// Prunes rewind journals until `replica` has `bytes_needed(limit)` bytes available under each of its limits.
    pub(crate) fn prune_journals(
        &self,
        replica: &Replica,
        purpose: PruneFor,
        if_too_small: IfTooSmall,
        bytes_needed: impl Fn(&Limit) -> u64,
    ) {
        let state = self.node.state();
        if !state.vm(replica.vm.id).may_have_journal() {
            return;
        }
        let _guard = self.prune_lock.lock();
        // A transfer may be dropped while the usage is measured, so measure the transfers both before and after that.
        let transfers = || self.other_transfers(&state, replica, purpose);
        let earlier_transfers = transfers();
        let prune_for = |limit: Limit, space: u64, overdrawn: u64| {
            if let shortage @ 1.. = bytes_needed(&limit).saturating_sub(space) {
                let unfinished =
                    if matches!(limit, Limit::Reserve(_)) { 0 } else { earlier_transfers.max(transfers()) };
                let bytes = shortage.saturating_add(overdrawn).saturating_sub(unfinished);
                self.prune_segments(replica, &limit, bytes, (purpose, if_too_small));
            }
        };
        let quota_subject = (!state.vm(replica.vm.id).makes_own_points()).then_some(replica);
        if let Some(SpaceAllowance { bytes, used_bytes, limit: Limit::Quota(quota), .. }) =
            quota_subject.and_then(|replica| self.remaining_quota(&state, replica))
        {
            prune_for(Limit::Quota(quota), bytes, used_bytes.saturating_sub(quota));
        }
        if let Some(space) = quota_subject.and_then(|replica| self.remaining_fair_share(&state, replica, None)) {
            prune_for(space.limit, space.bytes, 0);
        }
        if let Some(balance) = self.space_balance(replica) {
            let keep_free = reserve::reserve_bytes(&state.resolved_settings(), balance.total).max(balance.kept);
            prune_for(Limit::Reserve(keep_free), balance.leaving(keep_free), keep_free.saturating_sub(balance.free));
        }
    }

    /// Returns the total, free and reserved space of the file system that stores `replica`.
    pub(super) fn space_balance(&self, replica: &Replica) -> Option<Balance> {
        space::balance(&self.stores.folder(&replica.storage, replica.vm.id).ok()?).ok()
    }

    /// Returns the space available without using the failover reserve.
    pub(super) fn space_above_reserve(&self, state: &State, replica: &Replica) -> Option<SpaceAllowance> {
        let balance = self.space_balance(replica)?;
        let keep_free = reserve::reserve_bytes(&state.resolved_settings(), balance.total).max(balance.kept);
        Some(SpaceAllowance {
            bytes: balance.leaving(keep_free),
            node: self.node.name.clone(),
            used_bytes: 0,
            limit: Limit::Reserve(keep_free),
        })
    }

    /// Fails if `bytes` more for a second copy would use the failover reserve, even after pruning rewind journals.
    pub(crate) fn check_reserve(&self, replica: &Replica, bytes: u64) -> Result<(), Refusal> {
        let shortage =
            || self.space_above_reserve(&self.node.state(), replica).filter(|allowance| allowance.bytes < bytes);
        if shortage().is_none() {
            return Ok(());
        }
        self.prune_journals(replica, PruneFor::Transfer, IfTooSmall::Remove, |limit| {
            if matches!(limit, Limit::Reserve(_)) { bytes } else { 0 }
        });
        let loan = self.borrowable_reserve(replica);
        let fits = |allowance: &SpaceAllowance| matches!(allowance.limit, Limit::Reserve(keep_free) if self.space_balance(replica).is_some_and(|balance| balance.leaving(keep_free.saturating_sub(loan)) >= bytes));
        shortage()
            .filter(|allowance| !fits(allowance))
            .map_or(Ok(()), |allowance| Err(self.no_space_error(replica.vm.id, bytes, &allowance)))
    }

    /// Returns the bytes of the failover reserve that a second copy may borrow until running merges free them. Unlike
    /// the replica host, a second copy cannot wait for merges, so it would otherwise have to delete rewind history.
    pub(super) fn borrowable_reserve(&self, replica: &Replica) -> u64 {
        let state = self.node.state();
        let is_copy = replica.host != self.node.me && state.site().rewind_span().is_some();
        let Some(balance) = is_copy.then(|| self.space_balance(replica)).flatten() else { return 0 };
        self.bytes_being_merged(|other| other.storage == replica.storage)
            .min(reserve::reserve_bytes(&state.resolved_settings(), balance.total) / 2)
    }

    /// Fails if uploading `bytes` of an old copy (a VM's disks at its home site) would exceed that site's quota or use
    /// the failover reserve. Prunes nothing.
    pub(crate) fn check_upload(&self, replica: &Replica, bytes: u64) -> Result<(), Refusal> {
        let state = self.node.state();
        let mut limits =
            self.remaining_quota(&state, replica).into_iter().chain(self.space_above_reserve(&state, replica));
        let Some(allowance) = limits.find(|allowance| allowance.bytes < bytes) else { return Ok(()) };
        let why = self.no_space_error(replica.vm.id, bytes, &allowance);
        let message =
            format!("the unreplicated changes in the VM's old copy at the home site cannot be saved: {}", why.message);
        let failback = Action::SiteFailback.bare().discard_old_copy();
        let discard = format!("to overwrite the old copy without saving it, run {failback}");
        let remedy = [discard.as_str()].into_iter().chain(why.remedy.as_deref()).collect::<Vec<_>>().join("; or ");
        Err(Refusal { class: Class::Refused, message, ..why }.remedy(remedy))
    }

    /// Frees data that a failover of `replica` does not need. Merges overlays, which is slow, only if space is low.
    pub(crate) fn free_space_for_failover(&self, replica: &Replica, store: &mut ReplicaStore) -> Result<(), Refusal> {
        // After a failover, neither batches nor a partly staged change set can become a recovery point.
        store.drop_parts()?;
        store.partly_staged_bytes().map_or(Ok(()), |_| store.drop_staged())?;
        let is_near_reserve = |allowance: SpaceAllowance| matches!(allowance.limit, Limit::Reserve(keep_free) if allowance.bytes < keep_free);
        if self.space_above_reserve(&self.node.state(), replica).is_some_and(is_near_reserve)
            && let Err(refusal) = store.fold_superseded()
        {
            tracing::warn!(vm = %replica.vm.id, %refusal, "superseded data could not be freed");
        }
        Ok(())
    }

    /// Returns the free space and failover reserve of each storage location that can be measured.
    pub(crate) fn storage_space(&self) -> Vec<FreeSpace> {
        let state = self.node.state();
        let measure = |location: &StorageConfig| {
            let Balance { free, total, .. } = space::balance(&location.path).ok().filter(|_| location.path.exists())?;
            Some(FreeSpace {
                storage: location.name.clone(),
                free,
                reserve: reserve::reserve_bytes(&state.resolved_settings(), total),
            })
        };
        self.node.config.storage.iter().filter_map(measure).collect()
    }

    /// Returns what counts against the quota of each primary that has one, on this node.
    pub(crate) fn quota_use(&self) -> Vec<(Fqdn, u64)> {
        let state = self.node.state();
        let measure = |cap: &Fqdn| quota::usage_by_node(&state, cap, |replica| self.used_bytes(replica));
        let used_here = |cap: &Fqdn| measure(cap).remove(&self.node.me).unwrap_or_default();
        quota::quotas(&state).map(|(cap, _)| (cap.clone(), used_here(cap))).collect()
    }

    /// Returns the remaining quota on the fullest node that stores `replica`. The replica host enforces the quota on
    /// behalf of the second copies.
    fn remaining_quota(&self, state: &State, replica: &Replica) -> Option<SpaceAllowance> {
        self.quota_after(state, replica, |other| self.used_bytes(other))
    }

    /// Like [`Self::remaining_quota`], but counts each of the site's replicas with `size`.
    fn quota_after(&self, state: &State, replica: &Replica, size: impl Fn(&Replica) -> u64) -> Option<SpaceAllowance> {
        let quota = state.trust.allowance(&replica.primary).quota.0?;
        let mut usage = quota::usage_by_node(state, &replica.primary, size);
        let nodes = quota::storing_nodes(replica);
        usage.retain(|member, _| nodes.contains(member));
        let (member, usage) = usage.into_iter().max_by_key(|(_, usage)| *usage)?;
        let node = state.cluster.members.get(&member).map_or(&self.node.name, |member| &member.node).clone();
        Some(SpaceAllowance { bytes: quota.saturating_sub(usage), node, used_bytes: usage, limit: Limit::Quota(quota) })
    }

    /// Returns the space available after leaving enough for the next change sets of other primaries at the same storage
    /// location, or `None` if this limit does not apply.
    fn remaining_fair_share(&self, state: &State, replica: &Replica, needed: Option<u64>) -> Option<SpaceAllowance> {
        let other_replica_count =
            self.colocated(state, replica).filter(|other| other.primary != replica.primary).count();
        if other_replica_count == 0 {
            return None;
        }
        let balance = self.space_balance(replica)?;
        let keep_free = quota::reserved_for_others(balance.total, other_replica_count);
        let bytes = balance.available().saturating_sub(keep_free);
        // With plenty of free space, skip measuring the folders.
        if bytes >= needed.unwrap_or(STEP_BYTES_MAX * STEP_DIVISOR) {
            return None;
        }
        let (own_usage, others) = self.usage_by_primary(state, replica);
        let limit_applies = quota::must_leave_reserve(own_usage.saturating_add(needed.unwrap_or_default()), &others);
        limit_applies.then(|| SpaceAllowance {
            bytes,
            node: self.node.name.clone(),
            used_bytes: own_usage,
            limit: Limit::Kept(keep_free),
        })
    }

    fn colocated<'a>(&'a self, state: &'a State, replica: &'a Replica) -> impl Iterator<Item = &'a Replica> {
        state.vms.replicas.values().filter(|other| other.storage == replica.storage && other.is_kept_at(self.node.me))
    }

    /// Returns the bytes that the primary of `replica` uses at its storage location, and those of each other primary.
    pub(super) fn usage_by_primary(&self, state: &State, replica: &Replica) -> (u64, Vec<u64>) {
        let mut usage = self.usage_of_primaries(state, replica);
        (usage.remove(&replica.primary).unwrap_or_default(), usage.into_values().collect())
    }

    /// Returns the bytes that each primary uses at the storage location of `replica`.
    pub(super) fn usage_of_primaries(&self, state: &State, replica: &Replica) -> BTreeMap<Fqdn, u64> {
        let mut usage: BTreeMap<Fqdn, u64> = BTreeMap::new();
        for other in self.colocated(state, replica) {
            *usage.entry(other.primary.clone()).or_default() += self.used_bytes(other);
        }
        usage
    }

    /// Returns the part of [`Self::used_bytes`] that belongs to an unfinished transfer.
    pub(super) fn transfer_bytes(&self, replica: &Replica) -> u64 {
        if !replica.acknowledged {
            return self.used_bytes(replica);
        }
        let reserved_bytes = self.reserved.lock().get(&replica.vm.id).copied().unwrap_or_default();
        let folder = self.stores.folder(&replica.storage, replica.vm.id);
        folder.map_or(0, |folder| incoming_bytes(&folder)) + reserved_bytes
    }

    /// Returns the bytes that a replica uses or has reserved. For a replica on another node, returns its last committed
    /// size.
    fn used_bytes(&self, replica: &Replica) -> u64 {
        let reserved_bytes = || self.reserved.lock().get(&replica.vm.id).copied().unwrap_or_default();
        match self.stores.folder(&replica.storage, replica.vm.id) {
            Ok(folder) if replica.is_kept_at(self.node.me) => size_of(&folder) + reserved_bytes(),
            _ => replica.allocated.0.unwrap_or_default(),
        }
    }

    pub(super) fn shortages(&self) -> MutexGuard<'_, BTreeMap<VmId, Shortage>> {
        self.stores.statistics.shortages.lock()
    }
}
