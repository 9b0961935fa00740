//! A VM's phase, and the conditions that safety checks ask about.

use landfall_proto::id::Fqdn;
use landfall_proto::model::{Action, Advice, DepartureState, FailoverState, Side, VmSpec};

use crate::state::vms::record::VmRecord;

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
        /// Whether this cluster has given way to that version; see [`VmRecord::has_given_way`].
        yielded: bool,
    },
    /// A planned failover is moving the VM away.
    Leaving(DepartureState),
    /// The VM is failed over to this cluster.
    FailedOver {
        /// Whether the primary site has not handed the VM over, as in an unplanned failover.
        branch: bool,
        /// The state of the failover.
        state: FailoverState,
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
    pub fn phase(self) -> Phase {
        if self.is_right_unknown() {
            Phase::RightUnknown
        } else if let Some(rival) = self.rival() {
            Phase::Branched { keep: rival.keep, yielded: self.has_given_way() }
        } else if let Some(departure) = self.departure() {
            Phase::Leaving(departure.state)
        } else if let Some(failover) = self.failover() {
            Phase::FailedOver { branch: failover.order.is_none(), state: failover.state }
        } else if self.returning().is_some() {
            Phase::Returning
        } else if self.primary().is_some() {
            Phase::Sending
        } else if self.replica().is_some() {
            Phase::Receiving
        } else if self.lineage().is_some() {
            Phase::Detached
        } else {
            Phase::Unprotected
        }
    }

    /// Returns true if this site is the VM's home.
    pub fn is_home(self) -> bool {
        self.home_adapters().is_some()
    }

    /// Returns the VM's specification, if it is replicated.
    pub fn spec(self) -> Option<&'a VmSpec> {
        self.primary().map(|primary| &primary.vm).or(self.replica().map(|replica| &replica.vm))
    }

    /// Returns the VM's name for use in a command if it is unique and needs no quoting, and otherwise its UUID.
    pub fn argument(self) -> String {
        let replicas = self.vms.replicas.values().map(|each| &each.vm);
        let mut specs = replicas.chain(self.vms.primaries.values().map(|each| &each.vm));
        let is_plain = |name: &&str| {
            !name.starts_with('-')
                && name.chars().all(|letter| letter.is_alphanumeric() || "._-".contains(letter))
                && specs.all(|other| other.id == self.id || other.name.as_str() != *name)
        };
        self.spec().map(|spec| spec.name.as_str()).filter(is_plain).map_or_else(|| self.id.to_string(), str::to_owned)
    }

    /// Advises `action` for this VM.
    pub fn advise(self, action: Action) -> Advice {
        action.of(self.argument())
    }

    /// Advises `action` for this VM and names this site, for an error that may be shown at another site.
    pub fn advise_here(self, action: Action) -> Advice {
        Advice { site: self.site.cap().cloned(), ..self.advise(action) }
    }

    /// Returns the cluster that the VM replicates to or from.
    pub fn peer(self) -> Option<&'a Fqdn> {
        self.primary().map(|primary| &primary.to).or(self.replica().map(|replica| &replica.primary))
    }

    /// Returns true if this cluster has the right to run the VM. An unplanned failover runs without that right.
    pub fn may_run(self) -> bool {
        let is_active_primary =
            self.primary().is_some() && !self.is_released() && self.rival().is_none_or(|rival| !rival.yielded);
        let was_handed_here = self.failover().is_some_and(|failover| failover.order.is_some());
        (is_active_primary || was_handed_here) && !self.is_right_unknown()
    }

    /// Returns true if a split brain was resolved for the other site, and no copy here remains to be stopped. Only the
    /// VM's host records that it has yielded, which never happens if the old copy is on no host.
    pub fn has_given_way(self) -> bool {
        let is_on_no_host = self.primary().is_some_and(|primary| primary.sender.is_none());
        self.rival().is_some_and(|rival| rival.yielded || (rival.keep == Some(Side::There) && is_on_no_host))
    }

    /// Returns true if this cluster does not know whether it may run the VM.
    pub fn is_right_unknown(self) -> bool {
        self.unknown_right().is_some_and(|right| right.decided != Some(Side::Here))
    }

    /// Returns true if a planned failover has released this cluster's right to run the VM.
    pub fn is_released(self) -> bool {
        self.departure().is_some_and(|departure| departure.state.released().is_some())
    }

    /// Returns true if the primary is in a planned failover or a split brain.
    pub fn is_leaving_or_branched(self) -> bool {
        self.departure().is_some() || self.rival().is_some()
    }

    /// Returns true if the primary is leaving, branched, or may belong elsewhere. [`Self::is_locked`] also considers restores
    /// and overruled branches.
    pub fn is_right_in_doubt(self) -> bool {
        self.is_leaving_or_branched() || self.is_right_unknown()
    }

    /// Returns true if exactly one host is assigned to send the VM, even while paused. A planned failover requires that.
    pub fn is_sent(self) -> bool {
        self.primary()
            .is_some_and(|primary| primary.stopped.is_none() && primary.sender.is_some() && primary.rivals.is_empty())
    }

    /// Returns true if the VM is failed over to this cluster.
    pub fn is_failed_over(self) -> bool {
        self.failover().is_some()
    }

    /// Returns true if the replica must stay on its host, which runs the VM or has its old disks.
    pub fn is_pinned(self) -> bool {
        self.failover().is_some() || self.returning().is_some()
    }

    /// Returns true if the replica has a point and is not being moved or rebuilt, so it can be tested or failed over.
    pub fn is_startable(self) -> bool {
        self.replica()
            .is_some_and(|replica| replica.acknowledged && replica.seeding.is_none() && replica.handover.is_none())
    }

    /// Returns true if the VM is in a test, failover, split brain or reversal.
    pub fn is_in_failover(self) -> bool {
        self.test().is_some() || self.is_pinned() || self.is_leaving_or_branched()
    }
}
