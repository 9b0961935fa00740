//! Long outages: a failed-over VM has recovery points and a second copy, and survives the loss of its host.

use std::time::Duration;

use landfall_kit::ledger::Disks;
use landfall_proto::model::DepartureState;
use serde_json::Value;

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::invariants::{points_in, read_point};
use crate::sites::world::{INTERVAL, MINUTE, SiteShape, cap};
use crate::sites::{History, run_history};

const TWO_HOSTS: SiteShape = SiteShape { hosts: 2, shares_storage: false };

impl History {
    /// Returns the numbers of the database's points on `host`, and the content of the newest.
    fn points_on(&self, host: usize) -> (Vec<u64>, Option<Disks>) {
        let folder = self.hypervisors().hosts[host].storage().join(self.id(DB).to_string());
        let points = points_in(&folder);
        let newest = points.last().map(|point| read_point(&folder, point).unwrap());
        (points.iter().map(|point| point.sequence).collect(), newest)
    }

    /// The hosts of Away whose newest point has all that the database wrote until two intervals ago.
    fn up_to_date_hosts(&self) -> usize {
        let since = self.now() - 2 * INTERVAL;
        let newest = self.world.agents_of(1).into_iter().filter_map(|host| self.points_on(host).1);
        let last = self.hypervisors().ledger.disks(DB).clone();
        let descends = |disks: &Disks| disks.iter().all(|(name, content)| content.is_subset(&last[name]));
        newest.filter(|disks| descends(disks) && self.hypervisors().ledger.is_as_new_as(DB, disks, since)).count()
    }

    async fn db_at_away(&self) -> Value {
        self.world.read(self.world.agents_of(1)[0], "vm show db").await
    }

    /// Kills the host of the database, and starts its VMs elsewhere. Returns that host.
    pub(super) async fn lose_host_of_db(&mut self) -> usize {
        let (host, died_at) = (self.host_of_db(), self.now());
        self.lose_host(host).await;
        let line = format!("site failover --lost-host {} --yes", self.world.nodes[host].name);
        assert!(self.db_at_away().await.to_string().contains("--lost-host"), "its status names the command");
        self.expect(1, &line, 0).await;
        assert_ne!(self.host_of_db(), host);
        assert!(self.watch.announced[&DB] + 2 * INTERVAL >= died_at, "{:?}", self.watch.announced);
        host
    }

    async fn repair_and_fail_back(&mut self) {
        while self.repair(1, true).await {}
        self.pass(A_WHILE).await;
        self.expect(1, "site failback --yes", 0).await;
        assert_eq!(self.world.nodes[self.host_of_db()].site, 0);
        self.end().await;
    }
}

#[test]
fn failed_over_vm_restarts_from_newest_recovery_point_after_host_loss_and_fails_back() {
    run_scenario(2, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.enable_rewind_journal().await;
            history.lose_home().await;
            history.pass(2 * A_WHILE).await;
            assert_eq!(history.up_to_date_hosts(), 2);
            let said = history.expect(1, "status", 0).await;
            assert!(said.contains("The loss of a host would cost about"), "{said}");
            let (running, asked) = (history.host_of_db(), history.other_host(history.host_of_db()));
            let line = format!("site failover --lost-host {} --yes", history.world.nodes[running].name);
            assert!(history.world.call(asked, &line).await.stderr.contains("node_answers"));

            let lost = history.lose_host_of_db().await;
            history.expect(1, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(2 * A_WHILE).await;
            assert_eq!(history.up_to_date_hosts(), 2, "the third host has got a copy");
            let before_the_mistake = history.time_between_points().await;
            history.expect(1, &format!("vm restore db --before {before_the_mistake} --yes"), 0).await;

            history.world.power_on(lost).await;
            history.world.rewire();
            history.pass(A_WHILE).await;
            assert_ne!(history.host_of_db(), lost);
            let status = history.world.read(lost, "failover status db").await;
            assert_eq!(status["branches"].as_array().unwrap().len(), 2, "{status}");
            history.repair_and_fail_back().await;
        })
        .await
    });
}

#[test]
fn recovery_points_from_before_a_failover_are_retained_until_the_failover_is_completed() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.enable_rewind_journal().await;
            let clean = history.time_between_points().await;
            history.pass(3 * A_WHILE).await;
            history.lose(0).await;
            history.pass(A_WHILE).await;
            history.expect(1, &format!("site failover {} --before {clean} --yes", cap(0)), 0).await;
            let host = history.host_of_db();
            let earlier = history.points_on(host).0;
            history.pass(12 * A_WHILE).await;
            assert_eq!(history.up_to_date_hosts(), 2);
            let all = history.points_on(host).0;
            let first_own = history.world.state(1).unwrap().vm(history.id(DB)).first_own_point().unwrap();
            let stays = |point: &u64| all.contains(point) || *point >= first_own;
            assert!(earlier.iter().all(stays), "an earlier point has gone: {earlier:?}, {all:?}");

            history.expect(1, "failover complete db", 0).await;
            history.pass(A_WHILE).await;
            assert!(history.points_on(host).0.len() < all.len());
            history.lose_host_of_db().await;
            history.repair_and_fail_back().await;
        })
        .await
    });
}

