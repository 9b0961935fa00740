//! A VM service that has not listed its VMs says nothing about which VMs its host has.

use std::fs;

use landfall_replica::folder::instance::has_failovers;

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::invariants::entries;
use crate::sites::world::cap;
use crate::sites::{History, run_history};

#[test]
fn leftover_failover_images_are_kept_until_vm_list_is_available() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(2 * A_WHILE).await;
            let lost = history.lose_host_of_db().await;
            history.pass(2 * A_WHILE).await;

            // The host first returns without the VM, so that no other task competes with the cleanup later.
            let db = history.id(DB);
            let folder = history.hypervisors().hosts[lost].storage().join(db.to_string());
            let unmounted = history.hypervisors().hosts[lost].storage().join(".unmounted");
            let domain = history.hypervisors().hosts[lost].domains.remove(&db).unwrap();
            fs::rename(&folder, &unmounted).unwrap();
            history.repair_host(lost).await;
            history.pass(A_WHILE).await;

            history.world.kill_agent(lost).await;
            _ = fs::remove_dir_all(&folder);
            fs::rename(&unmounted, &folder).unwrap();
            history.hypervisors().hosts[lost].domains.insert(db, domain);
            history.hypervisors().hosts[lost].awaits_vm_list = true;
            history.world.start_agent(lost).await;
            history.pass(2 * A_WHILE).await;
            assert!(has_failovers(&folder), "the images were closed while a definition refers to them");

            history.hypervisors().hosts[lost].awaits_vm_list = false;
            history.pass(A_WHILE).await;
            assert!(!has_failovers(&folder), "the images were never closed");
            // A branch that is a link counts as in use, and keeps the host from receiving a second copy.
            assert!(!entries(&folder).iter().any(|entry| entry.is_symlink()));
        })
        .await
    });
}

#[test]
fn vm_blocked_from_starting_stays_blocked_while_the_hypervisor_cannot_list_vms() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, "site protect --off", 0).await;
            let vm = history.hypervisors().create(0, "mail", &["vda"], true);
            history.pass(A_WHILE / 3).await;
            history.hypervisors().hosts[0].add_bar(vm);
            history.pass(A_WHILE / 3).await;
            assert!(history.hypervisors().hosts[0].bars(vm), "only an operator may lift this block");

            history.hypervisors().hosts[0].awaits_vm_list = true;
            history.pass(A_WHILE).await;
            assert_eq!(history.hypervisors().start(0, vm), Err("it is barred".to_owned()));

            // The block ends once the service confirms that the VM is gone.
            history.hypervisors().undefine(0, vm).unwrap();
            history.hypervisors().hosts[0].awaits_vm_list = false;
            history.pass(A_WHILE / 3).await;
            assert!(!history.hypervisors().hosts[0].bars(vm));
        })
        .await
    });
}

#[test]
fn site_wide_replication_dry_run_names_the_host_whose_vms_cannot_be_listed() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            history.world.kill_agent(2).await;
            history.pass(A_WHILE).await;
            let plan = history.world.read(0, "site protect --dry-run").await.to_string();
            assert!(plan.contains("the VMs on h3 could not be listed"), "{plan}");
        })
        .await
    });
}

#[test]
fn live_host_that_cannot_tell_whether_its_vm_runs_stops_a_failover_but_a_dead_host_does_not() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (host, one_vm) = (history.host_of_db(), "failover unplanned db --yes --wait");
            history.hypervisors().hosts[host].is_service_down = true;
            history.pass(A_WHILE).await;
            for line in [&format!("site failover {} --yes", cap(0)), one_vm] {
                let said = history.expect(1, line, 3).await;
                assert!(said.contains("may still be running") && said.contains("--force"), "{said}");
            }
            history.expect(1, "failover unplanned db --force --dry-run", 0).await;
            assert_eq!(history.host_of_db(), host);

            // The command does not wait for Home to notice the loss first.
            history.world.power_off(&[host]).await;
            history.expect(1, one_vm, 0).await;
            assert_eq!(history.runs_at(DB, 1), 1);
        })
        .await
    });
}

#[test]
fn host_whose_hypervisor_daemon_is_down_still_tells_whether_its_vm_runs() {
    run_scenario(2, |seed| async move {
        let home = if seed == 0 { ONE_HOST } else { UNSHARED };
        run_history(History::new(seed, &[home, ONE_HOST], vec![[0, 1]]), async |history| {
            let host = history.host_of_db();
            history.hypervisors().hosts[host].awaits_vm_list = true;
            history.pass(A_WHILE).await;
            let said = history.expect(1, "failover unplanned db --yes", 3).await;
            assert!(said.contains("is still running at"), "{said}");

            history.hypervisors().destroy(host, history.id(DB));
            history.expect(1, "failover unplanned db --yes --wait", 0).await;
            assert_eq!(history.runs_at(DB, 1), 1);
        })
        .await
    });
}

#[test]
fn vm_start_is_refused_while_a_host_that_may_run_the_vm_does_not_answer() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let other = history.other_host(history.host_of_db());
            history.expect(0, "vm stop db", 0).await;
            history.world.kill_agent(other).await;
            history.pass(A_WHILE).await;
            let said = history.expect(0, "vm start db", 3).await;
            assert!(said.contains("may be running on") && said.contains("`landfall vm start db --force`"), "{said}");
            assert_eq!(history.runs_at(DB, 0), 0);
            history.expect(0, "vm start db --force", 0).await;
            assert_eq!(history.runs_at(DB, 0), 1);
            history.expect(0, "vm start db", 0).await;

            // A host that can still tell is no obstacle.
            history.expect(0, "vm stop db", 0).await;
            history.hypervisors().hosts[other].awaits_vm_list = true;
            history.repair_host(other).await;
            history.pass(A_WHILE).await;
            history.expect(0, "vm start db", 0).await;
        })
        .await
    });
}
