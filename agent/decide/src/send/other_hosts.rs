//! Decides whether another host may have written a VM's disks without this host's dirty bitmaps recording it.

use landfall_proto::id::{SenderEpoch, UnixMillis};
use landfall_proto::model::PromotionId;
use serde::{Deserialize, Serialize};

/// Whether the site's other hosts have a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OtherHosts {
    /// All are reachable, and none has the VM.
    Without,
    /// All are reachable, and at least one has the VM defined. That host could run the VM too briefly to be noticed.
    WithDefinition,
    /// At least one host is unreachable.
    Unreachable,
}

/// Where a VM was when its disks were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The VM service's run counter for the VM. It changes whenever the VM may have started or stopped here.
    pub run: u64,
    /// Whether the VM was running here.
    pub is_running: bool,
    /// Changes when another host sends the VM.
    pub sender_epoch: SenderEpoch,
    /// The planned failover that blocks starts of the VM on all hosts, if any.
    pub departure: Option<PromotionId>,
    /// Whether other hosts had the VM.
    pub other_hosts: OtherHosts,
    /// When a host last became reachable or unreachable. This reveals an outage between two observations.
    pub hosts_changed_at: Option<UnixMillis>,
}

impl Observation {
    /// Returns true if, since `previous`, the VM may have run through another host's qcow2 front (the image that holds
    /// a raw disk's dirty bitmaps).
    pub fn may_have_used_other_front(&self, previous: &Self) -> bool {
        let is_same_run = self.run == previous.run;
        if (is_same_run && self.is_running && previous.is_running)
            || (self.departure.is_some() && self.departure == previous.departure)
        {
            return false;
        }
        // A VM that stays off is resynced once something changes, and not in every cycle.
        let was_alone = [self, previous].iter().all(|observation| observation.other_hosts == OtherHosts::Without)
            && self.hosts_changed_at == previous.hosts_changed_at;
        self.sender_epoch != previous.sender_epoch || (!was_alone && self != previous)
    }

    /// Returns true if the VM, which is off here, may have run on a host that was unreachable in `previous`.
    pub fn may_have_run_unseen(&self, previous: &Self) -> bool {
        previous.other_hosts == OtherHosts::Unreachable && self.run == previous.run && self != previous
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Position;

    use super::*;

    #[test]
    fn local_overlay_is_stale_after_vm_restart_if_another_host_could_have_run_the_vm() {
        let alone = Observation {
            run: 1,
            is_running: true,
            sender_epoch: SenderEpoch::default(),
            departure: None,
            other_hosts: OtherHosts::Without,
            hosts_changed_at: None,
        };
        let defined = Observation { other_hosts: OtherHosts::WithDefinition, ..alone };
        let unreachable = Observation { other_hosts: OtherHosts::Unreachable, ..alone };
        let restarted = |seen| Observation { run: 2, ..seen };
        let off = |seen| Observation { run: 3, is_running: false, ..seen };
        let leaving = |seen| Observation { departure: Some(PromotionId(7)), ..seen };
        let sent_elsewhere = Observation { sender_epoch: SenderEpoch(Position::new(1, 9)), ..restarted(alone) };
        for (before, now, is_stale) in [
            (alone, restarted(alone), false),
            (defined, unreachable, false),
            (off(defined), off(defined), false),
            (leaving(defined), off(leaving(defined)), false),
            (alone, sent_elsewhere, true),
            (alone, Observation { hosts_changed_at: Some(UnixMillis(9)), ..restarted(alone) }, true),
            (alone, restarted(unreachable), true),
            (defined, restarted(alone), true),
            (off(defined), off(alone), true),
            (off(defined), off(leaving(defined)), true),
        ] {
            assert_eq!(now.may_have_used_other_front(&before), is_stale, "{before:?} {now:?}");
        }
    }
}
