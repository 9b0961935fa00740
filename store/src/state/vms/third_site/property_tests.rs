//! Random steps at each of the three sites: the invariants hold after each one, and replaying the log is deterministic.

use landfall_proto::extension::{CascadeState, ExtensionStep};
use landfall_proto::id::Fqdn;
use landfall_proto::model::{Command, FailoverStep};
use proptest::prelude::*;

use crate::state::State;
use crate::state::fixture::{Bench, cap};
use crate::state::vms::history::holds::REPLACED_POINT_MS;
use crate::state::vms::operation::reversal_tests::{POINT, id, step, vm_id};
use crate::state::vms::replica::placement::MAX_REPLACED_POINTS;
use crate::state::vms::third_site::sites_tests::{
    FAR, HOME, NEAR, OTHER, bar, change, follow, home, keep, mark, order, replica_site,
};

/// The kind of a step, and two numbers that select its arguments.
type Pick = (u8, u8, u8);

fn picks(kinds: u8) -> impl Strategy<Value = Vec<Pick>> {
    prop::collection::vec((0..kinds, 0u8..6, 0u8..6), 1..60)
}

fn commit(step: ExtensionStep) -> Command {
    change(step.change(vm_id()))
}

fn home_command(home: &Bench, (kind, one, two): Pick) -> Command {
    let (site, failover) = ([NEAR, FAR, NEAR, FAR, FAR, OTHER][usize::from(one)], u128::from(two % 3) + 1);
    match kind {
        0 => commit(ExtensionStep::Extend(cap(site))),
        1 => commit(ExtensionStep::Off),
        2 => commit(ExtensionStep::Move(cap(site))),
        3 | 4 => commit(home.activation()),
        5 => commit(ExtensionStep::Over(cap(site), id(failover))),
        6 => commit(ExtensionStep::Overrule(None)),
        7 => commit(keep(site, failover)),
        8 | 9 => bar(site, failover),
        10 => step(FailoverStep::Merged { id: id(failover) }),
        11 => step(FailoverStep::Depart { id: id(failover) }),
        12 => step(FailoverStep::Release { id: id(failover), point: POINT }),
        _ => step(FailoverStep::Reinstate { id: id(failover) }),
    }
}

/// Returns the site that has reported a failover with `command`, if it is such a report.
fn reporter(command: &Command) -> Option<&Fqdn> {
    let Command::Failover { step, .. } = command else { return None };
    let FailoverStep::Branch(rival) = &**step else { return None };
    Some(&rival.from)
}

fn check_home(before: &State, command: &Command, home: &Bench) {
    let (cascade, bars) = (&home.row().cascade, home.state.vm(vm_id()).other_bars());
    assert!(cascade.state != CascadeState::Active || home.destination() == cascade.near, "Far has two senders");
    assert!(bars.iter().all(|bar| home.state.vm(vm_id()).is_other_replica_site(&bar.from)), "{bars:?}");
    assert!(bars.iter().all(|bar| bars.iter().filter(|other| other.from == bar.from).count() == 1), "{bars:?}");
    assert!(bars.is_empty() || home.is_barred());
    if reporter(command).is_some_and(|site| before.vm(vm_id()).is_other_replica_site(site)) {
        let first_hop = |state: &State| (state.vm(vm_id()).primary().cloned(), state.vm(vm_id()).rival().cloned());
        assert_eq!(first_hop(&home.state), first_hop(before), "the other replica site has changed the first hop");
    }
}

fn replica_command(site: &Bench, (kind, one, two): Pick) -> Command {
    let (failover, number) = (u128::from(one % 2) + 1, u64::from(two));
    let states =
        [CascadeState::Active, CascadeState::Active, CascadeState::Active, CascadeState::Inactive, CascadeState::Off];
    match kind {
        0 | 1 => commit(follow(states[usize::from(one) % states.len()])),
        2 | 3 => commit(mark((one < 4).then_some(failover), &[u128::from(two % 3)])),
        4 => commit(ExtensionStep::ClearMark(Some(number))),
        5 => commit(ExtensionStep::Hold(number)),
        6 => commit(ExtensionStep::ReceiveDirectly(Some(number))),
        RELEASE => commit(ExtensionStep::Release(vec![number])),
        8 => commit(ExtensionStep::WillMark(id(failover))),
        9 => commit(ExtensionStep::WillForward { point: POINT, base: None, breaks: u32::from(two % 2) }),
        10 => commit(ExtensionStep::Yield(id(failover))),
        11 => commit(ExtensionStep::End(id(failover), order(number))),
        12 => commit(ExtensionStep::Fence(id(failover), order(number))),
        13 => step(site.unplanned_step(failover)),
        14 => step(FailoverStep::Withdraw { id: id(failover) }),
        15 | 16 => step(FailoverStep::Withdrawn { id: id(failover) }),
        _ => Command::RemoveReplica { vm: vm_id(), primary: Some(cap(HOME)) },
    }
}

/// The kind of step that frees a hold.
const RELEASE: u8 = 7;
/// The kinds of step that may change the mark.
const MARKS: [u8; 3] = [2, 3, 4];

fn check_replica_site(before: &Bench, kind: u8, site: &Bench) {
    let mark_at = |site: &Bench| site.state.vm(vm_id()).extension().and_then(|row| row.mark);
    let failover = mark_at(site).map(|mark| mark.failover);
    let accepts_near = site.state.vm(vm_id()).check_forwarder(&cap(NEAR), failover).is_ok();
    let accepts_home = site.state.vm(vm_id()).refuse_direct().is_ok();
    assert_ne!(accepts_near, accepts_home, "a replica site has exactly one sender");
    assert!(failover.is_none() || !accepts_home, "Home may replace the points of a failover");
    assert!(MARKS.contains(&kind) || mark_at(site) == mark_at(before), "the mark has changed");
    let held = site.held_points();
    assert!(held.len() <= MAX_REPLACED_POINTS);
    assert!(kind == RELEASE || before.held_points().iter().all(|point| held.contains(point)), "a hold was displaced");
}

/// Replays the log of `site` on a host that restarts from a snapshot halfway through.
fn check_replay(site: &Bench) {
    let mut state = State::default();
    for (index, (position, proposal)) in site.log.iter().enumerate() {
        let _ = state.apply(*position, proposal);
        if index == site.log.len() / 2 {
            state = State::from_archive(&state.archive().unwrap()).unwrap();
        }
    }
    assert_eq!(state.archive().unwrap(), site.state.archive().unwrap());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn random_steps_at_home_give_far_one_sender_and_no_control_of_the_first_hop(picks in picks(14)) {
        let mut home = home();
        for pick in picks {
            home.at += 1;
            let (before, command) = (home.state.clone(), home_command(&home, pick));
            let _ = home.run(command.clone());
            check_home(&before, &command, &home);
        }
        check_replay(&home);
    }

    #[test]
    fn random_steps_at_a_replica_site_keep_one_sender_mark_and_holds(is_far in any::<bool>(), picks in picks(18)) {
        let mut site = replica_site(if is_far { FAR } else { NEAR });
        for pick in picks {
            site.at += REPLACED_POINT_MS / 40;
            let before = site.clone();
            let _ = site.run(replica_command(&before, pick));
            check_replica_site(&before, pick.0, &site);
        }
        check_replay(&site);
    }
}
