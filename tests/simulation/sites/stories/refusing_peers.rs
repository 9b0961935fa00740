//! A site that refuses another one is up, and may be running its VMs.

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

impl History {
    /// Away proposes no failover, and starts nothing without `--force`.
    async fn expect_refused_failovers(&mut self) {
        let status = self.world.read(1, "status").await.to_string();
        assert!(status.contains("refuses"), "{status}");
        assert!(!status.contains("site failover") && !status.contains("failover unplanned"), "{status}");
        let shown = self.world.call(1, "status").await.stdout;
        assert!(!shown.contains("could take over from"), "{shown}");
        for line in [format!("site failover {} --yes", cap(0)), "failover unplanned db --yes".to_owned()] {
            let said = self.expect(1, &line, 3).await;
            assert!(said.contains("primary_refuses") && said.contains("--force"), "{said}");
        }
        assert_eq!(self.host_of_db(), 0);
    }

    /// Home moves its replicas to the third site while Away is down.
    async fn replace_away(&mut self) {
        self.lose(1).await;
        self.pass(A_WHILE).await;
        let said = self.expect(0, &format!("site protect --to {} --yes --wait", cap(2)), 0).await;
        assert!(said.contains("Initial replication is complete") && !said.contains("follow initial"), "{said}");
        self.repair(1, true).await;
        self.pass(A_WHILE).await;
    }
}

#[test]
fn former_replica_site_refuses_failover_of_a_vm_still_running_at_the_primary_site() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 3], vec![[0, 1], [0, 2]]), async |history| {
            history.expect(0, "vm set db --frequency 30", 0).await;
            history.replace_away().await;
            history.pass(3 * A_WHILE).await;
            history.expect_refused_failovers().await;
        })
        .await
    });
}

#[test]
fn failover_is_refused_while_the_unpaired_primary_site_is_up_but_rejects_connections() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.unpair(0, 1).await;
            history.pass(A_WHILE).await;
            history.expect_refused_failovers().await;

            // A real disaster needs no flag.
            history.lose(0).await;
            history.pass(A_WHILE).await;
            history.expect(1, &format!("site failover {} --yes", cap(0)), 0).await;
            assert_eq!(history.host_of_db(), 1);
        })
        .await
    });
}

#[test]
fn second_site_to_fail_over_the_same_vm_reports_split_brain() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 3], vec![[0, 1], [0, 2]]), async |history| {
            history.replace_away().await;
            history.hypervisors().hosts[0].domains.values_mut().for_each(|old| old.definition.autostart = false);
            history.lose(0).await;
            history.pass(A_WHILE).await;
            for site in [2, 1] {
                history.expect(site, &format!("site failover {} --yes", cap(0)), 0).await;
            }
            history.repair(1, true).await;
            history.pass(A_WHILE).await;
            assert_eq!(history.hypervisors().running(history.id(DB)), [1, 2]);
            let mut rejected = Vec::new();
            for site in [1, 2] {
                let shown = history.world.read(site, "vm show db").await;
                let is_alert =
                    |detail: &serde_json::Value| detail["code"] == "branched" && detail["severity"] == "critical";
                rejected.extend(shown["health_details"].as_array().unwrap().iter().any(is_alert).then_some(site));
            }
            assert_eq!(rejected.len(), 1, "Home accepts one failover, and the other site reports a split brain");
            let status = history.world.read(rejected[0], "status").await.to_string();
            assert!(!status.contains("`landfall site failback` to protect"), "{status}");
            history.expect(rejected[0], "failover resolve db --keep there --yes --wait", 0).await;
            assert_eq!(history.host_of_db(), 3 - rejected[0]);
        })
        .await
    });
}

#[test]
fn making_failover_permanent_needs_confirmation_if_original_site_is_up_but_refuses_connections() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.hypervisors().hosts[0].domains.values_mut().for_each(|old| old.definition.autostart = false);
            history.lose_home().await;
            history.cut_link(0, 1);
            history.world.power_on(0).await;
            history.pass(A_WHILE).await;
            history.unpair(0, 1).await;
            history.pass(A_WHILE).await;

            for line in ["site adopt --dry-run", "site adopt --yes"] {
                let said = history.expect(1, line, 3).await;
                assert!(said.contains("is up, but refuses") && said.contains("--name"), "{said}");
            }
            history.expect(1, &format!("site adopt --name {}", cap(0)), 0).await;
        })
        .await
    });
}

#[test]
fn disabling_a_vm_after_its_failover_is_refused_if_original_site_is_up_but_refuses_connections() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.hypervisors().hosts[0].domains.values_mut().for_each(|old| old.definition.autostart = false);
            history.lose_home().await;
            history.expect(1, "failover complete db", 0).await;
            history.cut_link(0, 1);
            history.world.power_on(0).await;
            history.pass(A_WHILE).await;
            history.unpair(0, 1).await;
            history.pass(A_WHILE).await;

            let said = history.expect(1, "vm disable db", 3).await;
            for words in ["is up, but refuses", "landfall failover reverse db", "landfall site adopt"] {
                assert!(said.contains(words), "{words:?} is not in {said}");
            }
            history.expect(1, &format!("site adopt --name {}", cap(0)), 0).await;
        })
        .await
    });
}
