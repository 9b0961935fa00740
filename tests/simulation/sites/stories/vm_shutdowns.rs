//! A VM that Landfall stops is started again, and a VM is not stopped for an operation that cannot proceed.

use super::{A_WHILE, DB, ONE_HOST, SHARED, run_scenario};
use crate::sites::commands::date;
use crate::sites::world::{MINUTE, cap};
use crate::sites::{History, run_history};

#[test]
fn running_vm_restarts_on_same_host_after_restore() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (host, before) = (history.host_of_db(), date(history.now()));
            history.pass(A_WHILE).await;
            history.expect(0, &format!("vm restore db --before {before} --yes --no-wait"), 0).await;
            history.pass(A_WHILE).await;
            assert_eq!(history.host_of_db(), host);
            assert_eq!(history.arrivals, 1, "it has not started from the point");
        })
        .await
    });
}

#[test]
fn failover_and_restore_do_not_stop_vm_whose_replication_is_paused() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let (db, before) = (history.id(DB), date(history.now()));
            let run = history.hypervisors().hosts[0].domains[&db].run;
            for site in [0, 1] {
                history.expect(site, "vm pause db", 0).await;
                history.pass(A_WHILE).await;
                let restore = format!("vm restore db --before {before} --yes");
                for line in ["failover planned db --yes", &format!("site failover {} --yes", cap(0)), &restore] {
                    let said = history.expect(0, line, 3).await;
                    assert!(said.contains("vm resume"), "{said}");
                }
                history.expect(site, "vm resume db", 0).await;
            }
            assert_eq!(history.hypervisors().hosts[0].domains[&db].run, run);
        })
        .await
    });
}

#[test]
fn vm_restarts_if_replication_is_paused_during_shutdown_for_failover_or_restore() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let (db, before) = (history.id(DB), date(history.now()));
            let restore = format!("vm restore db --before {before} --yes --no-wait");
            let of_site = format!("site failover {} --yes --no-wait", cap(0));
            for line in ["failover planned db --yes", &of_site, &restore] {
                for site in [0, 1] {
                    history.hypervisors().hosts[0].holds_shutdowns = true;
                    history.expect(0, line, 0).await;
                    let is_asked = |history: &History| history.hypervisors().hosts[0].domains[&db].shutdown.is_some();
                    assert!(history.wait_until(A_WHILE, is_asked).await);
                    history.expect(site, "vm pause db", 0).await;
                    let run = history.hypervisors().hosts[0].domains[&db].run;
                    history.hypervisors().hosts[0].holds_shutdowns = false;
                    let runs_again = |history: &History| {
                        let domain = history.hypervisors().hosts[0].domains[&db].clone();
                        domain.is_running && domain.run != run
                    };
                    assert!(history.wait_until(7 * MINUTE, runs_again).await, "{line}, paused at site {site}");
                    history.expect(site, "vm resume db", 0).await;
                    history.pass(A_WHILE).await;
                }
            }
        })
        .await
    });
}

#[test]
fn planned_failover_does_not_leave_vm_off_if_changes_cannot_be_sent() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let db = history.id(DB);
            let domain = |history: &History| history.hypervisors().hosts[0].domains[&db].clone();
            let run = domain(history).run;
            history.world.kill_agent(1).await;
            history.pass(2 * A_WHILE).await;
            history.hypervisors().hosts[0].holds_shutdowns = true;
            history.expect(0, "failover planned db --yes", 0).await;
            history.pass(A_WHILE).await;
            assert!(domain(history).shutdown.is_none(), "it is stopped although nothing can be sent");

            history.world.start_agent(1).await;
            assert!(history.wait_until(2 * A_WHILE, |history| domain(history).shutdown.is_some()).await);
            history.world.kill_agent(1).await;
            history.hypervisors().hosts[0].holds_shutdowns = false;
            history.pass(MINUTE).await;
            let status = history.world.read(0, "failover status db").await;
            assert!(status["step"] == "sending" && !status["fault"].is_null(), "the delay is not explained: {status}");
            let runs_again = |history: &History| domain(history).is_running && domain(history).run != run;
            assert!(history.wait_until(6 * MINUTE + A_WHILE, runs_again).await);
        })
        .await
    });
}

#[test]
fn vm_saved_instead_of_shut_down_for_failover_or_restore_resumes_unchanged() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            let (db, before) = (history.id(DB), date(history.now()));
            let restore = format!("vm restore db --before {before} --yes --no-wait");
            for line in [&restore, "failover planned db --yes"] {
                history.pass(A_WHILE).await;
                history.hypervisors().hosts[0].holds_shutdowns = true;
                history.expect(0, line, 0).await;
                let is_asked = |history: &History| history.hypervisors().hosts[0].domains[&db].shutdown.is_some();
                assert!(history.wait_until(A_WHILE, is_asked).await);
                history.hypervisors().save(0, db);
                history.pass(A_WHILE).await;
                assert_eq!(history.host_of_db(), 0);
                assert_eq!(history.arrivals, 0, "{line}");
            }
        })
        .await
    });
}
