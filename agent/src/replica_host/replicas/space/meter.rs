//! Reserves the room for what arrives for a replica. Everything here blocks.
//!
//! A session reserves in steps, so that folders are measured once a step and not for each extent.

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

/// The largest step, and its largest part of the room that is left: other sessions need some as well.
pub(in crate::replica_host::replicas) const STEP_MOST: u64 = 64 << 20;
pub(in crate::replica_host::replicas) const STEP_PART: u64 = 16;

/// The room of one session, until it is dropped.
pub(crate) struct Meter {
    replicas: Replicas,
    vm: VmId,
    /// Whether the holder sends, which has held the primary to its share already.
    is_copy: bool,
    /// The bytes of the present change set in the log.
    staged: u64,
    /// What their clusters take beside them.
    padding: u64,
    /// The room of the parts that are dropped with it, if it does not fit.
    pub(crate) parts: u64,
    /// Applying them takes as much again, but no more than this.
    growth_most: u64,
    /// The room that is reserved and not used.
    left: u64,
    reservation: Option<Reservation>,
    /// What this session has added to what its replica counts against the quota.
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

    /// For what comes from the holder.
    pub(crate) fn of_copy(replicas: Replicas, vm: VmId) -> Self {
        let mut meter = Self::new(replicas, vm);
        meter.is_copy = true;
        meter
    }

    /// Begins a change set, of which `staged` bytes are here already; or ends one, with 0.
    pub(crate) fn restart(&mut self, staged: u64, growth_most: Option<u64>) {
        self.staged = staged;
        self.padding = 0;
        self.growth_most = growth_most.unwrap_or(u64::MAX);
        self.end_step();
    }

    /// What applying the staged bytes will take.
    fn growth(&self) -> u64 {
        (self.staged + self.padding).min(self.growth_most)
    }

    /// Takes room for `bytes` of a first copy.
    pub(crate) fn fill(&mut self, bytes: u64) -> Result<(), Refusal> {
        self.take(bytes)
    }

    /// Takes room for the next `extent` of the change set in `store`. After a refusal the caller drops what is staged.
    pub(crate) fn stage(&mut self, store: &ReplicaStore, extent: &Extent) -> Result<(), Refusal> {
        let bytes = data_length(extent);
        // A base that is overwritten takes single blocks.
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
                // The session ends with its next check.
                None => bytes,
            };
            self.left = step;
            self.count(self.growth() + step);
        }
        self.left -= bytes;
        Ok(())
    }

    /// Reserves at least `bytes` beside the growth, and returns how many.
    fn reserve_step(&mut self, replica: &Replica, bytes: u64) -> Result<u64, Refusal> {
        let folder = self.replicas.folder(&replica.storage, self.vm)?;
        let kept = reserve::of(self.replicas.node.state().settings_values(), room::balance(&folder)?.total);
        let step = self.step(replica, bytes)?;
        let growth = self.growth();
        let reservation = self.reservation.take().map_or_else(|| room::reserve(&folder, "a replica", 0), Ok)?;
        let reservation = self.reservation.insert(reservation);
        // Another writer may have come between, or the change set is resumed and its growth not reserved yet.
        if reservation.resize(growth + step, kept).is_ok() {
            return Ok(step);
        }
        self.replicas.check_reserve(replica, (growth + bytes).saturating_sub(reservation.bytes()))?;
        reservation.resize(growth + bytes, kept.saturating_sub(self.replicas.loan_for_copy(replica))).map(|()| bytes)
    }

    /// How much to reserve next, if at least `bytes` are within all limits.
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
                // As it will be without this change set.
                let staged = self.staged + self.growth() + self.parts;
                let room = Room { bytes: room.bytes + staged, taken: room.taken.saturating_sub(staged), ..room };
                // The log's own bytes are freed too, and must not look like new room.
                let needed = (staged + bytes).max(room.bytes + room.bytes / STEP_PART);
                Err(self.replicas.record_lack(self.vm, needed, &room))
            }
            room => Ok(room.map_or(STEP_MOST, |room| (room.bytes / STEP_PART).min(STEP_MOST)).max(bytes)),
        }
    }

    /// Keeps only the room for applying what is staged.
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
