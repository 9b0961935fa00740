use landfall_proto::id::Root;
use landfall_proto::message::point::Consistency;
use landfall_proto::model::{Command, SiteChange};

use super::*;
use crate::vms::two_sites_tests::{Sites, VM, commit};

const MINUTE: u64 = 60_000;

fn point(sequence: u64, content: u8, taken_at: u64) -> Point {
    Point {
        sequence,
        taken_at: UnixMillis(taken_at),
        consistency: Consistency::Crash,
        bytes: 0,
        root: Root([content; 32]),
        copies: Vec::new(),
        state: PointState::Listed,
        stays: true,
        verified_at: None,
        is_uncompared: Default::default(),
    }
}

fn away() -> State {
    let [_, away] = Sites::new().states;
    away
}

/// Commits the arrival times that are due at `now`. Returns true if there were any.
fn date(state: &mut State, seen: &[SeenPoint], now: u64) -> bool {
    let replica = state.vm(VM).replica().unwrap().clone();
    let Some(dating) = dates_to_commit(state, &replica, seen, UnixMillis(now), MINUTE) else { return false };
    commit(state, Command::Site(Box::new(SiteChange::Dated(replica.host, vec![dating])))).unwrap();
    true
}

fn arrived(point: &Point, at: u64) -> SeenPoint {
    SeenPoint::new(point, UnixMillis(at), false)
}

fn before(state: &State, points: &[Point], time: u64) -> Option<u64> {
    newest_before(state, VM, points, Some(UnixMillis(time)), None).map(|point| point.sequence)
}

#[test]
fn recovery_points_are_selected_by_arrival_time_despite_false_capture_time() {
    let (mut state, points) = (away(), [point(1, 1, 100), point(2, 2, 1), point(3, 3, u64::MAX)]);
    date(&mut state, &[arrived(&points[0], 100), arrived(&points[1], 200), arrived(&points[2], 300)], 300);
    assert_eq!([50, 150, 250, 350].map(|time| before(&state, &points, time)), [None, Some(1), Some(2), Some(3)]);
    assert_eq!(capture_time(&state, VM, &points[2]), UnixMillis(300));
}

#[test]
fn recovery_point_with_reused_sequence_number_does_not_inherit_old_arrival_time() {
    let (mut state, first, again) = (away(), [point(1, 1, 1), point(2, 2, 1)], [point(1, 1, 1), point(2, 9, 1)]);
    date(&mut state, &[arrived(&first[0], 100), arrived(&first[1], 200)], 200);
    assert_eq!(before(&state, &again, 500), Some(1));
    date(&mut state, &[SeenPoint::new(&again[0], UnixMillis(800), true), arrived(&again[1], 900)], 900);
    assert_eq!([500, 900].map(|time| before(&state, &again, time)), [Some(1), Some(2)]);
    assert_eq!(state.vm(VM).dates().unwrap().len(), 2);
}

#[test]
fn recovery_point_arrival_times_survive_upgrade_unless_they_predate_the_replica() {
    let (mut state, points) = (away(), [point(5, 5, 0), point(7, 7, 0)]);
    // The replica was made at 1: the VM has left and come back since number 9 was the newest.
    state.vms.arrive(VM, (5, UnixMillis(0)), None, &[]);
    state.vms.arrive(VM, (9, UnixMillis(0)), None, &[]);
    assert_eq!(before(&state, &points, 500), Some(5));
    state.vms.arrive(VM, (7, UnixMillis(600)), None, &[]);
    date(&mut state, &points.each_ref().map(|point| SeenPoint::new(point, UnixMillis(5000), true)), 5000);
    assert_eq!([500, 600].map(|time| before(&state, &points, time)), [Some(5), Some(7)], "an upgrade keeps the dates");
}

#[test]
fn arrival_times_of_short_lived_recovery_points_are_not_written_to_the_raft_log() {
    let (mut state, first) = (away(), arrived(&point(1, 1, 0), 0));
    assert!(date(&mut state, &[first], 0));
    let head = |sequence: u64| arrived(&Point { stays: false, ..point(sequence, 2, 0) }, sequence * 5000);
    assert!((2..720).all(|sequence| !date(&mut state, &[first, head(sequence)], sequence * 5000 + 4999)));
    let points = [point(1, 1, 0), point(720, 2, 0)];
    let with_host = newest_before(&state, VM, &points, Some(UnixMillis(720 * 5000)), Some(720));
    assert_eq!((before(&state, &points, 720 * 5000), with_host), (Some(1), points.last()));
    assert!(date(&mut state, &[first, head(720)], 720 * 5000 + MINUTE));
    assert_eq!(before(&state, &points, 720 * 5000), Some(720));
}
