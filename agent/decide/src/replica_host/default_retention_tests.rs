use landfall_proto::feature;
use landfall_proto::id::{Root, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::point::{Consistency, PointState};
use landfall_proto::model::{Command, FailoverId, FailoverStep, Found, KeptPoint, Loss, SiteChange};
use landfall_proto::unusual_change::{ChangeStep, UnusualChange};

use super::*;
use crate::vms::two_sites_tests::{POINT, Sites, VM, commit, name};

const DAY: u64 = 1000;
const NOW: UnixMillis = UnixMillis(5 * DAY + DAY / 2);
const OTHER: VmId = VmId(uuid::Uuid::from_u128(8));

/// A replica site with two VMs. `VM` has kept the points 1 to 5, each on the day of its number.
fn site() -> State {
    let [_, mut away] = Sites::at_level(feature::SAFE_DEFAULTS).and(OTHER, "db").states;
    for day in 1..=5 {
        let kept = KeptPoint { root: Root([0; 32]), at: UnixMillis(day * DAY), vm: replica(&away).vm };
        away.vms.arrive(VM, (day, kept.at), Some(kept), &[]);
    }
    away
}

fn replica(state: &State) -> Replica {
    state.vm(VM).replica().unwrap().clone()
}

/// Prunes until no point is left to prune, and returns the order. Point 6 is the newest.
fn pruned(state: &State, replica: &Replica, also_held: &[(u64, HoldReason)], is_urgent: bool) -> Vec<u64> {
    let point = |sequence| Point {
        sequence,
        taken_at: UnixMillis(0),
        consistency: Consistency::Application,
        bytes: 0,
        root: Root([0; 32]),
        copies: Vec::new(),
        state: PointState::Listed,
        stays: true,
        verified_at: None,
        is_uncompared: Default::default(),
    };
    let held = |point| {
        let more = also_held.iter().filter(|(held, _)| *held == point).map(|(_, reason)| *reason);
        let first = if point == 6 { HoldReason::Newest } else { HoldReason::Kept };
        HeldPoint { point, is_abandoned: false, holds: more.chain([first]).map(HoldReason::undated).collect() }
    };
    let (mut points, holds, mut order) =
        (Vec::from_iter((1..=6).map(point)), Vec::from_iter((1..=6).map(held)), vec![]);
    while let Some((_, oldest)) = oldest_prunable(state, replica, (&points, &holds), (NOW, DAY), is_urgent) {
        points.retain(|point| point.sequence != oldest.sequence);
        order.push(oldest.sequence);
    }
    order
}

#[test]
fn kept_points_are_pruned_oldest_first_except_the_last_one_older_than_a_day() {
    let (state, replica) = (site(), replica(&site()));
    assert_eq!(pruned(&state, &replica, &[], false), [1, 2, 3]);
    assert_eq!(pruned(&state, &replica, &[], true), [1, 2, 3, 5]);
    let holds = [(1, HoldReason::Label), (2, HoldReason::BeforeFailover), (3, HoldReason::UnusualChange)];
    assert_eq!(pruned(&state, &replica, &holds, false), [2]);
    let hourly = Replica { recovery_points: 4, ..replica };
    assert_eq!(pruned(&state, &hourly, &[], true), [1, 2], "these would be hourly points without the default");
}

#[test]
fn nothing_is_pruned_for_a_chosen_retention_an_unusual_change_or_the_outage_of_another_site() {
    let may_prune = |state: &State| may_prune_for(state, &replica(state), Found::FOUNDER, NOW);
    let after = |command| {
        let mut state = site();
        commit(&mut state, command).unwrap();
        state
    };
    assert!(may_prune(&site()));
    let changes = [("keep_days".to_owned(), Some("14".to_owned()))].into();
    assert!(!may_prune(&after(Command::Set { changes, expect: None, by: "root".into() })));

    let change = UnusualChange { since: NOW, bytes: 9, previous_maximum: 1, point: None, until: UnixMillis(9 * DAY) };
    for vm in [VM, OTHER] {
        assert!(!may_prune(&after(Command::Site(Box::new(SiteChange::Changes(vm, ChangeStep::Warn(change)))))));
    }

    let (epoch, loss) = (site().vm(OTHER).replica().unwrap().epoch, Loss::default());
    let step = FailoverStep::Unplanned { epoch, id: FailoverId(1), point: POINT, loss, if_died: Default::default() };
    let outage = after(Command::Failover { vm: OTHER, step: Box::new(step) });
    assert!(may_prune(&outage));
    let (mut own_outage, labelled) = (site(), [(2, HoldReason::Label)]);
    let (epoch, point) = (replica(&own_outage).epoch, PointName { sequence: 6, ..POINT });
    let step = FailoverStep::Unplanned { epoch, id: FailoverId(1), point, loss, if_died: Default::default() };
    commit(&mut own_outage, Command::Failover { vm: VM, step: Box::new(step) }).unwrap();
    assert_eq!(pruned(&own_outage, &replica(&own_outage), &labelled, true), [1], "the others would free nothing");
    let of_another_site = Replica { primary: name("branch.test"), ..replica(&outage) };
    assert!(!may_prune_for(&outage, &of_another_site, Found::FOUNDER, NOW));
}

#[test]
fn expiry_removes_a_disabled_replica_but_not_one_that_is_replicated() {
    let mut state = site();
    let expired = || Command::Site(Box::new(SiteChange::RetentionExpired(Form, VM)));
    commit(&mut state, expired()).unwrap();
    assert!(state.vm(VM).replica().is_some() && !state.vm(VM).is_expiring(NOW));
    commit(&mut state, Command::RemoveReplica { vm: VM, primary: Some(name("home.test")) }).unwrap();
    assert!(state.vm(VM).is_expiring(NOW));
    commit(&mut state, expired()).unwrap();
    assert!(!state.vm(VM).replica().is_some() && state.vm(VM).kept_points().next().is_none());
}
