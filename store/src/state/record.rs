//! A view of one VM's rows in the replication and failover tables, and the phase derived from them.

use std::collections::BTreeSet;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{
    Departure, DepartureState, FailoverStep, Primary, Promotion, PromotionId, PromotionState, Replica, Return, Rival,
    Side, TestRun, UnknownRight, VmSpec,
};

use super::State;

/// The rows of one VM. Borrowed from the state; never stored or sent.
#[derive(Clone, Copy, Debug)]
pub struct VmRecord<'a> {
    /// The VM's ID.
    pub id: VmId,
    /// The VM's outgoing replication.
    pub primary: Option<&'a Primary>,
    /// The VM's replica at this site.
    pub replica: Option<&'a Replica>,
    /// A planned failover away from this site.
    pub departure: Option<&'a Departure>,
    /// The other site's version of the VM in a split brain.
    pub rival: Option<&'a Rival>,
    /// A failover to this site.
    pub promotion: Option<&'a Promotion>,
    /// The reversal that is converting the VM's old disks into a replica.
    pub returning: Option<&'a Return>,
    /// A running test failover.
    pub test: Option<&'a TestRun>,
    /// Set if `cluster recover` has left it unknown which site may run the VM.
    pub unknown_right: Option<&'a UnknownRight>,
    /// The failover from which the primary descends, or `None` if the VM was never failed over.
    pub lineage: Option<PromotionId>,
    /// Whether this site is the VM's home.
    pub is_home: bool,
}

/// A one-word summary of a VM's state. Rows can coexist, such as a test and a failover, and the first matching phase
/// wins. Safety checks must therefore use the methods of [`VmRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Since `cluster recover`, this cluster does not know whether it may run the VM.
    RightUnknown,
    /// Split brain: the VM is a primary here, and the other cluster runs its own version.
    Branched {
        /// The version that an operator chose to keep.
        keep: Option<Side>,
        /// Whether this cluster has stopped the VM and given up the right to run it.
        yielded: bool,
    },
    /// A planned failover is moving the VM away.
    Leaving(DepartureState),
    /// The VM is failed over to this cluster.
    FailedOver {
        /// Whether the primary site has not handed the VM over, as in an unplanned failover.
        branch: bool,
        /// The state of the failover.
        state: PromotionState,
    },
    /// The VM runs at the other cluster, and its old disks here are being converted into a replica.
    Returning,
    /// The VM is replicated from this cluster.
    Sending,
    /// This cluster stores the VM's replica.
    Receiving,
    /// The VM arrived by failover, and its replication with the other cluster was ended.
    Detached,
    /// The VM is not replicated.
    Unprotected,
}

impl<'a> VmRecord<'a> {
    /// Returns the VM's phase.
    pub fn phase(&self) -> Phase {
        match *self {
            _ if self.is_right_unknown() => Phase::RightUnknown,
            Self { rival: Some(rival), .. } => Phase::Branched { keep: rival.keep, yielded: rival.yielded },
            Self { departure: Some(departure), .. } => Phase::Leaving(departure.state),
            Self { promotion: Some(promotion), .. } => {
                Phase::FailedOver { branch: promotion.order.is_none(), state: promotion.state }
            }
            Self { returning: Some(_), .. } => Phase::Returning,
            Self { primary: Some(_), .. } => Phase::Sending,
            Self { replica: Some(_), .. } => Phase::Receiving,
            Self { lineage: Some(_), .. } => Phase::Detached,
            Self { .. } => Phase::Unprotected,
        }
    }

