//! Histories whose fault is never repaired (R22). An operator follows the printed advice, and the ledger judges the
//! data with which the VM then runs. The seed chooses the fault, the sites and the timing.

use std::path::PathBuf;
use std::time::Duration;

use landfall_kit::ledger::Content;

use super::stories::A_WHILE;
use super::world::{SiteShape, cap};
use super::{History, run_history};
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;
const DB: usize = 0;
const FAULTS: u64 = 6;

impl History {
    /// Runs `line`, and does what each error advises until a command succeeds. Returns all that was printed.
    async fn run_following_remedies(&mut self, mut site: usize, line: &str) -> String {
        let (mut line, mut printed) = (line.to_owned(), String::new());
        for _ in 0..4 {
            let replicated = self.replicated_writes();
            let answer = self.run_command(self.world.agents_of(site)[0], &format!("{line} --yes"), false).await;
            printed += &format!("{}{}", answer.stdout, answer.stderr);
            if line.contains("--no-undo") {
                let given_up = &self.missing_writes() - &replicated;
                self.hypervisors().ledger.forfeit(&given_up);
            }
            if answer.code == Some(0) {
                return printed;
            }
            let remedy = answer.remedy();
            if remedy.contains("with --no-undo") {
                line += " --no-undo";
            }
            for mut advice in self.advice_in(&remedy, site, DB) {
                if let Some(command) = advice.command.strip_prefix("landfall ") {
                    (site, line) = (advice.site, command.to_owned());
                    break;
                }
                advice.site = HOME;
                self.run_advised_virsh(&advice).unwrap();
            }
            self.pause(&[3, 8]).await;
        }
        panic!("the advice does not recover the VM: {printed}");
    }

    async fn assert_needs_name(&self, site: usize, line: &str) {
        for (name, reason) in [("", "needs confirmation"), (" --name other", "is called")] {
            let answer = self.world.call(self.world.agents_of(site)[0], &format!("{line}{name}")).await;
            assert!(answer.is_refused() && answer.stderr.contains(reason), "{answer:?}");
        }
    }

    pub(super) fn replicated_writes(&self) -> Content {
        let points = self.vms().flat_map(|vm| self.reachable_points(vm, self.world.agents_of(AWAY)[0]));
        points.flat_map(|point| point.disks.into_values().flatten()).collect()
    }

    async fn restore_to_newest(&self) -> String {
        let points = self.world.read(self.world.agents_of(AWAY)[0], "point list db").await;
        format!("vm restore db --point {}", points.as_array().unwrap().last().unwrap()["point"])
    }

    /// Returns the damaged image.
    async fn damage_db(&mut self, how: u64) -> PathBuf {
        let host = self.host_of_db();
        let image = self
            .random
            .one_of(self.hypervisors().hosts[host].domains[&self.id(DB)].definition.disks.values().cloned())
            .unwrap();
        self.hypervisors().damage(&image, how);
        let destroyed = self.missing_writes();
        self.hypervisors().ledger.forfeit(&destroyed);
        self.pause(&[15, 40]).await;
        image
    }

    pub(super) async fn restart_agents(&mut self, site: usize) {
        for host in self.world.hosts_of(site) {
            self.world.kill_agent(host).await;
            self.world.start_agent(host).await;
        }
    }

    /// Leaves the guests at the other site some space, but less than the reserve for failovers.
    async fn fill_other_site(&mut self) {
        self.expect(AWAY, "settings set failover_reserve=1000", 0).await;
        self.pass(2 * A_WHILE).await;
    }

    /// Powers the old copies off, and accepts the loss of what only they have.
    fn give_up_old_copies(&self) {
        for (vm, host) in self.vms().flat_map(|vm| self.world.hosts_of(HOME).into_iter().map(move |host| (vm, host))) {
            let mut all = self.hypervisors();
            all.destroy(host, self.id(vm));
            let disks = all.hosts[host].domains.get(&self.id(vm)).map(|domain| domain.definition.read().unwrap());
            all.ledger.discard(vm, &disks.unwrap_or_default());
        }
    }

    async fn until_db_runs_at(&mut self, site: usize) {
        let runs = |history: &Self| {
            history.hypervisors().running(history.id(DB)).iter().any(|host| history.world.nodes[*host].site == site)
        };
        assert!(self.wait_until(20 * A_WHILE, runs).await, "the VM does not run at site {site}");
        self.check_no_write_lost();
    }

