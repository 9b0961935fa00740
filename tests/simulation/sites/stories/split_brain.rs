//! Only the link fails, and somebody fails over although the VMs keep running at Home.

use std::time::Duration;

use super::{A_WHILE, DB, ONE_HOST, SHARED, run_scenario};
use crate::sites::world::{SiteShape, cap};
use crate::sites::{History, run_history};

const WEB: usize = 1;

fn two_sites(seed: u64, home: SiteShape) -> History {
    History::new(seed, &[home, ONE_HOST], vec![[0, 1]])
}

impl History {
    async fn fail_over_without_link(&mut self) {
        self.cut_link(0, 1);
        self.pass(A_WHILE).await;
        self.expect(1, &format!("site failover {} --yes", cap(0)), 0).await;
        self.pass(A_WHILE).await;
    }

    async fn repair_all(&mut self) {
        self.repair(1, true).await;
        self.pass(A_WHILE).await;
    }

    fn sites_running(&self, vm: usize) -> Vec<usize> {
        self.hypervisors().running(self.id(vm)).into_iter().map(|host| self.world.nodes[host].site).collect()
    }

    /// Both sites advise a choice, and refuse a failback.
    async fn expect_choice(&mut self) {
        for site in [1, 0] {
            let answer = self.run_command(self.world.agents_of(site)[0], "site failback --yes", false).await;
            assert_eq!(answer.failure()["code"], "second_version", "the failback replaces production: {answer:?}");
            assert!(answer.remedy().contains("site resolve"), "{answer:?}");
            let status = self.world.read(self.world.agents_of(site)[0], "status").await.to_string();
            assert!(status.contains("site resolve") && !status.contains("site failback"), "{status}");
        }
    }
}

#[test]
fn failback_is_refused_if_production_kept_running_at_the_original_site() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, SHARED), async |history| {
            history.fail_over_without_link().await;
            // The failback is run before Home has heard of the failover.
            history.repair(1, true).await;
            let answer = history.run_command(3, "site failback --yes", false).await;
            assert!(answer.code != Some(0), "the failback replaces production: {answer:?}");
            history.pass(A_WHILE).await;
            history.expect_choice().await;
            let plan = history.expect(0, &format!("site resolve --keep {} --dry-run", cap(0)), 0).await;
            assert!(plan.contains("kept running through the failover") && plan.contains("has run for"), "{plan}");
            assert_eq!(history.sites_running(DB), [0, 1]);

            history.expect(0, &format!("site resolve --keep {}", cap(0)), 3).await;
            history.expect(0, &format!("site resolve --keep {} --yes", cap(0)), 0).await;
            history.end().await;
            assert_eq!([DB, WEB].map(|vm| history.sites_running(vm)), [[0], [0]]);
        })
        .await
    });
}

#[test]
fn either_site_can_resolve_split_brain_in_favor_of_the_original_site_while_the_link_is_down() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, ONE_HOST), async |history| {
            history.fail_over_without_link().await;
            history.repair_all().await;
            history.cut_link(0, 1);
            history.pass(A_WHILE).await;
            history.expect(0, &format!("site resolve --keep {} --yes", cap(0)), 0).await;
            let status = history.world.read(0, "status").await.to_string();
            assert!(!status.contains("site failback") && !status.contains("site adopt"), "{status}");
            history.repair_all().await;
            history.end().await;

            // This time, Home has had no chance to report its version.
            history.fail_over_without_link().await;
            let plan = history.expect(1, &format!("site resolve --keep {} --dry-run", cap(0)), 0).await;
            assert!(plan.contains("has not said whether its versions are in use"), "{plan}");
            history.expect(1, &format!("site resolve --keep {} --yes", cap(0)), 0).await;
            history.end().await;
            assert_eq!([DB, WEB].map(|vm| history.sites_running(vm)), [[0], [0]]);
        })
        .await
    });
}

#[test]
fn choice_of_the_other_site_does_not_wait_for_an_old_copy_that_was_deleted() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, ONE_HOST), async |history| {
            history.fail_over_without_link().await;
            history.repair_all().await;
            let db = history.id(DB);
            history.hypervisors().destroy(0, db);
            history.hypervisors().undefine(0, db).unwrap();
            history.pass(A_WHILE).await;
            history.expect(0, &format!("site resolve --keep {} --yes", cap(1)), 0).await;
            let shown = history.world.read(0, "vm show db").await.to_string();
            assert!(!shown.contains("shutting down"), "{shown}");
            history.expect(1, "site failback --yes", 0).await;
            assert_eq!([DB, WEB].map(|vm| history.sites_running(vm)), [[0], [0]]);
        })
        .await
    });
}

