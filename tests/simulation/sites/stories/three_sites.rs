//! Which site resolves an old copy after its VM has moved to a third site.

use super::{A_WHILE, DB, ONE_HOST, SHARED, UNSHARED, run_scenario};
use crate::sites::world::{SiteShape, cap};
use crate::sites::{History, run_history};

const TWO_HOSTS: SiteShape = SiteShape { hosts: 2, shares_storage: false };

/// Three sites, all paired. Home is lost, and its VMs run at the second site and replicate to the third.
async fn away_from_home(seed: u64, shapes: [SiteShape; 3], story: impl AsyncFnOnce(&mut History)) -> String {
    run_history(History::new(seed, &shapes, vec![[0, 1], [1, 2], [0, 2]]), async |history| {
        history.lose_home().await;
        history.protect(1, 2).await;
        story(history).await;
    })
    .await
}

impl History {
    async fn protect(&mut self, site: usize, to: usize) {
        let line = format!("site protect --to {} --yes --wait", cap(to));
        let said = self.expect(site, &line, 0).await;
        let since = self.now();
        self.pass(A_WHILE).await;
        let destination = self.world.state(site).unwrap().vm(self.id(DB)).primary().map(|one| one.to.to_string());
        assert_eq!(destination, Some(cap(to)), "{said}");
        assert!(self.is_protected(DB, since));
    }

    /// Fails over the VMs of `from`, running the command at `site`. If the sites are the same, the failover is planned.
    async fn fail_over(&mut self, site: usize, from: usize) {
        self.expect(site, &format!("site failover {} --yes", cap(from)), 0).await;
        self.pass(A_WHILE).await;
    }

    async fn lose_to(&mut self, lost: usize, site: usize) {
        self.lose(lost).await;
        self.pass(A_WHILE).await;
        self.fail_over(site, lost).await;
    }

    async fn power_on_site(&mut self, site: usize, autostart: bool) {
        for host in self.world.hosts_of(site) {
            self.hypervisors().hosts[host].domains.values_mut().for_each(|old| old.definition.autostart = autostart);
            self.world.power_on(host).await;
        }
        self.pass(A_WHILE).await;
    }

    /// The site that `site` names as the one with the other version of the database.
    fn rival_at(&self, site: usize) -> Option<String> {
        Some(self.world.state(site)?.vm(self.id(DB)).rival()?.from.to_string())
    }
}

#[test]
fn failback_from_a_third_site_succeeds_and_the_second_site_cannot_start_its_stale_vm() {
    run_scenario(4, |seed| {
        away_from_home(seed, [ONE_HOST; 3], async |history| {
            history.power_on_site(0, true).await;
            assert_eq!(history.rival_at(0), Some(cap(1)));
            history.lose_to(1, 2).await;
            assert_eq!(history.rival_at(0), Some(cap(2)));
            history.expect(2, "site failback --yes", 0).await;
            assert_eq!(history.host_of_db(), 0);
            history.check_no_write_lost();
            history.power_on_site(1, false).await;
            assert_eq!(history.hypervisors().start(1, history.id(DB)), Err("it is barred".to_owned()));
        })
    });
}

#[test]
fn site_with_a_stale_vm_can_become_its_replica_site_after_the_vm_failed_back_and_over_again() {
    run_scenario(1, |seed| {
        away_from_home(seed, [ONE_HOST; 3], async |history| {
            history.fail_over(1, 1).await;
            history.lose_to(2, 1).await;
            history.power_on_site(0, false).await;
            history.expect(1, "site failback --yes", 0).await;
            history.pass(A_WHILE).await;
            history.world.cut_links.insert([0, 2]);
            history.power_on_site(2, false).await;
            assert_eq!(history.rival_at(2), Some(cap(1)));
            history.repair(1, true).await;
            history.pass(A_WHILE).await;
            assert_eq!(history.rival_at(2), Some(cap(0)));
            history.lose_to(0, 1).await;
            history.protect(1, 2).await;
        })
    });
}

