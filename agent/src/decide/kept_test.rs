use landfall_proto::id::{Root, VmName};
use landfall_proto::message::point::Consistency;
use landfall_proto::model::KeptPoint;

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
    }
}

/// Offers a point at each of `times`, whose sender claims the time `claimed`.
fn offered(site: &mut SiteState, days: u64, times: impl Iterator<Item = u64>, claimed: u64) {
    for now in times {
        let Some(arrival) = (Keeping { days, day_ms: DAY }).arrival(site, VM, &point(now, claimed), UnixMillis(now))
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
        site.arrive(VM, (now, UnixMillis(now)), kept, &arrival.drop);
        assert!(site.kept_of(VM).count() <= 22);
    }
}

fn ages(site: &SiteState, now: u64) -> Vec<u64> {
    site.kept_of(VM).map(|(_, point)| (now - point.at.0) / DAY).collect()
}

#[test]
fn there_is_one_point_a_day_for_a_week_and_then_one_a_week_whatever_the_sender_claims() {
    for claimed in [0, u64::MAX] {
        let mut site = SiteState::default();
        offered(&mut site, 35, (0..=200 * DAY).step_by(10), claimed);
        assert_eq!(ages(&site, 200 * DAY), [32, 25, 18, 11, 7, 6, 5, 4, 3, 2, 1, 0]);
    }
    offered(&mut SiteState::default(), 90, (0..=400 * DAY).step_by(100), 0);
}

#[test]
fn a_clock_that_jumps_by_years_takes_two_points_and_only_the_setting_takes_all() {
    let mut site = SiteState::default();
    offered(&mut site, 35, (0..=40 * DAY).step_by(100), 0);
    let before = site.kept_of(VM).count();
    offered(&mut site, 35, 9000 * DAY..9001 * DAY, 0);
    assert_eq!(site.kept_of(VM).count(), before - 1);
    offered(&mut site, 0, [9002 * DAY].into_iter(), 0);
    assert_eq!(site.kept_of(VM).count(), 0);
}

#[test]
fn a_point_that_is_dated_back_is_not_taken_for_an_older_one() {
    let mut site = SiteState::default();
    let points = [point(DAY, DAY), point(2 * DAY, 2 * DAY), point(3 * DAY, 1), point(3 * DAY + 1, 1)];
    let before =
        |site: &SiteState, time| newest_before(site, VM, &points, Some(UnixMillis(time))).map(|point| point.sequence);
    assert_eq!(before(&site, 2500), Some(3 * DAY + 1), "without kept points only the sender's clock is known");
    offered(&mut site, 35, [DAY, 2 * DAY, 3 * DAY].into_iter(), 0);
    assert_eq!(
        [500, 1500, 2500, 3500].map(|time| before(&site, time)),
        [None, Some(DAY), Some(2 * DAY), Some(3 * DAY)]
    );
    assert_eq!(instant(&site, VM, &point(DAY, u64::MAX)), UnixMillis(DAY));
}
