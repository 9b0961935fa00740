//! Reserves disk space for a replica's incoming data. Reserving performs blocking I/O.
//!
//! A session reserves space in steps, so that folders are measured once per step instead of once per extent.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::data::Extent;
use landfall_proto::model::Replica;
use landfall_replica::folder::ReplicaStore;
use landfall_replica::image::extent::data_length;
use landfall_replica::image::room::{self, Reservation};

use crate::decide::replica_host::reserve;
use crate::decide::replica_host::share::Room;
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::points::trails::IfTooSmall;

/// The largest reservation step. A step is also limited to a fraction of the free space, to leave some for other
/// sessions.
pub(in crate::replica_host::replicas) const STEP_MOST: u64 = 64 << 20;
pub(in crate::replica_host::replicas) const STEP_PART: u64 = 16;

/// The disk space reservation of one session. Released on drop.
pub(crate) struct Meter {
    replicas: Replicas,
    vm: VmId,
    /// True for a second copy, which skips quota checks because the replica host has already made them.
    is_copy: bool,
    /// The bytes of the current change set that are in the staging log.
    staged: u64,
    /// The extra bytes needed to round the staged data up to whole qcow2 clusters.
    padding: u64,
    /// The disk space of the earlier batches, which are also dropped if this change set does not fit.
    pub(crate) parts: u64,
    /// An upper bound on the extra space needed to apply the change set, which otherwise equals the staged size.
    growth_most: u64,
    /// The bytes that are reserved but not used yet.
    left: u64,
    reservation: Option<Reservation>,
    /// The bytes that this session has charged to its replica's quota.
    counted: u64,
}

impl Meter {
    pub(crate) fn new(replicas: Replicas, vm: VmId) -> Self {
        Self {
            replicas,
            vm,
            is_copy: false,
            staged: 0,
            padding: 0,
            parts: 0,
            growth_most: u64::MAX,
            left: 0,
            reservation: None,
            counted: 0,
        }
    }

    /// Creates a meter for data that arrives from the replica host instead of the primary.
    pub(crate) fn of_copy(replicas: Replicas, vm: VmId) -> Self {
        let mut meter = Self::new(replicas, vm);
        meter.is_copy = true;
        meter
    }

    /// Resets the meter for a change set of which `staged` bytes are already stored. Pass 0 when a change set ends.
    pub(crate) fn restart(&mut self, staged: u64, growth_most: Option<u64>) {
        self.staged = staged;
        self.padding = 0;
        self.growth_most = growth_most.unwrap_or(u64::MAX);
        self.end_step();
    }

    /// Returns the disk space needed to apply the staged data.
    fn growth(&self) -> u64 {
        (self.staged + self.padding).min(self.growth_most)
    }

    /// Reserves `bytes` for data that is written without staging, in an initial replication or a replica transfer.
    pub(crate) fn fill(&mut self, bytes: u64) -> Result<(), Refusal> {
        self.take(bytes)
    }

    /// Reserves space to stage and apply `extent`. On failure, the replica host drops the staged change set.
    pub(crate) fn stage(&mut self, store: &ReplicaStore, extent: &Extent) -> Result<(), Refusal> {
        let bytes = data_length(extent);
        // Only overlays need padding. A base image is overwritten block by block.
        let has_overlays = self.growth_most == u64::MAX;
        let padding = if has_overlays {
            (store.staged_padding() + store.padding_of(extent)).saturating_sub(self.padding)
        } else {
            0
        };
        self.take(bytes + (bytes + padding).min(self.growth_most - self.growth()))?;
        self.staged += bytes;
        self.padding += padding;
        Ok(())
    }

    fn take(&mut self, bytes: u64) -> Result<(), Refusal> {
        if bytes > self.left {
            self.end_step();
            let state = self.replicas.node.state();
            let step = match state.replicas.get(&self.vm) {
                Some(replica) => self.reserve_step(replica, bytes)?,
                // The replica was removed, so the session will fail its next check.
                None => bytes,
            };
            self.left = step;
            self.count(self.growth() + step);
        }
        self.left -= bytes;
        Ok(())
    }

    /// Reserves at least `bytes`, in addition to the space for applying the staged data. Returns the size of the step.
    fn reserve_step(&mut self, replica: &Replica, bytes: u64) -> Result<u64, Refusal> {
        let folder = self.replicas.folder(&replica.storage, self.vm)?;
        let kept = reserve::of(self.replicas.node.state().settings_values(), room::balance(&folder)?.total);
        let step = self.step(replica, bytes)?;
        let growth = self.growth();
        let reservation = self.reservation.take().map_or_else(|| room::reserve(&folder, "a replica", 0), Ok)?;
        let reservation = self.reservation.insert(reservation);
        // This can fail if another writer took the space, or a resumed change set has not reserved its growth yet.
        if reservation.resize(growth + step, kept).is_ok() {
            return Ok(step);
        }
        self.replicas.check_reserve(replica, (growth + bytes).saturating_sub(reservation.bytes()))?;
        reservation.resize(growth + bytes, kept.saturating_sub(self.replicas.loan_for_copy(replica))).map(|()| bytes)
    }

    /// Returns the size of the next reservation step, pruning rewind journals if needed. Fails if `bytes` exceeds a
    /// limit.
    fn step(&self, replica: &Replica, bytes: u64) -> Result<u64, Refusal> {
        let room = if self.is_copy {
            self.replicas.check_reserve(replica, bytes)?;
            self.replicas.before_reserve(&self.replicas.node.state(), replica)
        } else {
            match self.replicas.room(self.vm, None) {
                Some(room) if room.bytes < bytes => {
                    self.replicas.give_way(replica, IfTooSmall::Remove, |_| bytes);
                    self.replicas.room(self.vm, None)
                }
                enough => enough,
            }
        };
        match room {
            Some(room) if room.bytes < bytes && !self.is_copy => {
                // Report the space that will be available once this change set is dropped.
                let staged = self.staged + self.growth() + self.parts;
                let room = Room { bytes: room.bytes + staged, taken: room.taken.saturating_sub(staged), ..room };
                // Add a margin: dropping the log also frees its overhead, which must not look like newly added space.
                let needed = (staged + bytes).max(room.bytes + room.bytes / STEP_PART);
                Err(self.replicas.record_lack(self.vm, needed, &room))
            }
            room => Ok(room.map_or(STEP_MOST, |room| (room.bytes / STEP_PART).min(STEP_MOST)).max(bytes)),
        }
    }

    /// Shrinks the reservation to the space needed to apply the staged data.
    fn end_step(&mut self) {
        let growth = self.growth();
        if let Some(reservation) = &mut self.reservation {
            reservation.written(reservation.bytes().saturating_sub(growth));
        }
        self.left = 0;
        self.count(growth);
    }

    fn count(&mut self, bytes: u64) {
        if self.is_copy {
            return;
        }
        let mut all = self.replicas.shares.reserved.lock();
        let now = all.remove(&self.vm).unwrap_or_default().saturating_sub(self.counted) + bytes;
        all.extend((now > 0).then_some((self.vm, now)));
        self.counted = bytes;
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.count(0);
    }
}
