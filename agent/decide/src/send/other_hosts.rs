//! Decides whether another host may have written a VM's disks without this host's dirty bitmaps recording it.

use landfall_proto::id::{SenderEpoch, UnixMillis};
use landfall_proto::model::FailoverId;
use serde::{Deserialize, Serialize};

/// Whether the site's other hosts answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OtherHosts {
    /// All are reachable. The aliases are what 0.7.0 stored.
    #[serde(alias = "Without", alias = "WithDefinition")]
    Reachable,
    /// At least one host is unreachable.
    Unreachable,
}

/// The state of the site when the disks of a stopped VM were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The VM service's run counter for the VM. It changes whenever the VM may have started or stopped here.
    pub run: u64,
    /// Changes when another host sends the VM.
    pub sender_epoch: SenderEpoch,
    /// The planned failover that blocks starts of the VM on all hosts, if any.
    pub departure: Option<FailoverId>,
    /// Whether the other hosts answered.
    pub other_hosts: OtherHosts,
    /// When a host last became reachable or unreachable. This reveals an outage between two observations.
    pub hosts_changed_at: Option<UnixMillis>,
}

impl Observation {
    /// Returns true if the VM, which is off here, may have run on a host that was unreachable in `previous`.
    pub fn may_have_run_unseen(&self, previous: &Self) -> bool {
        previous.other_hosts == OtherHosts::Unreachable && self.run == previous.run && self != previous
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_vm_may_have_run_unseen_once_an_unreachable_host_returns() {
        let reachable = Observation {
            run: 1,
            sender_epoch: SenderEpoch::default(),
            departure: None,
            other_hosts: OtherHosts::Reachable,
            hosts_changed_at: None,
        };
        let unreachable = Observation { other_hosts: OtherHosts::Unreachable, ..reachable };
        for (before, now, is_stale) in [
            (reachable, unreachable, false),
            (unreachable, unreachable, false),
            (unreachable, Observation { run: 2, ..reachable }, false),
            (unreachable, reachable, true),
            (unreachable, Observation { hosts_changed_at: Some(UnixMillis(9)), ..unreachable }, true),
            (unreachable, Observation { departure: Some(FailoverId(7)), ..unreachable }, true),
        ] {
            assert_eq!(now.may_have_run_unseen(&before), is_stale, "{before:?} {now:?}");
        }
    }
}
