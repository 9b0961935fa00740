//! `vm restore` at either site, and what a failed-over VM retains.

use std::path::PathBuf;
use std::time::Duration;

use super::{A_WHILE, DB, ONE_HOST, SHARED, UNSHARED, run_scenario};
use crate::sites::commands::date;
use crate::sites::world::{MINUTE, cap};
use crate::sites::{History, run_history};

impl History {
    pub(super) fn images_of_db(&self) -> Vec<PathBuf> {
        let host = self.host_of_db();
        self.hypervisors().hosts[host].domains[&self.id(DB)].definition.disks.values().cloned().collect()
    }

    /// A time that has points before and after it.
    pub(super) async fn time_between_points(&mut self) -> String {
        self.pass(A_WHILE).await;
        let time = date(self.now()).to_string();
        self.pass(A_WHILE).await;
        time
    }

    pub(super) async fn enable_rewind_journal(&mut self) {
        for site in [0, 1] {
            self.expect(site, "settings set rewind=8h", 0).await;
        }
    }
}

#[test]
fn sites_converge_after_a_restore_drops_a_disk_while_the_partitioned_peer_forces_a_failover() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            history.enable_rewind_journal().await;
            let before_disk = history.time_between_points().await;
            history.hypervisors().attach(0, history.id(DB), "vdc");
            history.pass(A_WHILE).await;
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            history.world.cut_links.insert([0, 1]);
            history.world.rewire();
            history.expect(1, &format!("vm restore db --before {before_disk} --yes --no-wait"), 0).await;
            history.pass(A_WHILE).await;
            history.expect(0, "failover unplanned db --yes --force", 0).await;
            history.end().await;
        })
        .await
    });
}

#[test]
fn restore_by_time_never_selects_recovery_points_discarded_by_failover_to_an_earlier_time() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[SHARED, UNSHARED], vec![[0, 1]]), async |history| {
            history.enable_rewind_journal().await;
            let clean = history.time_between_points().await;
            let encrypted = history.time_between_points().await;
            history.lose(0).await;
            history.pass(A_WHILE).await;
            history.expect(1, &format!("site failover {} --before {clean} --yes", cap(0)), 0).await;
            let away = history.time_between_points().await;
            while history.repair(1, true).await {}
            history.pass(A_WHILE).await;
            history.expect(1, "site failback --yes", 0).await;
            history.pass(A_WHILE).await;

            // The points that the VM created at the other site belong to the same disks.
            history.expect(0, &format!("vm restore db --before {away} --yes --wait"), 0).await;
            history.pass(A_WHILE).await;
            let said = history.expect(0, "point list db", 0).await;
            assert!(said.contains("abandoned") && said.contains("the rewind journal"), "{said}");
            let arrivals = history.arrivals;
            history.expect(0, &format!("vm restore db --before {encrypted} --yes --wait"), 0).await;
            history.pass(A_WHILE).await;
            assert_eq!(history.arrivals, arrivals + 1);
        })
        .await
    });
}

#[test]
fn restore_by_time_refuses_a_recovery_point_that_an_earlier_restore_replaced() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(1, "settings set rewind=off keep_days=0", 0).await;
            history.expect(0, "vm set db --recovery-points 0", 0).await;
            history.expect(0, "point create db", 0).await;
            let clean = history.time_between_points().await;
            history.expect(0, &format!("vm restore db --before {clean} --yes"), 0).await;
            let after = history.time_between_points().await;
            // The restored state is held, because the VM was resynced when it started again.
            let (held, _) =
                history.world.state(1).unwrap().vm(history.id(DB)).replaced_holds(date(history.now()).0).pop().unwrap();
            history.expect(1, &format!("point remove db --point {held} --yes"), 0).await;
            let said = history.expect(0, &format!("vm restore db --before {after} --yes"), 3).await;
            assert!(said.contains("a restore has replaced"), "{said}");

            history.lose(0).await;
            history.pass(A_WHILE).await;
            let plan = history.world.read(1, &format!("site failover {} --before {after} --dry-run", cap(0))).await;
            let of_db = plan["vms"].as_array().unwrap().iter().find(|vm| vm["name"] == "db").unwrap();
            assert!(of_db.to_string().contains("a restore has replaced"), "{plan}");
        })
        .await
    });
}

