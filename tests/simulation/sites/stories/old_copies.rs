//! The old copies that remain at a site that was lost.

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

#[test]
fn original_site_blocks_its_stale_vms_from_starting_after_failback_to_an_unpaired_third_site() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 3], vec![[0, 1], [1, 2]]), async |history| {
            history.lose_home().await;
            history.expect(1, &format!("site failback --to {} --yes", cap(2)), 0).await;
            history.repair(1, true).await;
            history.pass(A_WHILE).await;
            history.hypervisors().destroy(0, history.id(DB));
            assert_eq!(history.hypervisors().start(0, history.id(DB)), Err("it is barred".to_owned()));
        })
        .await
    });
}

#[test]
fn permanently_failed_over_vm_replicates_to_its_original_site_once_the_stale_vm_is_stopped() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.lose_home().await;
            history.expect(1, "site adopt --yes", 0).await;
            history.hypervisors().hosts[0].domains.values_mut().for_each(|old| old.definition.autostart = true);
            history.return_before_link().await;
            let enable = format!("vm enable db --to {}", cap(0));
            let said = history.expect(1, &enable, 3).await;
            assert!(said.contains("--keep there"), "{said}");

            history.expect(0, "failover resolve db --keep there --wait --yes", 0).await;
            let since = history.now();
            history.expect(1, &enable, 0).await;
            history.pass(A_WHILE).await;
            assert!(history.is_protected(DB, since));
            history.check_no_write_lost();
        })
        .await
    });
}

#[test]
fn failback_resumes_replication_of_a_vm_after_the_recovery_site_disabled_it() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            history.lose(1).await;
            history.pass(A_WHILE).await;
            history.expect(0, &format!("site failover {} --yes", cap(1)), 0).await;
            history.hypervisors().hosts[1].domains.values_mut().for_each(|old| old.definition.autostart = false);
            history.repair(1, true).await;
            history.pass(A_WHILE).await;
            history.expect(1, "failover resolve db --keep there --wait --yes", 0).await;
            history.expect(1, "vm disable db", 0).await;
            history.hypervisors().undefine(1, history.id(DB)).unwrap();
            history.pass(A_WHILE).await;
            history.expect(0, "site failback --yes", 0).await;
            let since = history.now();
            history.pass(A_WHILE).await;
            assert!(history.is_protected(DB, since));
        })
        .await
    });
}

#[test]
fn failed_over_vm_redefined_in_libvirt_is_not_treated_as_stale_and_can_start() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            history.lose(1).await;
            history.pass(A_WHILE).await;
            history.expect(0, &format!("site failover {} --yes", cap(1)), 0).await;
            let db = history.id(DB);
            history.hypervisors().destroy(0, db);
            let definition = history.hypervisors().hosts[0].domains[&db].definition.clone();
            history.hypervisors().define(0, definition);
            history.pass(A_WHILE).await;
            history.hypervisors().start(0, db).unwrap();
            history.pass(A_WHILE).await;
            assert_eq!(history.host_of_db(), 0);
        })
        .await
    });
}

#[test]
fn returned_home_may_ask_about_a_vm_that_now_replicates_to_a_third_site_and_stays_barred() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 3], vec![[0, 1], [1, 2]]), async |history| {
            history.lose_home().await;
            history.expect(1, &format!("site protect --to {} --yes", cap(2)), 0).await;
            history.pass(2 * A_WHILE).await;
            history.repair(1, true).await;
            history.pass(2 * A_WHILE).await;
            let events = history.expect(1, "event tail --no-follow", 0).await;
            assert!(!events.contains("may not have a branch abandoned"), "{events}");
            assert_eq!(history.hypervisors().start(0, history.id(DB)), Err("it is barred".to_owned()));
        })
        .await
    });
}
