use landfall_proto::id::VmId;
use landfall_proto::id::{Root, VmName};
use landfall_proto::message::point::Consistency;
use landfall_proto::model::KeptPoint;
use landfall_store::State;

use super::*;

const DAY: u64 = 1000;
const VM: VmId = VmId(uuid::Uuid::from_u128(7));

fn point(sequence: u64, taken_at: u64) -> Point {
    let (consistency, root, state) = (Consistency::Application, Root([0; 32]), PointState::Listed);
    Point {
        sequence,
        taken_at: UnixMillis(taken_at),
        consistency,
        bytes: 0,
        root,
        copies: Vec::new(),
        state,
        stays: true,
        verified_at: None,
        is_uncompared: Default::default(),
    }
}

/// Offers a point at each of `times`, whose sender claims the time `claimed`.
fn offered(site: &mut State, days: u64, times: impl Iterator<Item = u64>, claimed: u64) {
    for now in times {
        let Some(arrival) =
            (RetentionPolicy { days, day_ms: DAY }).next_change(site.vm(VM), &point(now, claimed), UnixMillis(now))
        else {
            continue;
        };
        let name: VmName = "vm".parse().unwrap();
        let vm = landfall_proto::model::VmSpec {
            id: VM,
            name,
            disks: Vec::new(),
            adapters: Vec::new(),
            launch: Default::default(),
        };
        let kept = arrival.keep.then_some(KeptPoint { root: Root([0; 32]), at: UnixMillis(now), vm });
        site.vms.arrive(VM, (now, UnixMillis(now)), kept, &arrival.drop);
        assert!(site.vm(VM).kept_points().count() <= 22);
    }
}

fn ages(site: &State, now: u64) -> Vec<u64> {
    site.vm(VM).kept_points().map(|(_, point)| (now - point.at.0) / DAY).collect()
}

#[test]
fn retention_keeps_daily_then_weekly_recovery_points_regardless_of_sender_clock() {
    for claimed in [0, u64::MAX] {
        let mut site = State::default();
        offered(&mut site, 35, (0..=200 * DAY).step_by(10), claimed);
        assert_eq!(ages(&site, 200 * DAY), [32, 25, 18, 11, 7, 6, 5, 4, 3, 2, 1, 0]);
    }
    offered(&mut State::default(), 90, (0..=400 * DAY).step_by(100), 0);
}

#[test]
fn clock_jump_prunes_only_two_recovery_points_and_zero_day_retention_prunes_all() {
    let mut site = State::default();
    offered(&mut site, 35, (0..=40 * DAY).step_by(100), 0);
    let before = site.vm(VM).kept_points().count();
    offered(&mut site, 35, 9000 * DAY..9001 * DAY, 0);
    assert_eq!(site.vm(VM).kept_points().count(), before - 1);
    offered(&mut site, 0, [9002 * DAY].into_iter(), 0);
    assert_eq!(site.vm(VM).kept_points().count(), 0);
}

#[test]
fn recovery_points_are_still_retained_after_sequence_numbers_restart() {
    let (mut site, keeping) = (State::default(), RetentionPolicy { days: 35, day_ms: DAY });
    offered(&mut site, 35, [DAY].into_iter(), 0);
    let keeps = |sequence| {
        keeping.next_change(site.vm(VM), &point(sequence, 0), UnixMillis(2 * DAY)).is_some_and(|one| one.keep)
    };
    assert_eq!([keeps(3), keeps(DAY)], [true, false], "a number names one kept point");
}

#[test]
fn point_dated_in_the_future_does_not_make_every_point_a_daily_point() {
    let mut site = State::default();
    offered(&mut site, 35, [365 * DAY].into_iter().chain((0..3 * DAY).step_by(100)), 0);
    assert_eq!(Vec::from_iter(site.vm(VM).kept_points().map(|(_, kept)| kept.at.0 / DAY)), [0, 1, 2, 365]);
}
