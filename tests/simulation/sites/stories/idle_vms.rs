//! VMs that do not run, or are not replicated, for a reason that only the other site knows.

use landfall_api::shapes::site::SiteOperations;
use landfall_api::shapes::vm::VmProtection;
use serde_json::{Value, json};

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::world::cap;
use crate::sites::{History, run_history};

const WEB: usize = 1;

impl History {
    /// Returns the VMs that `site` reports as left off, and checks that its `doctor` agrees.
    async fn left_off_at(&self, site: usize) -> Value {
        let names = self.world.read(site, "site status").await["peers"][0]["left_off"].clone();
        let findings = self.world.read(site, "doctor").await["findings"].clone();
        let is_reported = findings.as_array().unwrap().iter().any(|finding| finding["code"] == "left_off");
        assert_eq!(is_reported, names != json!([]), "{names} and {findings}");
        names
    }

    async fn protection_of_db(&self, site: usize) -> VmProtection {
        let vms = self.world.nodes[site].life.as_ref().unwrap().agent.vm_summaries().await.unwrap();
        vms.iter().find(|vm| vm.status.name == "db").unwrap().protection
    }

    async fn return_home_without_autostart(&mut self) {
        self.hypervisors().hosts[0].domains.values_mut().for_each(|vm| vm.definition.autostart = false);
        self.repair_host(0).await;
        self.pass(2 * A_WHILE).await;
    }
}

#[test]
fn vms_left_off_by_a_failover_that_home_never_saw_are_reported_at_both_sites_until_they_have_run() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, "vm set web --order 1", 0).await;
            history.lose_home().await;
            let said = history.expect(1, "site cancel --yes", 0).await;
            assert!(said.contains("landfall site start"), "{said}");
            history.pass(A_WHILE).await;
            assert_eq!(history.left_off_at(1).await, json!(["web", "db"]));
            history.expect(1, "site start --yes", 5).await;

            history.return_home_without_autostart().await;
            for site in [0, 1] {
                assert_eq!(history.left_off_at(site).await, json!(["web", "db"]));
            }
            history.cut_link(0, 1);
            history.pass(A_WHILE).await;
            for site in [0, 1] {
                assert_eq!(history.left_off_at(site).await, json!(["web", "db"]));
            }
            history.world.cut_links.clear();
            history.world.rewire();
            history.pass(A_WHILE).await;
            let said = history.expect(1, "site start --yes", 3).await;
            assert!(said.contains(&format!("`landfall site start` at {}", cap(0))), "{said}");
            history.expect(0, "site start --dry-run", 0).await;
            history.expect(0, "site start --except db --yes", 0).await;
            assert_eq!((history.runs_at(WEB, 0), history.runs_at(DB, 0)), (1, 0));
            history.pass(A_WHILE).await;
            history.expect(0, "vm stop web", 0).await;
            history.pass(A_WHILE).await;
            for site in [0, 1] {
                assert_eq!(history.left_off_at(site).await, json!(["db"]));
            }
            history.expect(0, "site start --yes", 0).await;
            assert_eq!((history.runs_at(WEB, 0), history.runs_at(DB, 0)), (0, 1));
            history.pass(A_WHILE).await;
            for site in [0, 1] {
                assert_eq!(history.left_off_at(site).await, json!([]));
            }
        })
        .await
    });
}

#[test]
fn site_start_covers_a_vm_that_was_shut_down_in_the_disaster_and_starts_nothing_while_the_other_site_is_silent() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, "vm stop web", 0).await;
            history.pass(A_WHILE).await;
            history.lose_home().await;
            history.pass(A_WHILE).await;
            history.return_home_without_autostart().await;
            assert_eq!(history.left_off_at(0).await, json!([]));
            for vm in ["db", "web"] {
                history.expect(1, &format!("failover cancel {vm} --yes --wait"), 0).await;
            }
            history.pass(2 * A_WHILE).await;
            assert_eq!(history.left_off_at(0).await, json!(["db", "web"]));
            history.expect(0, "vm stop web", 0).await;
            history.pass(A_WHILE).await;
            for site in [0, 1] {
                assert_eq!(history.left_off_at(site).await, json!(["db"]));
            }

            history.cut_link(0, 1);
            history.pass(A_WHILE).await;
            let answer = history.world.call(0, "site start --yes").await;
            assert!(answer.code != Some(0) && history.runs_at(DB, 0) == 0, "{answer:?}");
        })
        .await
    });
}

