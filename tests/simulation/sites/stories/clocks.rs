//! Wall clocks that jump at the replica site. Nothing may expire early, and daily points must continue.

use std::collections::BTreeSet;
use std::time::Duration;

use super::alerts::has_alert;
use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::world::{SiteShape, cap};
use crate::sites::{History, run_history};

const HOME: usize = 0;
const AWAY: usize = 1;
/// The only host of the replica site, or its first.
const REPLICA_HOST: usize = 1;
const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;
/// The agents' day, by which daily points and branches age. Labels are given in real units.
const DAY: Duration = Duration::from_secs(120);

fn sites(seed: u64, away: SiteShape) -> History {
    let mut history = History::new(seed, &[ONE_HOST, away], vec![[HOME, AWAY]]);
    history.world.day = Some(DAY);
    history
}

impl History {
    async fn listed_points(&self) -> BTreeSet<u64> {
        let points = self.world.read(self.world.agents_of(AWAY)[0], "point list db").await;
        points.as_array().unwrap().iter().map(|point| point["point"].as_u64().unwrap()).collect()
    }

    fn daily_points(&self) -> BTreeSet<u64> {
        self.world.state(AWAY).unwrap().vm(self.id(DB)).kept_points().map(|(point, _)| point).collect()
    }

    /// Labels a new point for `keep`, and returns its number.
    async fn label_for(&mut self, keep: &str) -> u64 {
        self.expect(HOME, &format!("point create db --label for-{keep} --keep {keep}"), 0).await;
        let state = self.world.state(AWAY).unwrap();
        state.vm(self.id(DB)).labels(Default::default()).last().unwrap().point.sequence
    }

    /// Returns a labelled point and two daily points. Nothing else retains them.
    async fn retain_points(&mut self) -> BTreeSet<u64> {
        self.expect(HOME, "vm set db --recovery-points 0", 0).await;
        self.expect(AWAY, "settings set keep_days=14 rewind=off", 0).await;
        self.pass(A_WHILE).await;
        let labelled = self.label_for("2h").await;
        self.pass(DAY).await;
        let daily = self.daily_points();
        assert!(daily.len() >= 2 && !daily.contains(&labelled), "{daily:?}");
        daily.into_iter().chain([labelled]).collect()
    }

    async fn expect_retained(&self, retained: &BTreeSet<u64>) {
        let listed = self.listed_points().await;
        assert!(listed.is_superset(retained), "a point of {retained:?} has expired early: {listed:?}");
    }

    /// Checks that the next two days get a point each, and that all of `retained` outlast them.
    async fn expect_normal_days(&mut self, retained: &BTreeSet<u64>) {
        self.pass(A_WHILE).await;
        self.expect_retained(retained).await;
        let before = self.daily_points();
        self.pass(2 * DAY + A_WHILE).await;
        let added = self.daily_points().difference(&before).count();
        assert!((2..=3).contains(&added), "{added} daily points were added in two days");
        self.expect_retained(retained).await;
    }

    async fn has_clock_finding(&self) -> bool {
        let report = self.world.read(self.world.agents_of(AWAY)[0], "doctor").await;
        report["findings"].as_array().unwrap().iter().any(|finding| finding["code"] == "clock_jumped")
    }

    async fn reboot_with_clock_error(&mut self, host: usize, millis: i64) {
        self.world.power_off(&[host]).await;
        self.set_clock_error(host, millis);
        self.world.power_on(host).await;
        self.pass(A_WHILE).await;
    }

    /// Lets `time` pass on every host at once, without simulating it.
    fn skip(&self, time: Duration) {
        self.world.nodes.iter().for_each(|node| node.clock.stand_still(time));
    }
}

#[test]
fn clock_that_is_a_year_ahead_for_30_seconds_deletes_nothing_and_raises_an_alert() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, ONE_HOST), async |history| {
            let retained = history.retain_points().await;
            history.set_clock_error(REPLICA_HOST, YEAR_MS);
            history.pass(A_WHILE).await;
            history.expect(AWAY, "point remove db --older-than 1d --yes", 0).await;
            history.set_clock_error(REPLICA_HOST, 0);
            history.expect_normal_days(&retained).await;
            let inboxes = history.alerts_during(Duration::from_secs(400)).await;
            assert!(has_alert(&inboxes[AWAY], "clock_jumped"), "{inboxes:#?}");
            history.skip(Duration::from_secs(3600));
            history.pass(A_WHILE).await;
            assert!(!history.has_clock_finding().await, "the finding does not end");
        })
        .await
    });
}