    async fn restore_of_a_damaged_image(&mut self, variant: u64) {
        let image = self.damage_db(variant).await;
        let (existed, discards) = (image.exists(), variant % 6 == 4);
        let line = self.restore_to_newest().await + if discards { " --discard-damaged" } else { "" };
        self.run_following_remedies(HOME, &line).await;
        self.expect(HOME, "vm start db", 0).await;
        assert_eq!(image.exists(), existed && !discards);
        self.end().await;
    }

    async fn failover_from_failed_storage(&mut self, variant: u64) {
        self.damage_db(variant + 1).await;
        let line = format!("site failover {}", cap(HOME));
        if variant % 2 == 1 {
            let said = self.run_following_remedies(HOME, &line).await;
            assert!(said.contains("virsh destroy"), "the move skips the VM without advice: {said}");
        }
        let said = self.run_following_remedies(AWAY, &format!("{line} --except web")).await;
        assert!(said.contains("is unreadable") && !said.contains("lose nothing"), "{said}");
        self.until_db_runs_at(AWAY).await;
        self.pass(A_WHILE).await;
        self.run_following_remedies(AWAY, "site failback").await;
        self.end().await;
    }

    async fn restore_with_write_backlog(&mut self, variant: u64) {
        self.expect(AWAY, "settings set rewind=off keep_days=0", 0).await;
        self.expect(HOME, "vm set db --recovery-points 0", 0).await;
        self.expect(HOME, "vm pause web", 0).await;
        self.world.limit_bandwidth(5000);
        self.pass(A_WHILE / 2).await;
        let (line, arrivals) = (self.restore_to_newest().await, self.arrivals);
        self.run_following_remedies(HOME, &format!("{line} --no-wait")).await;
        self.restart_agents(AWAY).await;
        if variant % 2 == 1 {
            self.pass(A_WHILE).await;
            let shown = self.expect(HOME, "site status last", 0).await;
            assert!(shown.contains("--no-undo"), "{shown}");
            self.run_following_remedies(HOME, "site cancel").await;
            self.run_following_remedies(HOME, &format!("{line} --no-undo")).await;
        } else {
            // Its guest writes faster than the link can carry.
            let host = self.host_of_db();
            self.hypervisors().hosts[host].are_guests_idle = true;
        }
        self.wait_until(60 * A_WHILE, |history| history.arrivals > arrivals || history.is_idle()).await;
        self.watch();
        assert!(self.arrivals > arrivals, "the clean point is lost");
        let replica_host = self.world.state(AWAY).unwrap().vm(self.id(DB)).replica().unwrap().host;
        let replica_host = self.world.state(AWAY).unwrap().cluster.members.get(&replica_host).unwrap().node.to_string();
        let replica_host = self.world.nodes.iter().position(|node| node.name == replica_host).unwrap();
        let events = self.world.call(replica_host, "event tail --no-follow").await.stdout;
        assert!(events.contains("which is now also point"), "the restored blocks were replicated again: {events}");
        self.until_db_runs_at(HOME).await;
    }

    async fn failback_from_a_full_site(&mut self, variant: u64) {
        let home_host = self.host_of_db();
        self.after_an_outage().await;
        self.fill_other_site().await;
        self.world.limit_bandwidth(30_000);
        self.give_up_old_copies();
        if variant % 3 == 1 {
            self.hypervisors().hosts[home_host].equipment.fails.insert(self.vms[DB]);
        }
        self.run_following_remedies(AWAY, "site failback --discard-old-copy --no-wait").await;
        if variant % 2 == 1 {
            tokio::time::sleep(Duration::from_millis(self.random.below(15_000) as u64)).await;
            self.restart_agents(self.random.below(2)).await;
        }
        if variant % 3 == 1 {
            assert!(self.wait_until(60 * A_WHILE, Self::is_idle).await);
            self.until_db_runs_at(AWAY).await;
            self.hypervisors().hosts[home_host].equipment.fails.clear();
            self.pass(2 * A_WHILE).await;
            self.run_following_remedies(AWAY, "site failback --discard-old-copy --no-wait").await;
        }
        self.wait_until(20 * A_WHILE, |history| !history.phases(DB, AWAY).contains(&"failed_over")).await;
        self.until_db_runs_at(HOME).await;
        if variant.is_multiple_of(3) {
            self.lose_home_again().await;
        }
    }

