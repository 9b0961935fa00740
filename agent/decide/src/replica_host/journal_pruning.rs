//! Chooses the rewind journals that give way when disk space is short.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::Replica;
use landfall_store::State;

use super::quota::Limit;

/// The data for which journals are pruned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PruneFor {
    /// A transfer into the replica. Its size is known only at its end, and it is dropped if it does not fit.
    Transfer,
    /// The recovery points and journals that are already stored.
    Stored,
}

/// Returns true if a transfer may use the part of its site's quota that the journals occupy.
///
/// The site then exceeds its quota until the transfer is stored, and the periodic check has pruned the journals. So
/// they never hold up replication, and a transfer that does not fit even without them leaves them intact. That check
/// runs only while `rewind` is set.
pub fn journals_yield_afterwards(state: &State) -> bool {
    state.site().rewind_span().is_some()
}

/// A replica's lack of disk space under one limit.
pub struct Shortfall<'a> {
    /// The committed state.
    pub state: &'a State,
    /// The replica that needs the space.
    pub replica: &'a Replica,
    /// The limit that it has reached.
    pub limit: Limit,
    /// What it needs the space for.
    pub purpose: PruneFor,
    /// The bytes that each primary site uses at the replica's storage location. Needed only at the failover reserve.
    pub usage: BTreeMap<Fqdn, u64>,
}