#[test]
fn failback_blocked_by_an_unused_replica_at_the_original_site_succeeds_once_that_is_disabled() {
    run_scenario(1, |seed| {
        away_from_home(seed, [ONE_HOST; 3], async |history| {
            history.power_on_site(0, false).await;
            history.lose(2).await;
            history.pass(2 * A_WHILE).await;
            history.protect(1, 0).await;
            history.power_on_site(2, false).await;
            history.lose(0).await;
            history.pass(2 * A_WHILE).await;
            history.protect(1, 2).await;
            history.power_on_site(0, false).await;
            history.lose_to(1, 2).await;
            let said = history.expect(2, "site failback --yes", 3).await;
            assert!(said.contains("shows a replica, run `landfall vm disable"), "{said}");
            for vm in ["db", "web"] {
                history.expect(0, &format!("vm disable {vm}"), 0).await;
            }
            history.pass(A_WHILE).await;
            history.expect(2, "site failback --yes", 0).await;
            assert_eq!(history.host_of_db(), 0);
            history.check_no_write_lost();
        })
    });
}

#[test]
fn original_site_does_not_give_up_a_vm_to_a_third_site_while_an_unreachable_host_runs_it() {
    run_scenario(1, |seed| {
        away_from_home(seed, [SHARED, ONE_HOST, ONE_HOST], async |history| {
            let db = history.id(DB);
            let has_it = |host: &usize| history.hypervisors().hosts[*host].domains.contains_key(&db);
            let silent = history.world.hosts_of(0).into_iter().find(has_it).unwrap();
            history.hypervisors().hosts[silent].domains.entry(db).and_modify(|old| old.definition.autostart = true);
            history.return_before_link().await;
            assert!(history.hypervisors().hosts[silent].runs(db));
            let mut definition = history.hypervisors().hosts[silent].domains[&db].definition.clone();
            definition.autostart = false;
            let neighbour = history.other_host(silent);
            history.hypervisors().define(neighbour, definition);
            history.pass(A_WHILE).await;
            history.world.kill_agent(silent).await;
            history.pass(A_WHILE).await;
            let plan = history.expect(1, "site failback db --dry-run", 0).await;
            assert!(plan.contains("Refused: db: the host of VM"), "{plan}");
            history.lose_to(1, 2).await;
            history.run_command(history.world.hosts_of(2)[0], "site failback db --yes", false).await;
            history.pass(A_WHILE).await;
            let home = history.world.state(0).unwrap();
            let is_open = home.vm(db).rival().is_some_and(|rival| !rival.yielded);
            assert!(is_open || !history.hypervisors().hosts[silent].runs(db), "Home yielded a VM that it still runs");
        })
    });
}

#[test]
fn site_returning_with_a_stale_vm_does_not_reclaim_the_vm_from_a_third_site() {
    run_scenario(1, |seed| {
        away_from_home(seed, [UNSHARED, TWO_HOSTS, ONE_HOST], async |history| {
            history.power_on_site(0, false).await;
            history.lose_to(1, 2).await;
            assert_eq!(history.rival_at(0), Some(cap(2)));
            history.world.cut_links.insert([1, 2]);
            history.power_on_site(1, false).await;
            history.repair(1, true).await;
            history.pass(2 * A_WHILE).await;
            assert_eq!(history.rival_at(1), Some(cap(2)));
            let named = history.rival_at(0);
            history.expect(2, "site failback --yes", 0).await;
            history.check_no_write_lost();
            assert_eq!(named, Some(cap(2)));
        })
    });
}

#[test]
fn original_site_still_cannot_start_its_stale_vm_after_a_third_site_cancels_its_failover() {
    run_scenario(1, |seed| {
        away_from_home(seed, [TWO_HOSTS, ONE_HOST, TWO_HOSTS], async |history| {
            history.power_on_site(0, false).await;
            history.lose_to(1, 2).await;
            history.expect(2, "site cancel --yes", 0).await;
            history.pass(A_WHILE).await;
            assert!(history.world.state(0).unwrap().vm(history.id(DB)).is_locked());
            history.power_on_site(1, true).await;
            history.expect(1, "site failback --yes", 0).await;
            history.end().await;
            assert_eq!(history.world.nodes[history.host_of_db()].site, 0);
        })
    });
}

#[test]
fn booting_home_keeps_off_a_vm_that_has_moved_on_to_a_third_site() {
    run_scenario(2, |seed| {
        away_from_home(seed, [ONE_HOST; 3], async move |history| {
            match seed % 2 {
                0 => history.fail_over(1, 1).await,
                _ => history.lose_to(1, 2).await,
            }
            history.power_on_site(0, true).await;
            assert_eq!(history.hypervisors().running(history.id(DB)), [2]);
        })
    });
}