    /// Loses Home again while the other site still has no recovery point of what the VM wrote at Home.
    async fn lose_home_again(&mut self) {
        let writes = |history: &Self| -> Content {
            let host = history.host_of_db();
            history.hypervisors().ledger.disks_on(DB, host).values().flatten().copied().collect()
        };
        let unreplicated = &writes(self) - &self.replicated_writes();
        self.pass(A_WHILE).await;
        self.lose(HOME).await;
        self.pass(6 * A_WHILE).await;
        let line = if self.seed / FAULTS % 2 == 1 {
            "failover unplanned db".to_owned()
        } else {
            format!("site failover {}", cap(HOME))
        };
        self.run_following_remedies(AWAY, &line).await;
        self.until_db_runs_at(AWAY).await;
        assert!(!writes(self).is_disjoint(&unreplicated), "the failover ignores the newer images");
    }

    async fn failback_of_a_large_old_copy(&mut self) {
        self.expect(HOME, "vm pause db", 0).await;
        self.pass(A_WHILE).await;
        self.after_an_outage().await;
        self.fill_other_site().await;
        let answer = self.run_command(self.world.agents_of(AWAY)[0], "site failback --yes", false).await;
        let advice = self.advice_in(&answer.remedy(), AWAY, DB).remove(0);
        assert_eq!(advice.command, "landfall site failback --discard-old-copy");
        self.check_no_write_lost();
        self.give_up_old_copies();
        self.run_following_remedies(self.random.below(2), "site failback --discard-old-copy --no-wait").await;
        self.until_db_runs_at(HOME).await;
    }

    async fn recovery_beside_a_dead_mount(&mut self) {
        self.expect(HOME, "site protect --off", 0).await;
        (0..self.world.nodes.len()).for_each(|host| self.hypervisors().define_on_dead_mount(host));
        let point = self.world.read(0, "point create db").await["point"].clone();
        self.pause(&[8, 40]).await;
        self.run_following_remedies(HOME, &format!("vm restore db --point {point}")).await;
        self.after_an_outage().await;
        // Only an operator can tell that the dead images are not based on those that the failback overwrites.
        for vm in self.vms() {
            self.expect(HOME, &format!("failover allow {} --overwrite --yes", self.name(vm)), 0).await;
        }
        self.run_following_remedies(AWAY, "site failback").await;
        self.until_db_runs_at(HOME).await;
    }
}

/// Two sites of one host each.
fn small_history(seed: u64) -> History {
    History::new(seed, &[1, 1].map(|hosts| SiteShape { hosts, shares_storage: false }), vec![[0, 1]])
}

async fn history(seed: u64) -> String {
    let variant = seed / FAULTS;
    let hosts = [[1, 1], [1, 3], [1, 1], [3, 1], [1, 2]][variant as usize % 5];
    let shapes = hosts.map(|hosts| SiteShape { hosts, shares_storage: false });
    run_history(History::new(seed, &shapes, vec![[0, 1]]).with_busy_guests(1), async |history| {
        if !history.world.filesystems.is_mounted() {
            return;
        }
        history.pause(&[0, 3, 15]).await;
        match seed % FAULTS {
            0 => history.restore_of_a_damaged_image(variant).await,
            1 => history.failover_from_failed_storage(variant).await,
            2 => history.restore_with_write_backlog(variant).await,
            3 => history.failback_from_a_full_site(variant).await,
            4 => history.failback_of_a_large_old_copy().await,
            _ => history.recovery_beside_a_dead_mount().await,
        }
    })
    .await
}

#[test]
fn vm_is_recovered_while_the_fault_remains_unrepaired() {
    each_seed("sites::disasters::vm_is_recovered_while_the_fault_remains_unrepaired", FAULTS, history);
}

#[test]
fn vm_is_recovered_while_the_fault_remains_unrepaired_in_further_histories() {
    each_seed(
        "sites::disasters::vm_is_recovered_while_the_fault_remains_unrepaired_in_further_histories",
        60 - FAULTS,
        |seed| history(seed + FAULTS),
    );
}