#[test]
fn clock_that_jumps_across_a_reboot_deletes_no_point_or_branch() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, ONE_HOST), async |history| {
            let retained = history.retain_points().await;
            history.after_an_outage().await;
            // With days this short, the old copies have run for more than an hour.
            history.expect(HOME, &format!("site resolve --keep {} --yes", cap(AWAY)), 0).await;
            history.expect(AWAY, "site failback --yes", 0).await;
            history.pass(A_WHILE).await;
            let branches = history.world.read(REPLICA_HOST, "failover status db").await["branches"].clone();
            assert!(!branches.as_array().unwrap().is_empty(), "the failback has left no branch");
            // The second boot finds the wrong time in its log.
            for _ in 0..2 {
                history.reboot_with_clock_error(REPLICA_HOST, 48 * HOUR_MS).await;
                history.pass(A_WHILE).await;
                assert!(history.has_clock_finding().await);
            }
            history.expect_retained(&retained).await;
            assert_eq!(history.world.read(REPLICA_HOST, "failover status db").await["branches"], branches);
            history.set_clock_error(REPLICA_HOST, 0);
            history.expect_normal_days(&retained).await;
        })
        .await
    });
}

#[test]
fn leader_with_a_wrong_clock_expires_nothing() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, UNSHARED), async |history| {
            let mut retained = history.retain_points().await;
            let state = history.world.state(AWAY).unwrap();
            let leader = &state.cluster.members.get(&state.cluster.leadership.unwrap().member).unwrap().node;
            let is_follower = |host: &usize| history.world.nodes[*host].name != leader.as_str();
            let host = history.world.hosts_of(AWAY).into_iter().rfind(is_follower).unwrap();
            history.reboot_with_clock_error(host, 48 * HOUR_MS).await;
            assert!(history.has_clock_finding().await, "a follower's clock is not reported");
            history.expect(AWAY, &format!("broker move {}", history.world.nodes[host].name), 0).await;
            history.pass(A_WHILE).await;
            // A new label makes the state machine drop those that it takes for expired.
            retained.insert(history.label_for("3h").await);
            history.pass(DAY).await;
            history.expect_retained(&retained).await;
            history.set_clock_error(host, 0);
            history.expect_normal_days(&retained).await;
        })
        .await
    });
}

#[test]
fn points_retained_while_the_clock_is_in_the_past_outlast_its_correction() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, ONE_HOST), async |history| {
            let mut retained = history.retain_points().await;
            history.set_clock_error(REPLICA_HOST, -10 * YEAR_MS);
            retained.insert(history.label_for("3h").await);
            let before = history.daily_points();
            history.pass(DAY + A_WHILE).await;
            assert!(history.daily_points().len() > before.len(), "the daily points have stopped");
            retained.extend(history.daily_points());
            history.set_clock_error(REPLICA_HOST, 0);
            history.expect_normal_days(&retained).await;
        })
        .await
    });
}

#[test]
fn data_loss_is_unknown_after_a_boot_in_the_past() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, ONE_HOST), async |history| {
            history.lose(HOME).await;
            history.reboot_with_clock_error(REPLICA_HOST, -10 * YEAR_MS).await;
            let vm = history.world.read(REPLICA_HOST, "vm show db").await;
            assert!(vm["recoverable_rpo_seconds"].is_null() && vm["age_unknown"] == true, "{vm}");
            let site_plan = format!("site failover {} --dry-run", cap(HOME));
            for line in ["vm list", "failover unplanned db --dry-run", &site_plan] {
                let said = history.expect(AWAY, line, 0).await;
                assert!(said.contains("unknown") && !said.contains(" 0s"), "{said}");
            }
            assert!(history.world.read(REPLICA_HOST, &site_plan).await["vms"][0]["loss_seconds"].is_null());
            history.expect(AWAY, &format!("site failover {} --yes", cap(HOME)), 0).await;
            let status = history.world.read(REPLICA_HOST, "failover status db").await;
            assert!(status["point"].is_u64() && status["loss_seconds"].is_null(), "{status}");
        })
        .await
    });
}

#[test]
fn site_that_was_off_for_a_month_catches_up_gradually() {
    const REAL_DAY: Duration = Duration::from_secs(24 * 3600);
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[HOME, AWAY]]), async |history| {
            history.expect(HOME, "vm set db --recovery-points 0", 0).await;
            history.expect(AWAY, "settings set keep_days=0 rewind=off", 0).await;
            let (short, long) = (history.label_for("1d").await, history.label_for("3d").await);
            // The resync after the power cut holds the newest point, which must be another one.
            history.pass(A_WHILE).await;
            history.world.power_off(&[HOME, REPLICA_HOST]).await;
            history.skip(30 * REAL_DAY);
            for host in [HOME, REPLICA_HOST] {
                history.world.power_on(host).await;
            }
            for (labels, is_reported) in [(vec![short, long], true), (vec![long], true), (vec![], false)] {
                history.pass(4 * A_WHILE).await;
                history.expect(HOME, "point create db --label now --keep 1h", 0).await;
                history.pass(A_WHILE).await;
                let listed = history.listed_points().await;
                assert_eq!(Vec::from_iter(listed.into_iter().filter(|point| [short, long].contains(point))), labels);
                assert_eq!(history.has_clock_finding().await, is_reported);
                history.skip(REAL_DAY * 9 / 10);
            }
        })
        .await
    });
}
