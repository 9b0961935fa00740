//! Decides when the VM of a self-test expires, and how `doctor` reports one that may have been left behind.

use landfall_api::shapes::doctor::Problem;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::selftest::{SELFTEST_DAY_DIVISOR, is_selftest};
use landfall_store::State;

use crate::codes;

/// Returns the self-test VMs whose lifetime is over, whatever their phase. `day_ms` is the length of a day.
pub fn expired(state: &State, now: UnixMillis, day_ms: u64) -> Vec<VmId> {
    let has_expired = |vm: &VmId| {
        let record = state.vm(*vm);
        let created_at = record.replica().map(|row| row.created_at).or(record.primary().map(|row| row.created_at));
        // A clock that was set back must not extend the lifetime without limit.
        created_at.is_some_and(|at| now.0.abs_diff(at.0) >= day_ms / SELFTEST_DAY_DIVISOR)
    };
    state.vm_records().selftests().filter(has_expired).collect()
}

/// Returns advice about `vm` if it is a self-test VM whose home is this site. Only the command knows whether it is still
/// running, so this is never a finding.
pub fn leftover_advice(state: &State, vm: VmId, name: &str) -> Option<Problem> {
    let record = state.vm(vm);
    (is_selftest(vm) && (record.is_home() || record.peer().is_none())).then(|| {
        let remedy = "if no self-test is running, run `landfall site selftest --clean` on the host that started it";
        Problem::warning(codes::SELFTEST_LEFT, name, "this is the temporary VM of a self-test", remedy)
    })
}

#[cfg(test)]
mod tests {
    use landfall_proto::level::Level;
    use landfall_proto::model::{
        Boot, Command, DiskSpec, FailoverId, Found, Frequency, Goal, Progress, RunOptions, RunVm, SiteChange, SiteRun,
        VmSpec,
    };
    use landfall_proto::selftest::selftest_id;

    use super::*;
    use crate::site::hook_scripts::schedule_hooks;
    use crate::site::run::repeated_commands::run_to_cancel;
    use crate::site::{capacity, last_drill};
    use crate::vms::two_sites_tests::{Sites, VM, commit, name};

    const DAY_MS: u64 = 86_400_000;

    /// Returns a replica site at which a self-test VM was placed at the time 1.
    fn replica_site() -> State {
        let [_, mut state] = Sites::new().states;
        state.cluster.level = Level::OWN;
        let disks = vec![DiskSpec { target: name("vda"), bytes: 64 << 20 }];
        let vm =
            VmSpec { id: selftest_id(1), name: name("selftest"), disks, adapters: vec![], launch: Default::default() };
        let place = Command::Place {
            vm: Box::new(vm),
            primary: name("home.test"),
            host: Found::FOUNDER,
            frequency: Frequency::HalfMinute,
            recovery_points: 0,
            instead_of: None,
            lineage: None,
            allocated: Default::default(),
        };
        commit(&mut state, place).unwrap();
        state
    }

    fn drill(vm: VmId) -> SiteRun {
        SiteRun {
            token: FailoverId(vm.0.as_u128()),
            goal: Goal::Drill,
            peer: name("home.test"),
            arrives: true,
            by: String::new(),
            options: RunOptions::default(),
            begun_at: UnixMillis(1),
            ended_at: None,
            cancelled: false,
            fault: None,
            vms: vec![RunVm { vm, name: name("any"), boot: Boot::default(), progress: Progress::default() }],
            findings: None,
        }
    }

    fn change(state: &mut State, change: SiteChange) {
        commit(state, Command::Site(Box::new(change))).unwrap();
    }

    #[test]
    fn only_a_selftest_vm_expires_and_only_after_two_hours() {
        let state = replica_site();
        assert!(expired(&state, UnixMillis(7_200_000), DAY_MS).is_empty());
        assert_eq!(expired(&state, UnixMillis(7_200_001), DAY_MS), [selftest_id(1)]);
    }

    #[test]
    fn cleanup_of_leftover_selftest_vm_is_suggested_only_at_the_primary_site() {
        let state = replica_site();
        assert_eq!(leftover_advice(&state, selftest_id(1), "selftest"), None);
        assert_eq!(leftover_advice(&State::default(), VM, "web"), None);
        let advice = leftover_advice(&State::default(), selftest_id(1), "selftest").unwrap();
        assert!(advice.remedy.contains("landfall site selftest --clean"));
    }

    #[test]
    fn hook_scripts_are_not_scheduled_for_a_selftest() {
        let state = replica_site();
        assert!(!schedule_hooks(&state, 1, &drill(VM), Vec::new()).is_empty());
        assert!(schedule_hooks(&state, 1, &drill(selftest_id(1)), Vec::new()).is_empty(), "a hook script runs");
    }

    #[test]
    fn selftest_is_ignored_by_capacity_planning_default_cancel_and_last_drill_lookup() {
        let mut state = replica_site();
        let home: landfall_proto::id::Fqdn = name("home.test");
        assert_eq!(capacity::replicas_in_boot_order(&state, &home).len(), 1);
        change(&mut state, SiteChange::Begin(Box::new(drill(selftest_id(1)))));
        assert_eq!(run_to_cancel(&state, None, None).unwrap_err().code, codes::NOTHING_TO_CANCEL);
        assert_eq!(run_to_cancel(&state, Some(1), None).unwrap().0, 1);
        change(&mut state, SiteChange::End(1));
        assert!(last_drill(&state, &home).is_none());
    }
}