#[test]
fn replica_that_outlasts_its_replication_is_named_at_home_and_is_neither_protected_nor_late() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(1, "settings set rewind=8h", 0).await;
            let said = history.expect(0, "vm disable db", 0).await;
            assert!(said.contains("still has the replica") && !said.contains("storage remove"), "{said}");
            assert!(said.contains(&format!("at that site: landfall vm disable {}", history.id(DB))), "{said}");
            // The replica site expects a point every five minutes.
            history.pass(40 * A_WHILE).await;
            let shown = history.world.read(1, "vm show db").await;
            assert!(shown["state"] == "disabled" && shown["next"]["action"] != "unplanned", "{shown}");
            assert_eq!(history.protection_of_db(1).await, VmProtection::Unprotected);
            history.expect(1, "vm disable db", 0).await;
        })
        .await
    });
}

#[test]
fn pause_at_one_site_is_known_at_the_other_where_resume_names_that_site() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            for (site, other) in [(0, 1), (1, 0)] {
                history.expect(site, "vm pause db", 0).await;
                history.pass(A_WHILE / 10).await;
                assert_eq!(history.protection_of_db(other).await, VmProtection::Stale);
                let said = history.expect(other, "vm resume db", 0).await;
                assert!(said.contains(&format!("`landfall vm resume {}` at {}", history.id(DB), cap(site))), "{said}");
                history.expect(site, "vm resume db", 0).await;
                history.pass(A_WHILE).await;
                assert_eq!(history.protection_of_db(other).await, VmProtection::Protected);
            }
        })
        .await
    });
}

#[test]
fn plan_of_a_move_and_of_its_failback_says_that_a_vm_which_is_off_stays_off() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.expect(0, "vm stop web", 0).await;
            for (from, to, line) in [(0, 1, format!("site failover {}", cap(0))), (1, 0, "site failback".to_owned())] {
                history.pass(2 * A_WHILE).await;
                let plan = history.world.read(from, &format!("{line} --dry-run")).await;
                let promise = format!("1 VM would start at {}. These would move, but stay off: web.", cap(to));
                assert!(plan["summary"].to_string().contains(&promise), "{plan}");
                history.expect(from, &format!("{line} --yes"), 0).await;
                assert_eq!((history.runs_at(DB, to), history.runs_at(WEB, to), history.runs_at(WEB, from)), (1, 0, 0));
            }
        })
        .await
    });
}

#[test]
fn restarted_host_whose_vm_service_is_down_names_that_service_and_advises_no_failover() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[0, 1]]), async |history| {
            history.world.kill_agent(0).await;
            history.hypervisors().hosts[0].is_service_down = true;
            history.world.start_agent(0).await;
            history.pass(A_WHILE).await;
            let shown = history.world.read(0, "vm show db").await;
            assert!(shown.to_string().contains("the VM service on h1 is not responding"), "{shown}");
            assert_ne!(shown["next"]["action"], "unplanned", "{shown}");
            let said = history.world.call(0, "status").await.stdout + &shown.to_string();
            for words in ["host does not answer", "site failover", "failover unplanned"] {
                assert!(!said.contains(words), "{words:?} is in {said}");
            }

            history.repair_host(0).await;
            history.pass(A_WHILE).await;
            assert_eq!(history.protection_of_db(0).await, VmProtection::Protected);
        })
        .await
    });
}