#[test]
fn old_copy_cannot_be_started_before_its_host_has_barred_it() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, ONE_HOST), async |history| {
            history.hypervisors().hosts[0].domains.values_mut().for_each(|old| old.definition.autostart = false);
            history.lose_and_fail_over(0, 1).await;
            history.hypervisors().hosts[0].fails_locks = true;
            history.return_before_link().await;
            assert_eq!(history.world.read(0, "vm show db").await["phase"], "branched");

            for command in ["vm start db", "vm start db --force"] {
                assert_eq!(history.run_command(0, command, false).await.failure()["code"], "vm_locked");
            }
            assert_eq!(history.sites_running(DB), [1]);
            history.hypervisors().hosts[0].fails_locks = false;
        })
        .await
    });
}

#[test]
fn split_brain_is_remembered_across_shutdown_and_resolved_per_vm() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, ONE_HOST), async |history| {
            history.fail_over_without_link().await;
            history.hypervisors().hosts[0].domains.values_mut().for_each(|old| old.definition.autostart = false);
            history.lose(0).await;
            history.repair_all().await;
            history.expect_choice().await;

            // The recovery site can still restart its VMs.
            history.expect(1, "vm stop db", 0).await;
            history.expect(1, "vm start db", 0).await;
            history.expect(1, &format!("site resolve --keep {} web --yes", cap(0)), 0).await;
            history.expect(1, &format!("site resolve --keep {} --yes", cap(1)), 0).await;
            history.pass(A_WHILE).await;
            history.expect(0, "vm start web", 0).await;
            let plan = history.expect(1, "site failback --dry-run", 0).await;
            assert!(plan.contains("kept running through the failover"), "the plan omits Home's version: {plan}");
            let plan = history.world.read(1, "site failback --dry-run").await;
            assert!(plan["vms"][0]["point"].is_u64(), "the failback does not use rounds: {plan}");
            assert!(plan["vms"][0]["loss_seconds"].is_u64(), "the plan says that nothing is lost: {plan}");
            history.expect(1, "site failback --yes", 0).await;
            history.end().await;
            assert_eq!([DB, WEB].map(|vm| history.sites_running(vm)), [[0], [0]]);
        })
        .await
    });
}

#[test]
fn original_vm_running_through_failover_with_host_agent_down_is_split_brain_until_cancelled() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, ONE_HOST), async |history| {
            history.world.kill_agent(0).await;
            history.pass(A_WHILE).await;
            history.expect(1, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            history.repair_all().await;
            history.expect_choice().await;
            let plan = history.expect(1, "site cancel --dry-run", 0).await;
            assert!(plan.contains("kept running through the failover"), "{plan}");
            history.expect(1, "site cancel --yes", 0).await;
            history.pass(A_WHILE).await;

            // The verdict does not outlive its failover.
            history.after_an_outage().await;
            history.expect(1, "site failback --yes", 0).await;
            history.end().await;
        })
        .await
    });
}

#[test]
fn original_vm_that_ran_through_failover_with_host_agent_down_is_split_brain_after_reboot() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, ONE_HOST), async |history| {
            history.world.kill_agent(0).await;
            history.pass(A_WHILE).await;
            history.expect(1, &format!("site failover {} --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            history.world.power_off(&[0]).await;
            history.pass(A_WHILE).await;
            history.repair_all().await;
            let answer = history.run_command(history.world.agents_of(1)[0], "site failback --yes", false).await;
            assert_eq!(answer.failure()["code"], "second_version", "{answer:?}");
        })
        .await
    });
}

#[test]
fn stale_vm_autostarted_without_link_counts_as_split_brain_only_after_running_for_an_hour() {
    const HOUR: Duration = Duration::from_secs(150);
    run_scenario(1, |seed| async move {
        let mut history = two_sites(seed, ONE_HOST);
        history.world.day = Some(24 * HOUR);
        run_history(history, async |history| {
            history.hypervisors().hosts[0].domains.values_mut().for_each(|old| old.definition.autostart = true);
            history.lose_home().await;
            history.cut_link(0, 1);
            history.world.power_on(0).await;
            history.repair_all().await;
            assert_eq!(history.sites_running(DB), [0, 1]);
            let plan = history.expect(1, "site failback --dry-run", 0).await;
            assert!(plan.contains(&format!("the version at {} has run for", cap(0))), "{plan}");
            let said = history.expect(1, &format!("site resolve --keep {} --yes", cap(0)), 3).await;
            assert!(said.contains("only an old copy"), "{said}");

            history.pass(HOUR).await;
            history.expect_choice().await;
            history.expect(0, &format!("site resolve --keep {} --yes", cap(1)), 0).await;
            history.expect(0, "site failback --yes", 0).await;
            history.end().await;
        })
        .await
    });
}