#[test]
fn restore_with_no_undo_keeps_last_point_if_a_disk_was_added() {
    each_seed("sites::disasters::restore_with_no_undo_keeps_last_point_if_a_disk_was_added", 1, |seed| async move {
        run_history(small_history(seed), async |history| {
            let target = history.world.read(0, "point create db").await["point"].clone();
            let id = history.id(DB);
            history.hypervisors().attach(0, id, "vdc");
            history.pass(A_WHILE).await;
            history.hypervisors().hosts[0].are_guests_idle = true;
            history.pass(A_WHILE).await;
            let last = history.world.read(0, "point create db").await["point"].as_u64().unwrap();
            history.run_following_remedies(HOME, &format!("vm restore db --point {target} --no-undo")).await;
            let away = history.world.state(AWAY).unwrap();
            let labels = Vec::from_iter(away.vm(id).labels(Default::default()));
            assert!(labels.iter().any(|label| label.undoes && label.point.sequence >= last), "{labels:?}");
        })
        .await
    });
}

#[test]
fn restore_refused_at_commit_shortens_retention_of_its_target_point() {
    each_seed(
        "sites::disasters::restore_refused_at_commit_shortens_retention_of_its_target_point",
        1,
        |seed| async move {
            run_history(small_history(seed), async |history| {
                let mut points = [0; 2];
                for point in &mut points {
                    *point = history.world.read(0, "point create db").await["point"].as_u64().unwrap();
                    history.pass(A_WHILE).await;
                }
                history.hypervisors().hosts[0].holds_shutdowns = true;
                // Both commands pass the plan's checks, but only one run can be committed.
                let restore = |point: u64| {
                    Box::pin(history.world.call(0, &format!("vm restore db --point {point} --yes --no-wait")))
                };
                let (first, second) = tokio::join!(restore(points[0]), restore(points[1]));
                assert_ne!(first.code == Some(0), second.code == Some(0), "{first:?} {second:?}");
                if second.code == Some(0) {
                    points.reverse();
                }
                let away = history.world.state(AWAY).unwrap();
                let [started, refused] = points.map(|point| {
                    let mut labels = away.vm(history.id(DB)).labels(Default::default());
                    labels.find(|label| label.point.sequence == point && label.text.contains("target")).unwrap().until.0
                });
                assert!(refused + 60_000 < started, "the refused restore keeps its pin until {refused}");
            })
            .await
        },
    );
}

#[test]
fn options_that_discard_data_require_confirmation_by_name() {
    each_seed("sites::disasters::options_that_discard_data_require_confirmation_by_name", 1, |seed| async move {
        run_history(small_history(seed), async |history| {
            let restore = history.restore_to_newest().await + " --no-undo";
            history.assert_needs_name(HOME, &restore).await;
            history.after_an_outage().await;
            history.assert_needs_name(AWAY, "site failback --discard-old-copy").await;
        })
        .await
    });
}

#[test]
fn cancelled_failover_keeps_unreplicated_images_at_site_low_on_space() {
    let name = "sites::disasters::cancelled_failover_keeps_unreplicated_images_at_site_low_on_space";
    each_seed(name, 2, |seed| async move {
        run_history(small_history(seed).with_busy_guests(1), async |history| {
            if !history.world.filesystems.is_mounted() {
                return;
            }
            history.failback_from_a_full_site(2).await;
            history.hypervisors().hosts.iter_mut().for_each(|host| host.are_guests_idle = true);
            let writes = |history: &History| -> Content {
                let host = history.host_of_db();
                history.hypervisors().ledger.disks_on(DB, host).values().flatten().copied().collect()
            };
            let unreplicated = &writes(history) - &history.replicated_writes();
            history.pass(A_WHILE).await;
            history.lose(HOME).await;
            history.pass(6 * A_WHILE).await;
            let (failover, cancel) = match seed % 2 {
                0 => (format!("site failover {}", cap(HOME)), "site cancel --yes --wait"),
                _ => ("failover unplanned db".to_owned(), "failover cancel db --yes --wait"),
            };
            for attempt in 1..=3 {
                if attempt > 1 {
                    history.expect(AWAY, cancel, 0).await;
                    history.check_no_write_lost();
                    history.pass(A_WHILE).await;
                }
                history.run_following_remedies(AWAY, &failover).await;
                history.until_db_runs_at(AWAY).await;
                assert!(!writes(history).is_disjoint(&unreplicated), "failover {attempt} ignores the newer images");
                history.pass(A_WHILE).await;
            }
        })
        .await
    });
}