#[test]
fn failed_over_vm_can_be_restored_and_stays_failed_over() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.enable_rewind_journal().await;
            let clean = history.time_between_points().await;
            history.lose_home().await;
            let later = history.time_between_points().await;
            let said = history.expect(1, &format!("site failover {} --before {later} --yes --force", cap(0)), 3).await;
            assert!(said.contains("`landfall vm restore "), "{said}");
            history.expect(1, &format!("vm restore db --before {later} --yes"), 0).await;
            history.pass(A_WHILE).await;
            let arrivals = history.arrivals;
            let said = history.expect(1, &format!("vm restore db --before {clean} --yes"), 0).await;
            assert!(said.contains("It is still failed over"), "{said}");
            history.pass(A_WHILE).await;
            assert_eq!(history.arrivals, arrivals + 1);
            let status = history.world.read(history.host_of_db(), "failover status db").await;
            assert_eq!(status["branches"].as_array().unwrap().len(), 2, "{status}");
            history.check_no_write_lost();
            history.end().await;
        })
        .await
    });
}

#[test]
fn vm_can_be_restored_to_before_its_planned_failover_and_replicates_again() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.enable_rewind_journal().await;
            let at_home = history.time_between_points().await;
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            let away = history.time_between_points().await;
            for time in [&away, &at_home] {
                let arrivals = history.arrivals;
                let said = history.expect(1, &format!("vm restore db --before {time} --yes"), 0).await;
                assert!(said.contains(&format!("protected by {}", cap(0))), "{said}");
                history.pass(A_WHILE).await;
                assert_eq!(history.arrivals, arrivals + 1);
            }
            let said = history.expect(1, &format!("vm restore db --before {away} --yes"), 3).await;
            assert!(said.contains("was abandoned"), "{said}");
            history.end().await;
        })
        .await
    });
}

#[test]
fn failback_reuses_original_images_after_replication_was_disabled() {
    run_scenario(2, |seed| async move {
        run_history(History::new(seed, &[SHARED, UNSHARED], vec![[0, 1]]), async |history| {
            let own = history.images_of_db();
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            for site in [seed as usize % 2, 1] {
                history.expect(site, "vm disable db", 0).await;
                history.pass(A_WHILE).await;
            }
            history.expect(1, &format!("vm enable db --to {} --wait", cap(0)), 0).await;
            history.expect(1, "site failback --yes", 0).await;
            assert_eq!(history.images_of_db(), own);
        })
        .await
    });
}

#[test]
fn restore_refuses_time_repeated_by_clock_jump_and_accepts_earlier_time() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.enable_rewind_journal().await;
            let once = history.time_between_points().await;
            history.pass(4 * A_WHILE).await;
            let twice = date(history.now() + Duration::from_secs(25));
            history.pass(6 * A_WHILE).await;
            history.world.nodes[1].clock.set_wall_offset(-180_000);
            history.pass(2 * A_WHILE).await;
            history.world.nodes[1].clock.set_wall_offset(3 * 86_400_000);
            history.pass(A_WHILE).await;
            history.world.nodes[1].clock.set_wall_offset(0);
            history.pass(A_WHILE).await;
            let said = history.expect(0, &format!("vm restore db --before {twice} --yes"), 3).await;
            assert!(said.contains("twice"), "{said}");
            history.expect(0, &format!("vm restore db --before {once} --yes"), 0).await;
        })
        .await
    });
}

#[test]
fn guest_shutting_down_after_aborted_failover_restarts_unless_stopped_by_user() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (host, db) = (history.host_of_db(), history.id(DB));
            let domain = |history: &History| history.hypervisors().hosts[host].domains[&db].clone();
            let run = domain(history).run;
            history.hypervisors().hosts[host].holds_shutdowns = true;
            history.expect(0, "failover planned db --yes", 0).await;
            let has_timed_out = |history: &History| history.world.state(0).unwrap().vms.departures.is_empty();
            assert!(history.wait_until(75 * MINUTE, has_timed_out).await, "the planned failover never times out");
            history.world.kill_agent(host).await;
            history.world.start_agent(host).await;
            history.pass(A_WHILE).await;
            history.hypervisors().hosts[host].holds_shutdowns = false;
            assert!(
                history
                    .wait_until(2 * A_WHILE, |history| domain(history).is_running && domain(history).run != run)
                    .await
            );

            history.pass(A_WHILE).await;
            history.hypervisors().hosts[host].holds_shutdowns = true;
            history.expect(0, "failover planned db --yes", 0).await;
            assert!(history.wait_until(A_WHILE, |history| domain(history).shutdown.is_some()).await);
            history.expect(0, "failover cancel db --yes", 0).await;
            history.pass(6 * A_WHILE).await;
            history.run_command(host, "vm stop db", false).await;
            history.hypervisors().hosts[host].holds_shutdowns = false;
            history.pass(2 * A_WHILE).await;
            assert!(!domain(history).is_running);
        })
        .await
    });
}