#[test]
fn failback_after_forced_failover_with_split_brain_needs_confirmation_before_stopping_a_vm() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, ONE_HOST), async |history| {
            history.expect(1, &format!("site failover {} --force --yes", cap(0)), 0).await;
            history.pass(A_WHILE).await;
            assert_eq!(history.sites_running(DB), [0, 1]);
            let plan = history.world.read(1, "site failback --dry-run").await;
            assert!(plan["warnings"].to_string().contains("may be in production"), "{plan}");
            assert_eq!((&plan["confirm_with"], &plan["blockers"]), (&cap(1).into(), &serde_json::json!([])));
            history.expect(1, "site failback --yes", 3).await;
            history.expect(1, &format!("site failback --name {}", cap(0)), 3).await;
            history.expect(0, &format!("site resolve --keep {} --yes", cap(0)), 3).await;
            assert_eq!(history.sites_running(DB), [0, 1]);

            history.expect(1, &format!("site failback --name {}", cap(1)), 0).await;
            history.end().await;
            assert_eq!(history.sites_running(DB), [0]);
        })
        .await
    });
}

#[test]
fn booting_host_keeps_old_copies_off_without_a_quorum_and_after_its_certificate_has_expired() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, SHARED), async |history| {
            let host = history.host_of_db();
            history.hypervisors().hosts[host].domains.values_mut().for_each(|old| old.definition.autostart = true);
            history.lose_home().await;
            history.pass(A_WHILE).await;
            // Three weeks pass. The hosts that are up renew their certificates.
            history.world.nodes.iter().for_each(|node| node.clock.set_wall_offset(21 * 86_400_000));
            history.pass(3 * A_WHILE).await;
            let before = history.now();
            history.world.power_on(host).await;
            assert!(history.now() - before < Duration::from_secs(10), "libvirt waits although the answer is there");

            // The answer still counts if the link fails before the site has a quorum.
            history.cut_link(0, 1);
            for other in history.world.hosts_of(0) {
                history.hypervisors().hosts[other]
                    .domains
                    .values_mut()
                    .for_each(|old| old.definition.autostart = false);
                history.world.power_on(other).await;
            }
            history.pass(A_WHILE).await;
            assert_eq!(history.sites_running(DB), [1]);
            assert!(
                history.world.hosts_of(0).iter().all(|host| history.hypervisors().hosts[*host].bars(history.id(DB)))
            );

            history.repair_all().await;
            history.expect(1, "site failback --yes", 0).await;
            history.end().await;
            assert_eq!(history.sites_running(DB), [0]);
        })
        .await
    });
}

#[test]
fn booting_host_keeps_off_a_vm_that_was_adopted_or_handed_over_while_it_was_down() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, SHARED), async |history| {
            let (db, host) = (history.id(DB), history.host_of_db());
            let other = history.other_host(host);
            history.hypervisors().migrate(host, other, db, true).unwrap();
            history.pass(A_WHILE).await;
            history.hypervisors().hosts[host].domains.entry(db).and_modify(|old| old.definition.autostart = true);
            history.lose_host(host).await;
            history.pass(A_WHILE).await;
            history.expect(0, "failover planned db --wait --yes", 0).await;
            history.world.power_on(host).await;
            assert_eq!(history.sites_running(DB), [1]);

            history.pass(A_WHILE).await;
            let web = history.id(WEB);
            history
                .hypervisors()
                .hosts
                .iter_mut()
                .filter_map(|host| host.domains.get_mut(&web))
                .for_each(|old| old.definition.autostart = true);
            history.lose_home().await;
            history.expect(1, "site adopt --yes", 0).await;
            history.repair_all().await;
            assert_eq!(history.sites_running(WEB), [1]);
        })
        .await
    });
}

#[test]
fn old_copy_that_somebody_has_started_needs_a_choice_and_advice_names_the_longer_run_first() {
    run_scenario(1, |seed| async move {
        run_history(two_sites(seed, ONE_HOST), async |history| {
            history.hypervisors().hosts[0].domains.values_mut().for_each(|old| old.definition.autostart = false);
            history.lose_home().await;
            history.cut_link(0, 1);
            history.world.power_on(0).await;
            history.world.kill_agent(0).await;
            history.hypervisors().hosts[0].booted_at = None;
            let vms = [DB, WEB].map(|vm| history.id(vm));
            vms.into_iter().for_each(|vm| history.hypervisors().start(0, vm).unwrap());
            history.pass(A_WHILE).await;
            vms.into_iter().for_each(|vm| history.hypervisors().destroy(0, vm));
            history.repair_all().await;
            history.expect_choice().await;
            let names_away_first = |text: &str| {
                let [home, away] = [0, 1].map(|site| text.find(&format!("--keep {}", cap(site))).unwrap());
                away < home
            };
            for site in [0, 1] {
                let status = history.world.read(site, "status").await.to_string();
                let refusal = history.expect(site, "site failback --yes", 3).await;
                assert!(names_away_first(&status) && names_away_first(&refusal), "{status} {refusal}");
            }
            history.expect(0, &format!("site resolve --keep {} --yes", cap(1)), 0).await;
            history.expect(1, "site failback --yes", 0).await;
            history.end().await;
        })
        .await
    });
}
