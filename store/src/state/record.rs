//! One VM as this cluster has committed it: its rows of the tables of replication and failover, and the phase that follows from them.

use std::collections::BTreeSet;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{
    Departure, DepartureState, FailoverStep, Primary, Promotion, PromotionId, PromotionState, Replica, Return, Rival,
    Side, TestRun, UnknownRight, VmSpec,
};

use super::{Entry, State};

/// The rows of one VM. Borrowed from the state; never stored or sent.
#[derive(Clone, Copy, Debug)]
pub struct VmRecord<'a> {
    /// The VM.
    pub id: VmId,
    /// Its replication from here.
    pub primary: Option<&'a Primary>,
    /// Its replica here.
    pub replica: Option<&'a Replica>,
    /// Its planned failover from here.
    pub departure: Option<&'a Departure>,
    /// The branch of it that the other cluster runs.
    pub rival: Option<&'a Rival>,
    /// Its failover to this cluster.
    pub promotion: Option<&'a Promotion>,
    /// The reversal for which its old disks here become a replica.
    pub returning: Option<&'a Return>,
    /// Its test failover.
    pub test: Option<&'a TestRun>,
    /// What `cluster recover` has left open about the right to run it.
    pub unknown_right: Option<&'a UnknownRight>,
    /// The failover under which its primary runs; `None` if it never was failed over.
    pub lineage: Option<PromotionId>,
    /// Whether its replication was first enabled in this cluster.
    pub is_home: bool,
}

/// Where a VM is, in one word for people and jobs. Rows can coexist, such as a test beside a failover, and the first
/// phase that matches wins. Safety checks therefore use the methods of [`VmRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Since `cluster recover`, this cluster does not know whether it may run the VM.
    RightUnknown,
    /// The VM is this cluster's, and the other one runs a branch of it.
    Branched {
        /// The branch that an operator has chosen.
        keep: Option<Side>,
        /// Whether the VM is off here for good.
        yielded: bool,
    },
    /// A planned failover takes it from here.
    Leaving(DepartureState),
    /// It is failed over to this cluster.
    FailedOver {
        /// Whether it runs without the right, as after an unplanned failover.
        branch: bool,
        /// How far that is.
        state: PromotionState,
    },
    /// It runs at the other cluster, and its old disks here become a replica.
    Returning,
    /// It is replicated from here.
    Sending,
    /// This cluster keeps its replica.
    Receiving,
    /// It came by a failover, and the other cluster was given up.
    Detached,
    /// It is not replicated.
    Unprotected,
}

impl<'a> VmRecord<'a> {
    /// Where it is.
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

    /// Its description, if it is replicated.
    pub fn spec(&self) -> Option<&'a VmSpec> {
        self.primary.map(|primary| &primary.vm).or(self.replica.map(|replica| &replica.vm))
    }

    /// The cluster at the other end of its replication.
    pub fn peer(&self) -> Option<&'a Fqdn> {
        self.primary.map(|primary| &primary.to).or(self.replica.map(|replica| &replica.primary))
    }

    /// Whether this cluster has the right to run it. An unplanned failover runs its branch without that right.
    pub fn may_run(&self) -> bool {
        let is_own = self.primary.is_some() && !self.is_released() && self.rival.is_none_or(|rival| !rival.yielded);
        let is_taken = self.promotion.is_some_and(|promotion| promotion.order.is_some());
        (is_own || is_taken) && !self.is_right_unknown()
    }

    /// Whether this cluster does not know if it may run it.
    pub fn is_right_unknown(&self) -> bool {
        self.unknown_right.is_some_and(|mark| mark.decided != Some(Side::Here))
    }

    /// Whether a planned failover has given up the right to run it here.
    pub fn is_released(&self) -> bool {
        self.departure.is_some_and(|departure| departure.state.released().is_some())
    }

    /// Whether a planned failover or a branch at the other cluster concerns its primary.
    pub fn is_leaving_or_branched(&self) -> bool {
        self.departure.is_some() || self.rival.is_some()
    }

    /// Whether its rows bar the start of its primary. [`State::is_locked`] knows the one exception.
    pub fn is_locked(&self) -> bool {
        self.is_leaving_or_branched() || self.is_right_unknown()
    }

    /// Whether exactly one node sends it, as a planned failover needs.
    pub fn is_sent(&self) -> bool {
        self.primary
            .is_some_and(|primary| primary.stopped.is_none() && primary.sender.is_some() && primary.rivals.is_empty())
    }

    /// Whether its replica here has become the VM.
    pub fn is_failed_over(&self) -> bool {
        self.promotion.is_some()
    }

    /// Whether its replica must stay on its node, which runs the VM or has its old disks.
    pub fn is_pinned(&self) -> bool {
        self.promotion.is_some() || self.returning.is_some()
    }

    /// Whether its replica has a point and is not being moved, as a test or an unplanned failover needs.
    pub fn is_startable(&self) -> bool {
        self.replica
            .is_some_and(|replica| replica.acknowledged && replica.seeding.is_none() && replica.handover.is_none())
    }

    /// Whether a node has a part in a test, a failover or a reversal of it.
    pub fn is_in_failover(&self) -> bool {
        self.test.is_some() || self.is_pinned() || self.is_leaving_or_branched()
    }
}

impl State {
    /// What is committed about a VM; a record without rows if nothing is.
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

    /// The VMs that are in a failover or whose right is unknown, by id. On a quiet day there is none.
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

    /// Whether `step` would be accepted now: it is applied to a copy of the state.
    pub fn check(&self, vm: VmId, step: &FailoverStep) -> Result<(), Refusal> {
        self.clone().single_failover(Entry { position: self.applied, at: UnixMillis(0) }, vm, step).map(drop)
    }
}
