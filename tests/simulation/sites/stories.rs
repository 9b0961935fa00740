//! Stories of sites with several hosts, for what a random history does not ask: which host, which images, which words.

use std::time::Duration;

use super::commands::date;
use super::world::{SiteShape, cap};
use super::{History, live};
use crate::seeds::each_seed;

const DB: usize = 0;
const ONE_HOST: SiteShape = SiteShape { hosts: 1, shares_storage: false };
const SHARED: SiteShape = SiteShape { hosts: 3, shares_storage: true };
const UNSHARED: SiteShape = SiteShape { hosts: 3, shares_storage: false };
/// Enough for hosts to notice each other, and for a recovery point.
const A_WHILE: Duration = Duration::from_secs(30);

impl History {
    /// The one host that runs the database.
    fn host_of_db(&self) -> usize {
        let running = self.hypervisors().running(self.id(DB));
        assert_eq!(running.len(), 1, "the database runs on {running:?}");
        running[0]
    }

    fn other_host(&self, host: usize) -> usize {
        self.world.agents_of(self.world.nodes[host].site).into_iter().find(|other| *other != host).unwrap()
    }

    /// Types a command at `site` that must end with `code`, and returns what it prints.
    async fn expect(&mut self, site: usize, line: &str, code: u8) -> String {
        let answer = self.type_at(self.world.agents_of(site)[0], line, false).await;
        assert_eq!(answer.code, Some(code), "{answer:?}");
        answer.stdout + &answer.stderr
    }

    async fn lose_home(&mut self) {
        self.lose(0).await;
        self.pass(A_WHILE).await;
        self.expect(1, &format!("site failover {} --yes", cap(0)), 0).await;
    }
}

#[test]
fn a_vm_that_has_left_its_definition_behind_is_sent_from_its_new_host_and_counts_as_running() {
    let name =
        "sites::stories::a_vm_that_has_left_its_definition_behind_is_sent_from_its_new_host_and_counts_as_running";
    each_seed(name, 1, |seed| async move {
        live(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
            let (from, since) = (history.host_of_db(), history.now() + A_WHILE / 2);
            let to = history.other_host(from);
            history.hypervisors().migrate(from, to, history.id(DB), true).unwrap();
            let said = history.expect(1, &format!("site failover {} --yes", cap(0)), 3).await;
            assert!(said.contains("it runs at"), "{said}");
            history.pass(A_WHILE).await;
            assert!(history.is_protected(DB, since));
        })
        .await
    });
}

#[test]
fn a_repaired_host_bars_the_definition_of_a_vm_that_has_left_and_doctor_names_it() {
    each_seed(
        "sites::stories::a_repaired_host_bars_the_definition_of_a_vm_that_has_left_and_doctor_names_it",
        1,
        |seed| async move {
            live(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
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
                assert!(doctor.contains(&format!("{name} still had an old definition")), "{doctor}");
            })
            .await
        },
    );
}

#[test]
fn a_failed_over_vm_is_not_stopped_on_a_host_that_could_not_bar_it() {
    each_seed(
        "sites::stories::a_failed_over_vm_is_not_stopped_on_a_host_that_could_not_bar_it",
        1,
        |seed| async move {
            live(History::new(seed, &[ONE_HOST, SHARED], vec![[0, 1]]), async |history| {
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
        },
    );
}

#[test]
fn a_former_home_bars_its_old_copies_after_a_failback_to_a_site_that_it_does_not_know() {
    each_seed(
        "sites::stories::a_former_home_bars_its_old_copies_after_a_failback_to_a_site_that_it_does_not_know",
        1,
        |seed| async move {
            live(History::new(seed, &[ONE_HOST; 3], vec![[0, 1], [1, 2]]), async |history| {
                history.lose_home().await;
                history.expect(1, &format!("site failback --to {} --yes", cap(2)), 0).await;
                history.repair(1, true).await;
                history.pass(A_WHILE).await;
                history.hypervisors().destroy(0, history.id(DB));
                assert_eq!(history.hypervisors().start(0, history.id(DB)), Err("it is barred".to_owned()));
            })
            .await
        },
    );
}

#[test]
fn a_vm_returns_to_its_own_images_although_their_host_has_rebooted() {
    each_seed(
        "sites::stories::a_vm_returns_to_its_own_images_although_their_host_has_rebooted",
        2,
        |seed| async move {
            live(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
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
        },
    );
}

#[test]
fn a_host_does_not_send_its_old_disks_of_a_vm_that_was_switched_off_right_after_a_migration() {
    let name =
        "sites::stories::a_host_does_not_send_its_old_disks_of_a_vm_that_was_switched_off_right_after_a_migration";
    each_seed(name, 1, |seed| async move {
        live(History::new(seed, &[UNSHARED, ONE_HOST], vec![[0, 1]]), async |history| {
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
fn a_restored_vm_runs_again_at_once() {
    each_seed("sites::stories::a_restored_vm_runs_again_at_once", 1, |seed| async move {
        live(History::new(seed, &[SHARED, ONE_HOST], vec![[0, 1]]), async |history| {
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
