//! VMs that move between the hosts of a site.

use std::time::Duration;

use super::{A_WHILE, DB, ONE_HOST, SHARED, UNSHARED, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

#[test]
fn migrated_vm_replicates_from_new_host_despite_leftover_definition() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (from, since) = (history.host_of_db(), history.now() + A_WHILE / 2);
            let to = history.other_host(from);
            history.hypervisors().migrate(from, to, history.id(DB), true).unwrap();
            let said = history.expect(1, &format!("site failover {} --yes", cap(0)), 3).await;
            assert!(said.contains("the VM is still running at"), "{said}");
            history.pass(A_WHILE).await;
            assert!(history.is_protected(DB, since));
        })
        .await
    });
}

#[test]
fn repaired_host_refuses_to_start_a_stale_vm_definition_and_diagnostics_report_it() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let dead = history.host_of_db();
            let (neighbour, name) = (history.other_host(dead), history.world.nodes[dead].name.clone());
            history.world.power_off(&[dead]).await;
            let domains = history.hypervisors().hosts[dead].domains.clone();
            for (vm, domain) in domains {
                history.hypervisors().hosts[dead].domains.get_mut(&vm).unwrap().definition.autostart = false;
                history.hypervisors().define(neighbour, domain.definition);
                history.hypervisors().start(neighbour, vm).unwrap();
            }
            history.pass(A_WHILE).await;
            let plan = history.expect(0, &format!("site failover {} --dry-run", cap(0)), 0).await;
            assert!(plan.contains(&format!("No answer from {name}")), "{plan}");
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            history.repair(1, true).await;
            history.pass(A_WHILE).await;
            let started = history.hypervisors().start(dead, history.id(DB));
            assert!(started.is_err(), "the old definition starts");
            let doctor = history.world.call(neighbour, "doctor").await.stdout;
            assert!(doctor.contains(&format!("an outdated definition of the VM on {name}")), "{doctor}");
        })
        .await
    });
}

#[test]
fn failed_over_vm_keeps_running_after_migration_to_a_host_that_lost_its_vm_start_guard() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, SHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            let (from, db) = (history.host_of_db(), history.id(DB));
            let to = history.other_host(from);
            assert_eq!(history.hypervisors().migrate(from, to, db, false), Err("it is barred".to_owned()));
            history.hypervisors().hosts[to].lose_bars();
            history.hypervisors().migrate(from, to, db, false).unwrap();
            history.world.kill_agent(from).await;
            history.world.start_agent(from).await;
            history.pass(A_WHILE).await;
            assert_eq!(history.host_of_db(), to);
            history.end().await;
            assert_eq!(history.world.nodes[history.host_of_db()].site, 0);
        })
        .await
    });
}

#[test]
fn failback_reuses_original_images_after_their_host_rebooted() {
    run_scenario(2, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (host, db) = (history.host_of_db(), history.id(DB));
            let images = history.hypervisors().hosts[host].domains[&db].definition.disks.clone();
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            history.world.power_off(&[host]).await;
            history.pass(A_WHILE).await;
            history.repair(1, true).await;
            history.pass(A_WHILE).await;
            history.expect(1, "site failback --yes", 0).await;
            assert_eq!(history.host_of_db(), host);
            assert_eq!(history.hypervisors().hosts[host].domains[&db].definition.disks, images);
        })
        .await
    });
}

#[test]
fn stale_disks_are_not_replicated_if_vm_stops_right_after_migration() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (from, db) = (history.host_of_db(), history.id(DB));
            let to = history.other_host(from);
            history.hypervisors().migrate(from, to, db, true).unwrap();
            history.pass(Duration::from_secs(2)).await;
            history.hypervisors().destroy(to, db);
            history.pass(A_WHILE).await;
            let shown = history.expect(0, &format!("vm show {db}"), 0).await;
            assert!(shown.contains("may have newer disks"), "{shown}");

            let since = history.now();
            history.hypervisors().undefine(from, db).unwrap();
            history.pass(A_WHILE).await;
            assert!(history.is_protected(DB, since));
        })
        .await
    });
}