impl Shortfall<'_> {
    /// Returns those of `segments` that may be pruned, in the order in which to prune them. `start` gives the number
    /// and the time of a segment's base point.
    pub fn pruning_order<T>(
        &self,
        mut segments: Vec<(VmId, T)>,
        start: impl Fn(&T) -> (u64, UnixMillis),
    ) -> Vec<(VmId, T)> {
        // Prune rewind points from after a failover first. The earlier points may be the only clean history.
        let is_after_failover = |vm: VmId, segment: &T| self.state.vm(vm).is_own_point(start(segment).0);
        let is_clean_history =
            |vm: VmId, segment: &T| self.state.vm(vm).is_failed_over() && !is_after_failover(vm, segment);
        segments.retain(|(vm, segment)| self.yields(*vm) && !(self.runs_here() && is_clean_history(*vm, segment)));
        segments.sort_by_key(|(vm, segment)| {
            (!is_after_failover(*vm, segment), Reverse(self.site_size(*vm)), start(segment).1)
        });
        segments
    }

    fn runs_here(&self) -> bool {
        self.state.vm(self.replica.vm.id).makes_own_points()
    }

    /// Returns true if the journal of `vm` may be pruned.
    fn yields(&self, vm: VmId) -> bool {
        let own = self.replica.vm.id;
        match (self.limit, self.purpose) {
            // A site that fills the storage must not take the history of smaller ones, unless its VMs run here.
            (Limit::Reserve(_), _) => self.site_size(vm) >= self.site_size(own) || self.runs_here(),
            (Limit::Quota(_), PruneFor::Transfer) if journals_yield_afterwards(self.state) => false,
            // Otherwise a transfer that is then dropped could erase all journals for nothing.
            (_, PruneFor::Transfer) => vm == own,
            (_, PruneFor::Stored) => {
                self.state.vm(vm).replica().is_some_and(|other| other.primary == self.replica.primary)
            }
        }
    }

    /// Returns the usage of the site of `vm`. A site above its quota counts as the largest, so that its excess costs no
    /// other site anything.
    fn site_size(&self, vm: VmId) -> u64 {
        let site = &self.state.vm(vm).replica().unwrap_or(self.replica).primary;
        let used = self.usage.get(site).copied().unwrap_or_default();
        if self.state.trust.allowance(site).quota.0.is_some_and(|quota| used > quota) { u64::MAX } else { used }
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::level::Level;
    use landfall_proto::model::{
        Amendment, Command, FailoverId, FailoverStep, Found, Frequency, HistoryStep, Loss, Quota, SiteChange, StayStep,
        VmSpec,
    };

    use super::*;
    use crate::vms::two_sites_tests::{POINT, Sites, VM, commit, founded, name, pair};

    const MIB: u64 = 1 << 20;
    const RESERVE: Limit = Limit::Reserve(MIB);
    /// A second VM of the site of `VM`.
    const SIBLING: VmId = VmId(uuid::Uuid::from_u128(8));
    /// The VM of a site that uses more space than that site.
    const LARGE: VmId = VmId(uuid::Uuid::from_u128(9));
    /// The VM of a site that uses less.
    const SMALL: VmId = VmId(uuid::Uuid::from_u128(10));

    fn hub() -> State {
        let [_, mut hub] = Sites::new().and(SIBLING, "db").states;
        for (id, site) in [(LARGE, "large"), (SMALL, "small")] {
            pair(&mut hub, &founded(site));
            let vm = Box::new(VmSpec { id, ..hub.vm(VM).replica().unwrap().vm.clone() });
            let place = Command::Place {
                vm,
                primary: name(&format!("{site}.test")),
                host: Found::FOUNDER,
                frequency: Frequency::HalfMinute,
                recovery_points: 0,
                instead_of: None,
                lineage: None,
                allocated: Default::default(),
            };
            commit(&mut hub, place).unwrap();
        }
        hub.cluster.level = Level::OWN;
        hub
    }

    /// Returns the VM and the base point of each segment that gives way to `vm`, in order.
    fn pruned(state: &State, vm: VmId, limit: Limit, purpose: PruneFor) -> Vec<(VmId, u64)> {
        let sizes = [("small.test", 10 * MIB), ("home.test", 20 * MIB), ("large.test", 30 * MIB)];
        let usage = BTreeMap::from_iter(sizes.map(|(site, bytes)| (name(site), bytes)));
        let shortfall = Shortfall { state, replica: state.vm(vm).replica().unwrap(), limit, purpose, usage };
        let segments = vec![(VM, 9), (VM, 3), (SIBLING, 2), (SMALL, 1), (LARGE, 5)];
        shortfall.pruning_order(segments, |base| (*base, UnixMillis(*base)))
    }

    #[test]
    fn at_the_reserve_the_largest_site_gives_way_first_and_a_smaller_one_never() {
        let hub = hub();
        let all = [(LARGE, 5), (SIBLING, 2), (VM, 3), (VM, 9), (SMALL, 1)];
        for purpose in [PruneFor::Transfer, PruneFor::Stored] {
            assert_eq!(pruned(&hub, LARGE, RESERVE, purpose), all[..1]);
            assert_eq!(pruned(&hub, VM, RESERVE, purpose), all[..4]);
            assert_eq!(pruned(&hub, SMALL, RESERVE, purpose), all);
        }
    }

    #[test]
    fn site_above_its_quota_gives_way_first_and_takes_nothing_from_a_larger_one() {
        let mut hub = hub();
        let amendment = Amendment { quota: Some(Quota(Some(9 * MIB))), ..Amendment::default() };
        commit(&mut hub, Command::Amend(name("small.test"), Box::new(amendment))).unwrap();
        assert_eq!(pruned(&hub, SMALL, RESERVE, PruneFor::Transfer), [(SMALL, 1)]);
        assert_eq!(pruned(&hub, LARGE, RESERVE, PruneFor::Transfer), [(SMALL, 1), (LARGE, 5)]);
    }

    #[test]
    fn failed_over_vm_takes_from_every_site_but_keeps_its_history_from_before_the_failover() {
        let mut hub = hub();
        let (epoch, id) = (hub.vm(VM).replica().unwrap().epoch, FailoverId(1));
        let step =
            FailoverStep::Unplanned { epoch, id, point: POINT, loss: Loss::default(), if_died: Default::default() };
        commit(&mut hub, Command::Failover { vm: VM, step: Box::new(step) }).unwrap();
        let epoch = hub.vm(VM).replica().unwrap().epoch;
        let fork = StayStep::Fork { epoch, run: Some(id), from: POINT, number: 4 };
        commit(&mut hub, Command::Site(Box::new(SiteChange::History(VM, HistoryStep::Stay(fork))))).unwrap();
        assert_eq!(pruned(&hub, VM, RESERVE, PruneFor::Transfer), [(VM, 9), (LARGE, 5), (SIBLING, 2), (SMALL, 1)]);
    }

    #[test]
    fn under_a_quota_only_stored_data_prunes_and_only_the_journals_of_its_site() {
        let (mut hub, quota) = (hub(), Limit::Quota(20 * MIB));
        let own = [(VM, 3), (VM, 9)];
        assert_eq!(pruned(&hub, VM, quota, PruneFor::Transfer), own, "no periodic check prunes an imported journal");
        let changes = [("rewind".to_owned(), Some("8h".to_owned()))].into();
        commit(&mut hub, Command::Set { changes, expect: None, by: "root".into() }).unwrap();
        assert_eq!(pruned(&hub, VM, quota, PruneFor::Transfer), []);
        assert_eq!(pruned(&hub, VM, quota, PruneFor::Stored), [(SIBLING, 2), (VM, 3), (VM, 9)]);
        assert_eq!(pruned(&hub, VM, Limit::Kept(MIB), PruneFor::Transfer), own);
    }
}
