//! A failed start is rolled back, a move can be cancelled, and a copy on a host that was declared lost never runs
//! again.

use landfall_replica::image::space::STATE_BYTES;
use landfall_vm::service::VmRole;

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::hypervisor::equipment::Needs;
use crate::sites::world::{MINUTE, cap};
use crate::sites::{History, run_history};

const WEB: usize = 1;

impl History {
    /// Runs a planned command at `site` while the database passes every preflight check but fails to start on any other
    /// host.
    async fn expect_rollback(&mut self, site: usize, line: &str) -> String {
        let host = self.host_of_db();
        let db = self.id(DB);
        let run = self.hypervisors().hosts[host].domains[&db].run;
        for other in (0..self.world.nodes.len()).filter(|other| *other != host) {
            self.hypervisors().hosts[other].equipment.fails.insert(db);
        }
        let said = self.expect(site, line, 1).await;
        self.pass(A_WHILE).await;
        assert_eq!(self.host_of_db(), host, "the VM is not back on its original host");
        assert_ne!(self.hypervisors().hosts[host].domains[&db].run, run, "it was never stopped");
        self.hypervisors().hosts.iter_mut().for_each(|host| host.equipment.fails.clear());
        said
    }

    /// Gives the other site's only host enough memory for either VM, but not for both.
    async fn limit_memory_to_one_vm(&mut self) {
        for vm in [self.id(DB), self.id(WEB)] {
            self.hypervisors().needs.insert(vm, Needs { memory: 8, network: false, firmware: false });
        }
        self.hypervisors().hosts[1].equipment.memory = Some(16);
        self.pass(MINUTE).await;
    }

    fn second_copy_of_db(&self) -> String {
        let state = self.world.state(1).unwrap();
        let replica = state.vm(self.id(DB)).replica().unwrap();
        let second = replica.in_sync.iter().find(|host| **host != replica.host).unwrap();
        state.cluster.members.get(second).unwrap().node.to_string()
    }
}

#[test]
fn planned_failover_host_move_and_failback_roll_back_if_vm_fails_to_start_at_destination() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            let own = history.images_of_db();
            history.expect_rollback(0, "failover planned db --yes --wait").await;

            history.lose_home().await;
            history.pass(A_WHILE).await;
            let line = format!("vm move db --to {} --restart --wait", history.second_copy_of_db());
            let said = history.expect_rollback(1, &line).await;
            assert!(said.contains("QEMU has ended"), "{said}");

            while history.repair(1, true).await {}
            history.hypervisors().destroy(0, history.id(DB));
            history.pass(A_WHILE).await;
            let said = history.expect_rollback(1, "site failback --yes").await;
            assert!(said.contains("QEMU has ended"), "{said}");
            history.expect(1, "site failback --yes", 0).await;
            assert_eq!(history.images_of_db(), own);
        })
        .await
    });
}

#[test]
fn move_to_another_host_shows_in_status_and_can_be_cancelled() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(A_WHILE).await;
            let host = history.host_of_db();
            history.hypervisors().hosts[host].holds_shutdowns = true;
            history.expect(1, &format!("vm move db --to {} --restart", history.second_copy_of_db()), 0).await;
            history.pass(A_WHILE / 3).await;
            let back = format!("vm move db --to {} --restart", history.world.nodes[host].name);
            let said = history.world.call(host, "status").await.stdout;
            assert!(said.contains(&back), "{said}");

            history.expect(1, &back, 0).await;
            history.hypervisors().hosts[host].holds_shutdowns = false;
            history.pass(MINUTE).await;
            assert_eq!(history.host_of_db(), host);
        })
        .await
    });
}

#[test]
fn lost_host_returning_after_failover_is_made_permanent_does_not_keep_its_stale_vm() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(A_WHILE).await;
            let lost = history.lose_host_of_db().await;
            history.expect(1, "site adopt --yes", 0).await;
            history.world.power_on(lost).await;
            history.world.rewire();
            history.pass(A_WHILE).await;
            let role = history.hypervisors().hosts[lost].domains.get(&history.id(DB)).map(|domain| domain.role);
            assert!(role.is_none_or(|role| role == VmRole::Replica), "the lost host still has the VM: {role:?}");
            history.check_no_write_lost();
        })
        .await
    });
}

