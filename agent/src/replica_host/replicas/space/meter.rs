//! Reserves disk space for a replica's incoming data. Reserving performs blocking I/O.
//!
//! A session reserves space in steps, so that folders are measured once per step instead of once per extent.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::data::Extent;
use landfall_proto::model::Replica;
use landfall_replica::folder::ReplicaStore;
use landfall_replica::image::extent::data_length;
use landfall_replica::image::space::{self, Reservation};

use super::Space;
use super::journals::{IfTooSmall, PruneFor};
use super::quotas::{STEP_BYTES_MAX, STEP_DIVISOR};
use crate::decide::replica_host::quota::SpaceAllowance;
use crate::decide::replica_host::reserve;

/// The disk space reservation of one session. Released on drop.
pub(crate) struct SpaceMeter {
    space: Space,
    vm: VmId,
    /// True for a second copy, which skips quota checks because the replica host has already made them.
    is_copy: bool,
    /// The bytes of the current change set that are in the staging log.
    staged: u64,
    /// The extra bytes needed to round the staged data up to whole qcow2 clusters.
    padding: u64,
    /// The disk space of the earlier batches, which are also dropped if this change set does not fit.
    pub(crate) parts_bytes: u64,
    /// An upper bound on the extra space needed to apply the change set, which otherwise equals the staged size.
    growth_max: u64,
    /// The bytes that are reserved but not used yet.
    unused: u64,
    reservation: Option<Reservation>,
    /// The bytes that this session has charged to its replica's quota.
    charged: u64,
}

impl SpaceMeter {
    pub(crate) fn new(space: Space, vm: VmId) -> Self {
        Self {
            space,
            vm,
            is_copy: false,
            staged: 0,
            padding: 0,
            parts_bytes: 0,
            growth_max: u64::MAX,
            unused: 0,
            reservation: None,
            charged: 0,
        }
    }

    /// Creates a meter for data that arrives from the replica host instead of the primary.
    pub(crate) fn for_copy(space: Space, vm: VmId) -> Self {
        let mut meter = Self::new(space, vm);
        meter.is_copy = true;
        meter
    }

    /// Resets the meter for a change set of which `staged` bytes are already stored. Pass 0 when a change set ends.
    /// `growth_max` limits the extra space needed to apply the change set, if such a limit is known.
    pub(crate) fn reset(&mut self, staged: u64, growth_max: Option<u64>) {
        self.staged = staged;
        self.padding = 0;
        self.growth_max = growth_max.unwrap_or(u64::MAX);
        self.end_step();
    }

    /// Returns the disk space needed to apply the staged data.
    fn growth(&self) -> u64 {
        (self.staged + self.padding).min(self.growth_max)
    }

    /// Reserves `bytes` for data that is written without staging, in an initial replication or a replica transfer.
    pub(crate) fn reserve_direct(&mut self, bytes: u64) -> Result<(), Refusal> {
        self.consume(bytes)
    }

    /// Reserves space to stage and apply `extent`. On failure, the replica host drops the staged change set.
    pub(crate) fn reserve_extent(&mut self, store: &ReplicaStore, extent: &Extent) -> Result<(), Refusal> {
        let bytes = data_length(extent);
        // Only overlays need padding. A base image is overwritten block by block.
        let has_overlays = self.growth_max == u64::MAX;
        let padding = if has_overlays {
            (store.staged_padding() + store.padding_of(extent)).saturating_sub(self.padding)
        } else {
            0
        };
        self.consume(bytes + (bytes + padding).min(self.growth_max - self.growth()))?;
        self.staged += bytes;
        self.padding += padding;
        Ok(())
    }

    fn consume(&mut self, bytes: u64) -> Result<(), Refusal> {
        if bytes > self.unused {
            self.end_step();
            let state = self.space.node.state();
            let step = match state.vm(self.vm).replica() {
                Some(replica) => self.reserve_step(replica, bytes)?,
                // The replica was removed, so the session will fail its next check.
                None => bytes,
            };
            self.unused = step;
            self.set_quota_charge(self.growth() + step);
        }
        self.unused -= bytes;
        Ok(())
    }

    /// Reserves at least `bytes`, in addition to the space for applying the staged data. Returns the size of the step.
    fn reserve_step(&mut self, replica: &Replica, bytes: u64) -> Result<u64, Refusal> {
        let folder = self.space.stores.folder(&replica.storage, self.vm)?;
        let keep_free =
            reserve::reserve_bytes(&self.space.node.state().resolved_settings(), space::balance(&folder)?.total);
        let step = self.next_step_size(replica, bytes)?;
        let growth = self.growth();
        let reservation = self.reservation.take().map_or_else(|| space::reserve(&folder, "a replica", 0), Ok)?;
        let reservation = self.reservation.insert(reservation);
        // This can fail if another writer took the space, or a resumed change set has not reserved its growth yet.
        if reservation.resize(growth + step, keep_free).is_ok() {
            return Ok(step);
        }
        self.space.check_reserve(replica, (growth + bytes).saturating_sub(reservation.bytes()))?;
        reservation
            .resize(growth + bytes, keep_free.saturating_sub(self.space.borrowable_reserve(replica)))
            .map(|()| bytes)
    }

    /// Returns the size of the next reservation step, pruning rewind journals if needed. Fails if `bytes` exceeds a
    /// limit.
    fn next_step_size(&self, replica: &Replica, bytes: u64) -> Result<u64, Refusal> {
        let allowance = if self.is_copy {
            self.space.check_reserve(replica, bytes)?;
            self.space.space_above_reserve(&self.space.node.state(), replica)
        } else {
            match self.space.available_space(self.vm, None) {
                Some(allowance) if allowance.bytes < bytes => {
                    self.space.prune_journals(replica, PruneFor::Transfer, IfTooSmall::Remove, |_| bytes);
                    self.space.available_space(self.vm, None)
                }
                enough => enough,
            }
        };
        match allowance {
            Some(allowance) if allowance.bytes < bytes && !self.is_copy => {
                // Report the space that will be available once this change set is dropped.
                let staged = self.staged + self.growth() + self.parts_bytes;
                let allowance = SpaceAllowance {
                    bytes: allowance.bytes + staged,
                    used_bytes: allowance.used_bytes.saturating_sub(staged),
                    ..allowance
                };
                // Add a margin: dropping the log also frees its overhead, which must not look like newly added space.
                let needed = (staged + bytes).max(allowance.bytes + allowance.bytes / STEP_DIVISOR);
                Err(self.space.record_shortage(self.vm, needed, &allowance))
            }
            allowance => Ok(allowance
                .map_or(STEP_BYTES_MAX, |allowance| (allowance.bytes / STEP_DIVISOR).min(STEP_BYTES_MAX))
                .max(bytes)),
        }
    }

    /// Shrinks the reservation to the space needed to apply the staged data.
    fn end_step(&mut self) {
        let growth = self.growth();
        if let Some(reservation) = &mut self.reservation {
            reservation.written(reservation.bytes().saturating_sub(growth));
        }
        self.unused = 0;
        self.set_quota_charge(growth);
    }

    fn set_quota_charge(&mut self, bytes: u64) {
        if self.is_copy {
            return;
        }
        let mut reserved = self.space.reserved.lock();
        let total = reserved.remove(&self.vm).unwrap_or_default().saturating_sub(self.charged) + bytes;
        reserved.extend((total > 0).then_some((self.vm, total)));
        self.charged = bytes;
    }
}

impl Drop for SpaceMeter {
    fn drop(&mut self) {
        self.set_quota_charge(0);
    }
}