#[test]
fn new_failover_ignores_recovery_points_of_a_cancelled_failover_by_default() {
    run_scenario(2, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            let host = history.host_of_db();
            history.pass(2 * A_WHILE).await;
            let own = history.world.state(1).unwrap().vm(history.id(DB)).first_own_point().unwrap();
            let start = history.world.state(1).unwrap().vm(history.id(DB)).runs_from().unwrap();
            if seed % 2 == 0 {
                history.expect(1, "failover cancel db --yes --wait", 0).await;
                history.check_no_write_lost();
            } else {
                history.lose_host(host).await;
                history.expect(1, "failover cancel db --yes --force", 0).await;
                history.pass(3 * MINUTE).await;
            }
            let said = history.expect(1, "point list db", 0).await;
            history.expect(1, "failover unplanned db --yes --wait", 0).await;
            let again = history.world.state(1).unwrap().vm(history.id(DB)).runs_from().unwrap();
            assert!(again.root == start.root && again.sequence > own, "a cancelled point is taken: {again:?}");
            assert!(said.contains("a cancelled failover, until") && said.contains("abandoned"), "{said}");
        })
        .await
    });
}

#[test]
fn draining_a_host_with_vm_restart_moves_a_failed_over_vm_without_data_loss() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(A_WHILE).await;
            let (first, arrivals) = (history.host_of_db(), history.arrivals);
            let name = history.world.nodes[first].name.clone();
            let said = history.expect(1, &format!("node drain {name} --wait"), 1).await;
            assert!(said.contains("--restart"), "{said}");
            let said = history.expect(1, &format!("node drain {name} --restart --wait"), 0).await;
            assert!(said.contains("may be switched off") && history.host_of_db() != first, "{said}");

            history.expect(1, &format!("node restore {name}"), 0).await;
            history.pass(A_WHILE).await;
            let shown = history.db_at_away().await;
            let mut copies = shown["in_sync"].as_array().unwrap().iter();
            let other = copies.find(|host| **host != shown["replica_host"]).unwrap().as_str().unwrap();
            let said = history.expect(1, &format!("vm move db --to {other}"), 3).await;
            assert!(said.contains("--restart"), "{said}");
            history.expect(1, &format!("vm move db --to {other} --restart --wait"), 0).await;
            assert_eq!(history.world.nodes[history.host_of_db()].name, other);
            history.pass(Duration::from_secs(2)).await;
            assert_eq!(history.arrivals, arrivals, "the moves must not roll the VM back");
            history.repair_and_fail_back().await;
        })
        .await
    });
}

#[test]
fn survivor_of_two_hosts_starts_vm_after_cluster_recover() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, TWO_HOSTS], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(2 * A_WHILE).await;
            let (lost, died_at) = (history.host_of_db(), history.now());
            history.lose_host(lost).await;
            history.pass(A_WHILE).await;
            let survivor = history.world.agents_of(1)[0];
            if history.world.state(1).is_none() {
                let said = history.world.call(survivor, "status").await;
                assert!(said.stdout.contains("cluster recover"), "{said:?}");
                history.expect(1, "cluster recover --yes", 0).await;
                history.pass(A_WHILE).await;
            }
            history.expect(1, &format!("site failover --lost-host {} --yes", history.world.nodes[lost].name), 0).await;
            assert_eq!(history.host_of_db(), survivor);
            assert!(history.watch.announced[&DB] + 2 * INTERVAL >= died_at);
            history.pass(A_WHILE).await;
            assert_eq!(history.up_to_date_hosts(), 1);
        })
        .await
    });
}

#[test]
fn failed_over_vm_starts_from_a_lagging_replica_on_another_host_after_host_loss() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(2 * A_WHILE).await;
            let (running, since) = (history.host_of_db(), history.now());
            let others = Vec::from_iter(history.world.agents_of(1).into_iter().filter(|host| *host != running));
            let (with_copy, without): (Vec<usize>, _) =
                others.iter().partition(|host| history.points_on(**host).1.is_some());
            let (behind, third) = (with_copy[0], history.world.nodes[without[0]].name.clone());
            history.expect(1, &format!("node drain {third}"), 0).await;
            history.lose_host(behind).await;
            history.pass(2 * A_WHILE).await;
            history.lose_host(running).await;
            history.world.power_on(behind).await;
            history.world.rewire();
            history.pass(A_WHILE).await;
            let lost = history.world.nodes[running].name.clone();
            history.expect(1, &format!("failover unplanned db --lost-host {lost} --yes --wait"), 0).await;
            assert_eq!(history.host_of_db(), behind);
            assert!(history.watch.announced[&DB] + 2 * INTERVAL >= since);
            history.pass(A_WHILE).await;
            assert_eq!(history.up_to_date_hosts(), 1);
            history.repair_and_fail_back().await;
        })
        .await
    });
}

#[test]
fn source_site_that_was_down_learns_its_planned_failover_completed_despite_newer_writes() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let db = history.id(DB);
            let has_departed = |history: &History| {
                let departure = history.world.state(0).and_then(|state| Some(state.vm(db).departure()?.state));
                matches!(departure, Some(DepartureState::Departed(_)))
            };
            history.hypervisors().hosts[0].holds_shutdowns = true;
            history.expect(0, "failover planned db --yes", 0).await;
            history.hypervisors().hosts[0].holds_shutdowns = false;
            while history.world.state(1).unwrap().vm(db).failover().is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            assert!(!has_departed(history), "the answer has arrived already");
            history.world.kill_agent(0).await;
            history.pass(3 * MINUTE).await;
            assert!(history.world.state(1).unwrap().vm(db).makes_own_points());
            history.world.start_agent(0).await;
            assert!(history.wait_until(MINUTE, has_departed).await);
        })
        .await
    });
}