#[test]
fn failed_over_vm_with_lost_images_restarts_from_the_newest_recovery_point() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(A_WHILE).await;
            let run_folder = history.images_of_db()[0].ancestors().nth(2).unwrap().to_owned();
            history.world.power_off(&[1]).await;
            history.check_no_write_lost();
            std::fs::remove_dir_all(run_folder).unwrap();
            let missing = history.missing_writes();
            history.hypervisors().ledger.destroyed(&missing);
            history.repair_host(1).await;
            history.pass(A_WHILE).await;
            assert_eq!(history.runs_at(DB, 1), 0, "it has started without the writes of the outage");

            let line = format!("site failover --lost-host {}", history.world.nodes[1].name);
            let said = history.world.call(1, "status").await.stdout;
            assert!(said.contains(&line), "{said}");
            history.expect(1, &format!("{line} --yes"), 0).await;
            assert_eq!(history.host_of_db(), 1);
        })
        .await
    });
}

#[test]
fn failover_planned_while_peer_was_unreachable_still_checks_memory() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let db = history.id(DB);
            history.hypervisors().needs.insert(db, Needs { memory: 12, network: false, firmware: false });
            history.hypervisors().hosts[1].equipment.memory = Some(8);
            history.pass(MINUTE).await;
            let run = history.hypervisors().hosts[0].domains[&db].run;
            history.world.power_off(&[1]).await;
            history.expect(0, "failover planned db --yes", 0).await;
            history.repair_host(1).await;
            history.pass(2 * MINUTE).await;
            assert_eq!(history.hypervisors().hosts[0].domains[&db].run, run, "it was stopped");

            history.hypervisors().may_overcommit = true;
            history.expect(0, "failover planned db --yes --overcommit --wait", 0).await;
            assert_eq!(history.host_of_db(), 1);
        })
        .await
    });
}

#[test]
fn failover_planned_while_peer_was_unreachable_still_checks_disk_space() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            if !history.world.filesystems.is_mounted() {
                return;
            }
            let db = history.id(DB);
            history.pass(MINUTE).await;
            let run = history.hypervisors().hosts[0].domains[&db].run;
            history.cut_link(0, 1);
            history.expect(0, "failover planned db --yes", 0).await;
            // Leave no space for the VM's hash index.
            history.world.filesystems.limit(&history.data_dirs()[1], Some(STATE_BYTES));
            history.world.cut_links.clear();
            history.world.rewire();
            history.pass(2 * MINUTE).await;
            assert_eq!(history.hypervisors().hosts[0].domains[&db].run, run, "it was stopped");
            assert!(history.world.state(0).unwrap().vm(db).departure().is_none());

            history.world.filesystems.limit(&history.data_dirs()[1], None);
            history.expect(0, "failover planned db --yes --wait", 0).await;
            assert_eq!(history.host_of_db(), 1);
        })
        .await
    });
}

#[test]
fn planned_failover_and_site_move_are_refused_without_overcommit_if_destination_lacks_disk_space() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            if !history.world.filesystems.is_mounted() {
                return;
            }
            history.pass(MINUTE).await;
            // Leave no space for the VM's hash index.
            history.world.filesystems.limit(&history.data_dirs()[1], Some(STATE_BYTES));
            let output = history.expect(0, &format!("site failover {} --yes", cap(0)), 3).await;
            assert!(output.contains("not enough disk space"), "{output}");
            let output = history.expect(0, "failover planned db --yes", 3).await;
            assert!(output.contains("not enough disk space"), "{output}");
            assert!(output.contains("--overcommit") && !output.contains("--except"), "{output}");
            assert!(history.world.state(0).unwrap().vm(history.id(DB)).departure().is_none());

            history.expect(0, "failover planned db --yes --overcommit", 0).await;
            history.world.filesystems.limit(&history.data_dirs()[1], None);
            history.pass(2 * MINUTE).await;
            assert_eq!(history.host_of_db(), 1);
        })
        .await
    });
}

