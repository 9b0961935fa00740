//! Per-VM state that the ledger does not track: the last observation, and the pending commands.

use std::time::Duration;

use super::second_disk::SecondDisk;
use super::world::Running;

/// A command that may start a VM from a point.
#[derive(Clone, Copy, Debug)]
pub struct Failover {
    pub side: usize,
    pub typed_at: Duration,
    /// When the point that the command must use was known to contain all of the VM's writes, if ever.
    pub complete_at: Option<Duration>,
}

/// A failover that has started a VM without its last writes.
#[derive(Clone, Copy, Debug)]
pub struct Loss {
    pub by: Failover,
    /// The time of the first lost write.
    pub since: Duration,
}

#[derive(Debug, Default)]
pub struct Vm {
    pub name: String,
    pub home: usize,
    /// The site whose version is authoritative in the ledger.
    pub keeper: usize,
    /// The last observed state at each site.
    pub running: [Option<Running>; 2],
    pub second: SecondDisk,
    /// When the VM last received writes made elsewhere, through an attached disk or another version.
    pub disks_since: Duration,
    /// When a point last contained all of the VM's writes.
    pub complete_at: Option<Duration>,
    /// The commands that have yet to start it, oldest first.
    pub failovers: Vec<Failover>,
    /// A loss that has not yet been compared with the reported loss.
    pub loss: Option<Loss>,
    /// Whether the other site has a version of its own.
    pub is_forked: bool,
    /// Whether each site has had time to learn that the other site's version is authoritative.
    pub could_know: [bool; 2],
    /// Whether an operator has chosen the other site's version, by `cancel` or `resolve`.
    pub may_return: bool,
    /// Whether an operator has disabled replication, which unlocks an old copy.
    pub is_disabled: bool,
    /// The site at which an operator has run `vm stop`.
    pub stopping_at: Option<usize>,
    pub is_template: bool,
    /// The site at which the VM's domain was removed.
    pub gone_at: Option<usize>,
    /// Whether the VM's replica was removed too.
    pub is_deleted: bool,
}

impl Vm {
    /// Records that the VM's domain at `side` was removed.
    pub fn vanish(&mut self, side: usize) {
        self.gone_at = Some(side);
        self.second.orphan(side);
    }

    /// Another version is authoritative from `now` on.
    pub fn pass_to(&mut self, side: usize, now: Duration) {
        self.keeper = side;
        self.disks_since = now;
        self.complete_at = None;
        self.is_forked = false;
        self.could_know = [false; 2];
        self.may_return = false;
    }

    /// Whether a command may yet start it at the other site from a point.
    pub fn may_fork(&self) -> bool {
        self.failovers.iter().any(|failover| failover.side != self.keeper)
    }
}
