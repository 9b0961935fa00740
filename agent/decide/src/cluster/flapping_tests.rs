//! Tests when a flapping node is quarantined, and when its quarantine ends.

use proptest::prelude::*;

use super::*;
use crate::codes;

fn id(number: u64) -> MemberId {
    MemberId::from_number(number)
}

fn at(seconds: u64) -> Time {
    Time(Duration::from_secs(seconds))
}

/// The view of `r1` in a cluster of three, updated twice a second.
struct Observer {
    flapping: FlapDetector,
    half_seconds: u64,
}

impl Observer {
    fn new() -> Self {
        let mut observer = Self { flapping: FlapDetector::default(), half_seconds: 0 };
        observer.observe(1, &[2, 3]);
        observer
    }

    fn now(&self) -> Time {
        Time(Duration::from_millis(self.half_seconds * 500))
    }

    /// Observes the nodes `live` as up for `seconds`.
    fn observe(&mut self, seconds: u64, live: &[u64]) -> Vec<QuarantineEvent> {
        let mut changes = Vec::new();
        for _ in 0..seconds * 2 {
            self.half_seconds += 1;
            let live = (1..=3).map(|n| (id(n), n == 1 || live.contains(&n))).collect();
            changes.extend(self.flapping.update(self.now(), id(1), &live));
        }
        changes
    }

    /// Observes `r3` as down for ten seconds and up for twenty, `times` times.
    fn flap(&mut self, times: u64) -> Vec<QuarantineEvent> {
        (0..times).flat_map(|_| [self.observe(10, &[2]), self.observe(20, &[2, 3])].concat()).collect()
    }
}

#[test]
fn node_lost_three_times_in_ten_minutes_is_quarantined_until_stable() {
    let mut observer = Observer::new();
    assert_eq!(observer.flap(2), []);
    assert_eq!(observer.flap(1), [QuarantineEvent::Began(id(3))]);
    let held = observer.flapping.quarantined();
    assert_eq!((held.len(), held[&id(3)].losses, held[&id(3)].required_uptime), (1, 3, REQUIRED_UPTIME));
    assert_eq!(held[&id(3)].until, Some(observer.now().after(REQUIRED_UPTIME - Duration::from_millis(19_500))));
    assert_eq!(observer.observe(250, &[2, 3]), []);
    // Another failure restarts the required uptime.
    assert_eq!(observer.flap(1), []);
    assert_eq!(observer.observe(275, &[2, 3]), []);
    assert_eq!(observer.observe(10, &[2, 3]), [QuarantineEvent::Ended(id(3))]);
    assert!(observer.flapping.quarantined().is_empty());
    assert_eq!(observer.flap(2), [], "it begins with nothing against it");
}

#[test]
fn repeated_quarantine_doubles_up_to_a_limit_and_resets_over_time() {
    let mut observer = Observer::new();
    let mut needs = Vec::new();
    for _ in 0..6 {
        assert_eq!(observer.flap(3), [QuarantineEvent::Began(id(3))]);
        let held = observer.flapping.quarantined()[&id(3)];
        needs.push(held.required_uptime.as_secs() / 60);
        assert_eq!(observer.observe(held.required_uptime.as_secs(), &[2, 3]), [QuarantineEvent::Ended(id(3))]);
    }
    assert_eq!(needs, [5, 10, 20, 40, 80, 80]);
    observer.observe(RELAPSE_WINDOW.as_secs(), &[2, 3]);
    observer.flap(3);
    assert_eq!(observer.flapping.quarantined()[&id(3)].required_uptime, REQUIRED_UPTIME);
}

#[test]
fn operator_reset_ends_quarantine_and_clears_failure_history() {
    let mut observer = Observer::new();
    observer.flap(3);
    assert!(observer.flapping.reset_member(id(3)));
    assert!(!observer.flapping.reset_member(id(3)) && observer.flapping.quarantined().is_empty());
    assert_eq!(observer.flap(2), []);
    observer.flap(1);
    assert_eq!(observer.flapping.quarantined()[&id(3)].required_uptime, REQUIRED_UPTIME, "no relapse");
}

#[test]
fn isolated_or_stalled_agent_quarantines_no_node() {
    let mut observer = Observer::new();
    let excused = |members: &[u64]| members.iter().map(|n| QuarantineEvent::Excused(id(*n))).collect::<Vec<_>>();
    for _ in 0..5 {
        // This agent is isolated, and loses the other nodes one after the other.
        let lost = [
            observer.observe(3, &[2]),
            observer.observe(10, &[]),
            observer.observe(2, &[3]),
            observer.observe(20, &[2, 3]),
        ];
        assert_eq!(lost.concat(), excused(&[2, 3]));
    }
    for _ in 0..5 {
        observer.half_seconds += 20;
        assert_eq!([observer.observe(3, &[2]), observer.observe(20, &[2, 3])].concat(), excused(&[3]));
    }
    // With two nodes, neither can tell which one has failed.
    let mut two = FlapDetector::default();
    for look in 0..4_000 {
        let live = BTreeMap::from([(id(1), true), (id(2), look / 40 % 2 == 0)]);
        let lost = look % 80 == 40;
        assert_eq!(
            two.update(Time(Duration::from_millis(look * 500)), id(1), &live),
            excused(if lost { &[2] } else { &[] })
        );
    }
}

#[test]
fn removed_or_never_seen_node_is_not_quarantined() {
    let mut flapping = FlapDetector::default();
    for look in 0..100 {
        let live = BTreeMap::from([(id(1), true), (id(2), true), (id(3), false)]);
        assert_eq!(flapping.update(at(look), id(1), &live), []);
    }
    let mut observer = Observer::new();
    observer.flap(3);
    assert_eq!(observer.flapping.update(observer.now(), id(1), &BTreeMap::from([(id(1), true), (id(2), true)])), []);
    assert!(observer.flapping.quarantined().is_empty());
}

#[test]
fn quarantined_node_warning_gives_failure_count_and_command_to_restore_the_node() {
    let held = QuarantineReport { member: id(3), losses: 4, steady_seconds: 600, until: None };
    let found = findings(&[("r3".parse().unwrap(), held)]);
    assert_eq!((found[0].code.as_str(), found[0].about.as_str()), (codes::NODE_QUARANTINED, "r3"));
    assert!(found[0].message.contains("down 4 times within 10 minutes") && found[0].message.contains("10 minutes"));
    assert!(found[0].remedy.contains("node restore r3"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn quarantine_needs_failure_threshold_and_ends_once_node_is_stable(
        spans in proptest::collection::vec((1u64..400, 1u64..60), 0..30)
    ) {
        let mut observer = Observer::new();
        let mut lost = Vec::new();
        for (up, down) in spans {
            let mut changes = observer.observe(up, &[2, 3]);
            lost.push(observer.half_seconds / 2);
            changes.extend(observer.observe(down, &[2]));
            let within = |end: u64| lost.iter().filter(|at| (end.saturating_sub(FAILURE_WINDOW.as_secs())..=end).contains(*at)).count();
            let most = lost.iter().map(|at| within(*at)).max().unwrap_or(0);
            if changes.iter().any(|change| matches!(change, QuarantineEvent::Began(_))) {
                prop_assert!(most >= FAILURE_THRESHOLD, "{lost:?}");
            }
        }
        observer.observe(REQUIRED_UPTIME_MAX.as_secs() + 1, &[2, 3]);
        prop_assert!(observer.flapping.quarantined().is_empty());
    }
}