#[test]
fn planned_failover_warns_of_unchecked_disk_space_if_peer_is_unreachable() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.pass(MINUTE).await;
            let plan = history.expect(0, "failover planned db --dry-run", 0).await;
            assert!(!plan.contains("disk space"), "{plan}");
            history.world.power_off(&[1]).await;
            let plan = history.expect(0, "failover planned db --dry-run", 0).await;
            assert!(plan.contains("could not check the free disk space"), "{plan}");
            history.repair_host(1).await;
        })
        .await
    });
}

#[test]
fn planned_failover_is_refused_if_another_failover_in_progress_needs_the_memory() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.limit_memory_to_one_vm().await;
            history.hypervisors().hosts[0].holds_shutdowns = true;
            history.expect(0, "failover planned db --yes", 0).await;
            let output = history.expect(0, "failover planned web --yes", 3).await;
            assert!(output.contains("needs 8.0 GiB") && output.contains("--overcommit"), "{output}");

            history.expect(0, "failover planned web --yes --overcommit", 0).await;
            history.hypervisors().hosts[0].holds_shutdowns = false;
            history.pass(2 * MINUTE).await;
            assert_eq!((history.runs_at(DB, 1), history.runs_at(WEB, 1)), (1, 1));
        })
        .await
    });
}

#[test]
fn second_of_two_failovers_queued_for_an_offline_site_is_cancelled_if_memory_fits_one_vm() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.limit_memory_to_one_vm().await;
            let web = history.id(WEB);
            let run = history.hypervisors().hosts[0].domains[&web].run;
            history.world.power_off(&[1]).await;
            history.expect(0, "failover planned db --yes", 0).await;
            history.expect(0, "failover planned web --yes", 0).await;
            history.repair_host(1).await;
            history.pass(3 * MINUTE).await;
            assert_eq!((history.runs_at(DB, 1), history.runs_at(WEB, 0)), (1, 1));
            assert_eq!(history.hypervisors().hosts[0].domains[&web].run, run, "web was stopped");
        })
        .await
    });
}

#[test]
fn test_and_unplanned_failover_warn_of_missing_memory_without_being_refused() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let db = history.id(DB);
            history.hypervisors().needs.insert(db, Needs { memory: 12, network: false, firmware: false });
            history.hypervisors().hosts[1].equipment.memory = Some(8);
            history.pass(MINUTE).await;
            let plan = history.expect(1, "failover test db --dry-run", 0).await;
            assert!(plan.contains("needs 12.0 GiB"), "{plan}");

            history.lose(0).await;
            history.pass(A_WHILE).await;
            let plan = history.expect(1, "failover unplanned db --dry-run", 0).await;
            assert!(plan.contains("needs 12.0 GiB"), "{plan}");
            history.expect(1, "failover unplanned db --yes --wait", 0).await;
            assert_eq!(history.host_of_db(), 1);
        })
        .await
    });
}

#[test]
fn vm_migrated_to_formerly_lost_host_is_not_mistaken_for_stale_copy() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(A_WHILE).await;
            let lost = history.lose_host_of_db().await;
            history.pass(A_WHILE).await;
            let present = history.host_of_db();
            history.world.power_on(lost).await;
            history.hypervisors().migrate(present, lost, history.id(DB), false).unwrap();
            history.world.rewire();
            history.pass(MINUTE).await;
            assert_eq!(history.host_of_db(), lost);
            history.end().await;
        })
        .await
    });
}

#[test]
fn wiped_host_is_not_in_sync_for_failed_over_vm_that_never_started() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            let db = history.id(DB);
            history.hypervisors().hosts.iter_mut().for_each(|host| _ = host.equipment.fails.insert(db));
            history.lose(0).await;
            history.pass(A_WHILE).await;
            history.expect(1, "failover unplanned db --yes", 0).await;
            let name = history.second_copy_of_db();
            let second = history.world.nodes.iter().position(|node| node.name == name).unwrap();
            history.world.power_off(&[second]).await;
            let folder = history.hypervisors().hosts[second].storage().join(db.to_string());
            std::fs::remove_dir_all(folder).unwrap();
            history.repair_host(second).await;
            history.pass(MINUTE).await;
            assert_eq!(history.world.state(1).unwrap().vm(db).replica().unwrap().in_sync.len(), 1);
        })
        .await
    });
}