#[test]
fn planned_failover_is_refused_if_another_host_may_have_newer_disks() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (first, db) = (history.host_of_db(), history.id(DB));
            let second = history.other_host(first);
            history.world.kill_agent(second).await;
            history.hypervisors().destroy(first, db);
            history.hypervisors().copy_vm(first, second, db);
            history.hypervisors().start(second, db).unwrap();
            history.pass(A_WHILE).await;
            let points = history.world.read(history.world.hosts_of(1)[0], "point list db").await;
            history.pass(A_WHILE).await;
            let newest = |points: serde_json::Value| {
                points.as_array().unwrap().iter().map(|point| point["point"].as_u64()).max()
            };
            assert_eq!(
                newest(history.world.read(history.world.hosts_of(1)[0], "point list db").await),
                newest(points),
                "outdated disks look fresh"
            );
            let shown = history.expect(0, &format!("vm show {db}"), 0).await;
            assert!(shown.contains("may be running on"), "{shown}");
            history.hypervisors().destroy(second, db);
            history.world.start_agent(second).await;
            history.pass(A_WHILE).await;
            let said = history.expect(0, "failover planned db --yes", 3).await;
            assert!(said.contains("either host may have the newer disks"), "{said}");

            history.world.kill_agent(second).await;
            history.pass(A_WHILE).await;
            history.expect(0, "failover planned db --yes", 3).await;

            history.world.start_agent(second).await;
            history.hypervisors().undefine(first, db).unwrap();
            history.pass(A_WHILE).await;

            history.expect(0, "failover planned db --yes --wait", 0).await;
            assert_eq!(history.world.nodes[history.host_of_db()].site, 1);
        })
        .await
    });
}

#[test]
fn vm_defined_on_two_reachable_hosts_replicates_and_fails_over() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (from, db) = (history.host_of_db(), history.id(DB));
            let to = history.other_host(from);
            history.hypervisors().migrate(from, to, db, true).unwrap();
            history.pass(A_WHILE).await;
            history.hypervisors().destroy(to, db);
            let since = history.now() + Duration::from_secs(1);
            history.pass(A_WHILE).await;
            assert!(history.is_protected(DB, since));
            history.expect(0, "failover planned db --yes --wait", 0).await;
        })
        .await
    });
}

#[test]
fn planned_failover_right_after_migration_starts_vm_at_other_site() {
    run_scenario(2, |seed| async move {
        run_history(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (from, db) = (history.host_of_db(), history.id(DB));
            let to = history.other_host(from);
            history.hypervisors().migrate(from, to, db, true).unwrap();
            history.pass(Duration::from_secs(2)).await;
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            assert_eq!(history.world.nodes[history.host_of_db()].site, 1);
        })
        .await
    });
}

#[test]
fn stale_definition_does_not_overwrite_replica_after_newer_one_is_removed() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (first, db) = (history.host_of_db(), history.id(DB));
            let second = history.other_host(first);
            history.hypervisors().destroy(first, db);
            history.hypervisors().copy_vm(first, second, db);
            history.hypervisors().start(second, db).unwrap();
            history.pass(A_WHILE).await;
            history.hypervisors().destroy(second, db);
            let since = history.now() + Duration::from_secs(1);
            history.pass(A_WHILE).await;
            history.hypervisors().undefine(second, db).unwrap();
            history.pass(A_WHILE).await;
            assert!(history.is_protected(DB, since));
            let said = history.expect(0, "failover planned db --yes", 3).await;
            assert!(said.contains("are older than the point"), "{said}");
        })
        .await
    });
}

#[test]
fn manually_created_recovery_point_stays_usable_after_migration_and_failback() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            let db = history.id(DB);
            let point = history.world.read(0, "point create db").await["point"].clone();
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            let has_no_copy =
                |host: &usize| !history.hypervisors().hosts[*host].storage().join(db.to_string()).exists();
            let (from, to) = (history.host_of_db(), history.world.hosts_of(1).into_iter().find(has_no_copy).unwrap());
            history.hypervisors().migrate(from, to, db, false).unwrap();
            history.pass(A_WHILE).await;
            history.expect(1, "site failback --yes", 0).await;
            history.pass(2 * A_WHILE).await;
            history.expect(1, &format!("failover test db --point {point} --wait"), 0).await;
        })
        .await
    });
}

#[test]
fn forced_failover_cancel_is_refused_if_the_vms_host_is_reachable_through_another_host() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.pass(A_WHILE).await;
            let running = history.host_of_db();
            let asked = history.other_host(running);
            history.world.sever(asked, running);
            let answer = history.world.call(asked, "failover cancel db --force --dry-run -o json").await;
            history.world.rewire();
            let said = answer.stdout + &answer.stderr;
            assert!(said.contains("node_answers"), "{said}");
        })
        .await
    });
}
