//! Decides how a host treats a VM that it is not responsible for, so that no VM runs on two hosts (invariant R18).

use std::collections::BTreeSet;

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{FailoverId, HomeContent, Side};
use landfall_store::State;
use landfall_store::state::VmRecord;

/// Where a VM exists and runs, as reported by the hosts of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedHosts {
    /// The hosts that run the VM.
    pub runs_on: Vec<MemberId>,
    /// The hosts on which the VM is defined but not running.
    pub off_on: Vec<MemberId>,
}

impl ObservedHosts {
    /// Returns whether the VM runs at this site, or `None` if unknown. The VM counts as off only if `last_host`
    /// confirms that and no other host runs it.
    pub fn is_running(&self, last_host: Option<MemberId>) -> Option<bool> {
        if !self.runs_on.is_empty() {
            return Some(true);
        }
        last_host.is_some_and(|host| self.off_on.contains(&host)).then_some(false)
    }
}

/// Returns true if `host` must prevent `vm` from starting.
pub fn is_barred(state: &State, vm: VmId, host: MemberId) -> bool {
    let record = state.vm(vm);
    match record.replica() {
        Some(_) => held_failover(&record, host).is_none() || state.vm(vm).is_barred_by_takeover(),
        None => state.vm(vm).is_locked(),
    }
}

/// Returns the active failover that gives `host` the right to run `vm`, if any.
pub fn held_failover(vm: &VmRecord<'_>, host: MemberId) -> Option<FailoverId> {
    vm.failover().filter(|failover| failover.host == host && !failover.state.is_over()).map(|failover| failover.id)
}

/// Returns true if the VM defined on `host` is an old copy, left behind when the VM moved to another site.
///
/// Excludes the host that imports the old disks into a replica, because the import sets the definition aside.
pub fn is_old_copy(vm: &VmRecord<'_>, host: MemberId) -> bool {
    let is_importing = |replica_host| vm.returning().is_some() && replica_host == host;
    vm.lineage().is_some() && vm.replica().is_some_and(|replica| !is_importing(replica.host))
}

/// Returns true if this site has committed to ending its local copies of `vm`, because it gave the VM up or the VM is
/// arriving from the other site.
pub fn must_end_local_copies(state: &State, vm: VmId) -> bool {
    let record = state.vm(vm);
    let has_chosen_other = record.rival().is_some_and(|rival| rival.keep == Some(Side::There))
        || record.unknown_right().is_some_and(|mark| mark.decided == Some(Side::There));
    let is_arriving = state.runs.run_of(vm).is_some_and(|(run, _)| run.arrives && run.goal.has_two_halves());
    let is_replaced = record.replica().is_some() && record.lineage().is_some() && (is_arriving || record.is_pinned());
    record.is_released() || has_chosen_other || is_replaced
}

/// How a failed-over VM came to be on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// Whether this host started the VM. Otherwise the VM was migrated to it.
    pub was_started_here: bool,
    /// Whether `cluster recover` may have lost the record of the VM's failover.
    pub may_be_forgotten: bool,
}

/// Returns true if the site canceled the failover of a VM that is on `host`, without involving that host.
pub fn is_failover_revoked(vm: &VmRecord<'_>, host: MemberId, arrival: Arrival) -> bool {
    if vm.replica().is_none() || vm.returning().is_some() || vm.is_right_unknown() {
        return false;
    }
    match vm.failover() {
        Some(failover) if failover.host == host => false,
        Some(failover) if !arrival.was_started_here => failover.state.is_over(),
        _ => !arrival.may_be_forgotten,
    }
}

/// Returns the host that has the images which `vm` left at its home site, if that host is live and not drained.
pub fn old_images_host(state: &State, vm: VmId, live: &BTreeSet<MemberId>) -> Option<MemberId> {
    let definition = state.vm(vm).home_definition().filter(|home| Some(home.left_by) == state.vm(vm).left_by())?;
    let host = state.cluster.member_named(&definition.node)?.id;
    (live.contains(&host) && !state.cluster.drained.contains(&host)).then_some(host)
}

/// Returns true if a definition of `vm` on `host` would start from older disks than those that a failback wrote.
pub fn is_outdated(state: &State, vm: VmId, host: MemberId) -> bool {
    let is_written = state.vm(vm).inbound().is_some_and(|inbound| inbound.content != HomeContent::Old);
    is_written && state.vm(vm).inbound_host().is_some_and(|writer| writer != host)
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::Action;

    use super::*;
    use crate::vms::two_sites_tests::{Sites, VM};

    #[test]
    fn vm_is_off_only_if_last_host_reports_off_and_no_other_runs_it() {
        let [last, other] = [1, 2].map(MemberId::from_number);
        let runs = |runs_on: &[MemberId], off_on: &[MemberId]| {
            ObservedHosts { runs_on: runs_on.to_vec(), off_on: off_on.to_vec() }.is_running(Some(last))
        };
        assert_eq!(runs(&[], &[last]), Some(false));
        assert_eq!(runs(&[other], &[last]), Some(true));
        assert_eq!(runs(&[], &[other]), None);
    }

    #[test]
    fn failed_over_vm_is_not_stopped_if_its_failover_may_have_been_lost_from_cluster_state() {
        let at_rest = Sites::new();
        let running = at_rest.given(1, Action::Unplanned).unwrap();
        let cancelling = running.given(1, Action::Cancel).unwrap();
        let is_stopped =
            |sites: &Sites, came| is_failover_revoked(&sites.states[1].vm(VM), MemberId::from_number(2), came);
        let migrated = Arrival { was_started_here: false, may_be_forgotten: false };
        assert!(!is_stopped(&running, migrated));
        assert!(is_stopped(&cancelling, migrated));
        let started = Arrival { was_started_here: true, may_be_forgotten: false };
        assert!(is_stopped(&at_rest, started));
        assert!(!is_stopped(&at_rest, Arrival { may_be_forgotten: true, ..started }));
    }
}
