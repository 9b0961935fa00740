//! Home starts its VMs during their failback, because the other site has become unreachable.

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

impl History {
    async fn take_over(&mut self) {
        self.pass(A_WHILE).await;
        self.expect(0, &format!("site failover {} --yes", cap(1)), 0).await;
        self.hold_shutdowns(false);
        self.pass(A_WHILE).await;
        self.repair(1, true).await;
        self.pass(2 * A_WHILE).await;
    }

    /// Only the link fails, and the guests at the other site ignore the request to shut down.
    fn cut_link_during_rounds(&mut self) {
        self.world.cut_links.insert([0, 1]);
        self.world.rewire();
        self.hypervisors().hosts[1].domains.values_mut().for_each(|domain| domain.shutdown = None);
    }
}

#[test]
fn failback_does_not_overwrite_a_vm_that_the_original_site_force_started_meanwhile() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            history.after_an_outage().await;
            history.begin_rounds().await;
            history.lose(1).await;
            history.take_over().await;
            assert_eq!(history.host_of_db(), 0, "the returning host starts its outdated VM");
            for site in [1, 0] {
                let answer = history.run_command(site, "site failback --yes", false).await;
                history.pass(A_WHILE / 10).await;
                let said = answer.stdout + &answer.stderr;
                assert!(
                    answer.code == Some(3)
                        && ["site resolve", "is running", "last ran at"].iter().all(|words| said.contains(words)),
                    "the failback chooses a version: {said}"
                );
            }
            assert!(history.hypervisors().start(1, history.id(DB)).is_err());
            history.end().await;
            assert_eq!(history.host_of_db(), 0);
        })
        .await
    });
}

#[test]
fn forced_start_at_original_site_during_failback_stops_no_vm_and_failed_over_vm_can_be_kept() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            history.after_an_outage().await;
            history.begin_rounds().await;
            history.cut_link_during_rounds();
            history.take_over().await;
            assert_eq!(history.hypervisors().running(history.id(DB)), [0, 1]);
            history.expect(1, "site failback --yes", 3).await;
            for vm in history.vms() {
                history.expect(1, &format!("failover resolve {} --keep here --yes --wait", history.name(vm)), 0).await;
            }
            assert_eq!(history.host_of_db(), 1);
            history.expect(1, "site failback --yes", 0).await;
            history.end().await;
            assert_eq!(history.host_of_db(), 0);
        })
        .await
    });
}

#[test]
fn forced_start_at_a_possibly_compromised_original_site_is_reported_and_blocks_no_vm() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, ONE_HOST], vec![[0, 1]]), async |history| {
            let time = history.time_between_points().await;
            history.lose(0).await;
            history.pass(A_WHILE).await;
            history.expect(1, &format!("site failover {} --before {time} --yes", cap(0)), 0).await;
            history.repair(1, true).await;
            history.pass(A_WHILE).await;
            history.begin_rounds().await;
            history.cut_link_during_rounds();
            history.take_over().await;
            let shown = history.expect(1, "vm show db", 0).await;
            assert!(shown.contains("started its own version"), "{shown}");
            assert!(history.hypervisors().hosts[1].runs(history.id(DB)));
            assert!(!history.hypervisors().hosts[1].bars(history.id(DB)));
        })
        .await
    });
}