    /// Returns the VM's specification, if it is replicated.
    pub fn spec(&self) -> Option<&'a VmSpec> {
        self.primary.map(|primary| &primary.vm).or(self.replica.map(|replica| &replica.vm))
    }

    /// Returns the cluster that the VM replicates to or from.
    pub fn peer(&self) -> Option<&'a Fqdn> {
        self.primary.map(|primary| &primary.to).or(self.replica.map(|replica| &replica.primary))
    }

    /// Returns true if this cluster has the right to run the VM. An unplanned failover runs without that right.
    pub fn may_run(&self) -> bool {
        let is_active_primary =
            self.primary.is_some() && !self.is_released() && self.rival.is_none_or(|rival| !rival.yielded);
        let was_handed_here = self.promotion.is_some_and(|promotion| promotion.order.is_some());
        (is_active_primary || was_handed_here) && !self.is_right_unknown()
    }

    /// Returns true if this cluster does not know whether it may run the VM.
    pub fn is_right_unknown(&self) -> bool {
        self.unknown_right.is_some_and(|right| right.decided != Some(Side::Here))
    }

    /// Returns true if a planned failover has released this cluster's right to run the VM.
    pub fn is_released(&self) -> bool {
        self.departure.is_some_and(|departure| departure.state.released().is_some())
    }

    /// Returns true if the primary is in a planned failover or a split brain.
    pub fn is_leaving_or_branched(&self) -> bool {
        self.departure.is_some() || self.rival.is_some()
    }

    /// Returns true if these rows block the primary from starting. [`State::is_locked`] also considers restores and
    /// overruled branches.
    pub fn is_locked(&self) -> bool {
        self.is_leaving_or_branched() || self.is_right_unknown()
    }

    /// Returns true if exactly one host is replicating the VM, which a planned failover requires.
    pub fn is_sent(&self) -> bool {
        self.primary
            .is_some_and(|primary| primary.stopped.is_none() && primary.sender.is_some() && primary.rivals.is_empty())
    }

    /// Returns true if the VM is failed over to this cluster.
    pub fn is_failed_over(&self) -> bool {
        self.promotion.is_some()
    }

    /// Returns true if the replica must stay on its host, which runs the VM or has its old disks.
    pub fn is_pinned(&self) -> bool {
        self.promotion.is_some() || self.returning.is_some()
    }

    /// Returns true if the replica has a point and is not being moved or rebuilt, so it can be tested or failed over.
    pub fn is_startable(&self) -> bool {
        self.replica
            .is_some_and(|replica| replica.acknowledged && replica.seeding.is_none() && replica.handover.is_none())
    }

    /// Returns true if the VM is in a test, failover, split brain or reversal.
    pub fn is_in_failover(&self) -> bool {
        self.test.is_some() || self.is_pinned() || self.is_leaving_or_branched()
    }
}

impl State {
    /// Returns the record of VM `id`. The record of an unknown VM has no rows.
    pub fn vm(&self, id: VmId) -> VmRecord<'_> {
        VmRecord {
            id,
            primary: self.primaries.get(&id),
            replica: self.replicas.get(&id),
            departure: self.departures.get(&id),
            rival: self.rivals.get(&id),
            promotion: self.promotions.get(&id),
            returning: self.returns.get(&id),
            test: self.tests.get(&id),
            unknown_right: self.unknown_rights.get(&id),
            lineage: self.lineage(id),
            is_home: self.homes.contains(&id),
        }
    }

    /// Returns the VMs that are in a failover or whose right to run is unknown, by ID. Empty in normal operation.
    pub fn failovers(&self) -> impl Iterator<Item = VmRecord<'_>> {
        let at_primary = self.departures.keys().chain(self.rivals.keys()).chain(self.unknown_rights.keys());
        let at_replica = self.promotions.keys().chain(self.returns.keys()).chain(self.tests.keys());
        let ids: BTreeSet<VmId> = at_primary.chain(at_replica).copied().collect();
        ids.into_iter().map(|id| self.vm(id))
    }

    /// The VMs whose test, failover or return here has changed since `before`, an earlier copy of this state.
    pub fn runs_changed_since(&self, before: &Self) -> BTreeSet<VmId> {
        let mut changed = self.promotions.changed_since(&before.promotions);
        changed.extend(self.returns.changed_since(&before.returns));
        changed.extend(self.tests.changed_since(&before.tests));
        changed
    }

    /// Checks whether `step` would be accepted, by applying it to a copy of the state.
    pub fn check(&self, vm: VmId, step: &FailoverStep) -> Result<(), Refusal> {
        self.clone().apply_standalone_step(self.entry(self.applied, UnixMillis(0)), vm, step).map(drop)
    }
}
