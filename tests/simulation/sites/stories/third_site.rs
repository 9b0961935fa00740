//! Failovers, choices and failbacks of VMs that Near forwards to Far.

use landfall_proto::extension::CascadeState;
use landfall_proto::id::Root;
use landfall_replica::folder::PointEntry;
use landfall_store::state::Extension;

use super::{A_WHILE, DB, ONE_HOST, run_scenario};
use crate::sites::invariants::{points_in, read_point};
use crate::sites::world::{INTERVAL, SiteShape, cap};
use crate::sites::{History, run_history};

pub(super) const HOME: usize = 0;
pub(super) const NEAR: usize = 1;
pub(super) const FAR: usize = 2;

/// Runs `story` once both hops are current. With an odd seed, each replica site has three hosts.
pub(super) async fn extended(seed: u64, story: impl AsyncFnOnce(&mut History)) -> String {
    let replica_site = SiteShape { hosts: if seed % 2 == 1 { 3 } else { 1 }, shares_storage: false };
    let history = History::new(seed, &[ONE_HOST, replica_site, replica_site], vec![[0, 1], [1, 2], [0, 2]]);
    run_history(history, async |history| {
        history.expect(HOME, &format!("site protect --to {} --extend-to {} --yes", cap(NEAR), cap(FAR)), 0).await;
        history.expect_current_at(FAR).await;
        story(history).await;
    })
    .await
}

impl History {
    pub(super) fn row_at(&self, site: usize) -> Extension {
        self.world.state(site).unwrap().vm(self.id(DB)).extension().unwrap().clone()
    }

    /// Returns the database's points at `site`, and the folder that has them.
    pub(super) fn db_points_at(&self, site: usize) -> (std::path::PathBuf, Vec<PointEntry>) {
        let state = self.world.state(site).unwrap();
        let replica_host = &state.cluster.members.get(&state.vm(self.id(DB)).replica().unwrap().host).unwrap().node;
        let host = self.world.nodes.iter().position(|node| node.name == replica_host.as_str()).unwrap();
        let folder = self.hypervisors().hosts[host].storage().join(self.id(DB).to_string());
        (folder.clone(), points_in(&folder))
    }

    pub(super) fn newest_root_at(&self, site: usize) -> Root {
        self.db_points_at(site).1.last().unwrap().root
    }

    /// Returns the content of the database's points that Far holds because other data has replaced them.
    pub(super) fn held_at_far(&self) -> Vec<Root> {
        let now = crate::sites::commands::date(self.now()).0;
        let (holds, points) =
            (self.world.state(FAR).unwrap().vm(self.id(DB)).replaced_holds(now), self.db_points_at(FAR).1);
        holds.iter().map(|(number, _)| points.iter().find(|point| point.sequence == *number).unwrap().root).collect()
    }

    /// Waits until `site` has everything that the database has written so far.
    pub(super) async fn expect_current_at(&mut self, site: usize) {
        let since = self.now();
        let is_current = |history: &Self| {
            let (folder, mut points) = history.db_points_at(site);
            let disks = points.pop().and_then(|point| read_point(&folder, &point).ok());
            disks.is_some_and(|disks| history.hypervisors().ledger.is_as_new_as(DB, &disks, since))
        };
        self.pass(2 * INTERVAL).await;
        assert!(self.wait_until(4 * A_WHILE, is_current).await, "{} gets no current point", cap(site));
    }

    /// Loses the site `lost`, and fails Home's VMs over at `site`. Returns what the command prints.
    pub(super) async fn lose_and_fail_over(&mut self, lost: usize, site: usize) -> String {
        self.lose(lost).await;
        self.pass(A_WHILE).await;
        let said = self.expect(site, &format!("site failover {} --yes", cap(HOME)), 0).await;
        assert_eq!(self.runs_at(DB, site), 1, "{said}");
        said
    }

    pub(super) async fn bring_back(&mut self, site: usize) {
        for host in self.world.hosts_of(site) {
            self.hypervisors().hosts[host].domains.values_mut().for_each(|vm| vm.definition.autostart &= site != HOME);
            self.repair_host(host).await;
        }
        self.pass(A_WHILE).await;
    }

    pub(super) async fn resolve_at(&mut self, site: usize, keep: usize) -> String {
        self.expect(site, &format!("site resolve --keep {} --yes", cap(keep)), 0).await
    }

    pub(super) fn destination_of_db(&self) -> String {
        self.world.state(HOME).unwrap().vm(self.id(DB)).primary().unwrap().to.to_string()
    }

    pub(super) fn expect_barred_at_home(&self) {
        assert_eq!(self.hypervisors().start(0, self.id(DB)), Err("it is barred".to_owned()));
    }

    async fn expect_site_action(&self, site: usize, action: &str) {
        let status = self.world.read(self.world.agents_of(site)[0], "site status").await;
        assert_eq!(status["next"]["action"], action, "{status}");
    }

    /// Fails over at Near, and then at Far while Near is lost too. Both end up running the VMs.
    pub(super) async fn fail_over_at_both(&mut self) {
        self.lose_and_fail_over(HOME, NEAR).await;
        self.expect_current_at(FAR).await;
        assert!(self.row_at(FAR).mark.is_some());
        self.expect_site_action(NEAR, "failback").await;
        self.lose(NEAR).await;
        self.pass(A_WHILE).await;
        self.expect_site_action(FAR, "failover").await;
        let plan =
            self.world.call(self.world.agents_of(FAR)[0], &format!("site failover {} --dry-run", cap(HOME))).await;
        assert!(plan.stdout.contains(&format!("{} does not answer", cap(NEAR))), "{plan:?}");
        self.expect(FAR, &format!("site failover {} --yes", cap(HOME)), 0).await;
        self.bring_back(NEAR).await;
        assert_eq!((self.runs_at(DB, NEAR), self.runs_at(DB, FAR)), (1, 1));
    }

    /// Fails back from Far, which Home has chosen, and restores both hops.
    async fn return_from_far(&mut self) {
        self.expect(FAR, "site failback --yes", 0).await;
        assert_eq!(self.host_of_db(), 0);
        self.expect_current_at(FAR).await;
        assert_eq!((self.destination_of_db(), self.row_at(FAR).mark), (cap(FAR), None));
        self.expect(HOME, &format!("site protect --to {} --move --yes", cap(NEAR)), 2).await;
        self.expect(HOME, &format!("site protect --to {} --move --extend-to {} --yes", cap(NEAR), cap(FAR)), 0).await;
        self.expect_current_at(NEAR).await;
        self.expect_current_at(FAR).await;
        assert_eq!(self.row_at(FAR).cascade.state, CascadeState::Active);
        self.check_no_write_lost();
    }
}

#[test]
fn vm_returns_home_after_failing_over_at_both_replica_sites() {
    run_scenario(2, |seed| {
        extended(seed, async |history| {
            history.fail_over_at_both().await;
            for site in [NEAR, FAR] {
                let findings = history.world.call(history.world.agents_of(site)[0], "doctor").await.stdout;
                assert!(findings.to_lowercase().contains("split brain"), "{findings}");
            }
            history.bring_back(HOME).await;
            history.expect_barred_at_home();
            assert_eq!((history.destination_of_db(), history.row_at(HOME).bars.len()), (cap(NEAR), 1));
            let refusal = history.expect(FAR, "site failback --yes", 3).await;
            assert!(refusal.contains(&format!("site resolve --keep {}", cap(FAR))), "{refusal}");
            let refusal = history.expect(NEAR, "site failback --yes", 3).await;
            assert!(refusal.contains("site resolve --keep"), "{refusal}");

            history.resolve_at(HOME, FAR).await;
            assert_eq!((history.runs_at(DB, NEAR), history.runs_at(DB, FAR)), (0, 1));
            history.expect_barred_at_home();
            history.return_from_far().await;
        })
    });
}

#[test]
fn choice_at_the_losing_site_keeps_home_barred_until_home_chooses_too() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.fail_over_at_both().await;
            history.resolve_at(NEAR, FAR).await;
            assert_eq!((history.runs_at(DB, NEAR), history.runs_at(DB, FAR)), (0, 1));
            history.cut_link(HOME, FAR);
            history.bring_back(HOME).await;
            history.pass(A_WHILE).await;
            history.expect_barred_at_home();
            history.repair(1, false).await;
            history.pass(A_WHILE).await;
            history.resolve_at(HOME, FAR).await;
            history.return_from_far().await;
        })
    });
}

#[test]
fn overruled_site_that_was_silent_bars_home_again_when_it_returns() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.fail_over_at_both().await;
            history.hypervisors().hosts[0].domains.values_mut().for_each(|old| old.definition.autostart = false);
            history.world.power_on(0).await;
            history.pass(A_WHILE / 2).await;
            history.lose(NEAR).await;
            let said = history.resolve_at(HOME, FAR).await;
            assert!(said.contains(&format!("{} does not answer", cap(NEAR))), "{said}");
            history.expect(FAR, "site failback --yes", 0).await;
            history.bring_back(NEAR).await;
            assert_eq!(history.world.state(HOME).unwrap().vm(history.id(DB)).other_bars().len(), 1);
            assert_eq!((history.runs_at(DB, HOME), history.runs_at(DB, NEAR)), (1, 1));
            history.expect_current_at(FAR).await;
            history.resolve_at(HOME, HOME).await;
            assert_eq!(history.host_of_db(), 0);
            assert!(!history.world.state(HOME).unwrap().vm(history.id(DB)).is_locked());
            history.check_no_write_lost();
        })
    });
}

#[test]
fn far_follows_a_move_to_near_and_the_failback() {
    run_scenario(2, |seed| {
        extended(seed, async |history| {
            history.expect(HOME, &format!("site failover {} --yes", cap(HOME)), 0).await;
            history.expect_current_at(FAR).await;
            assert!(
                history.world.state(NEAR).unwrap().vm(history.id(DB)).primary().is_none(),
                "replication was reversed"
            );
            assert!(history.row_at(FAR).mark.is_some());
            history.expect(NEAR, "site failback --yes", 0).await;
            history.expect_current_at(FAR).await;
            assert_eq!((history.host_of_db(), history.row_at(FAR).mark), (0, None));
            history.check_no_write_lost();
        })
    });
}

#[test]
fn far_holds_the_last_point_of_a_failover_that_near_cancels() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.lose_and_fail_over(HOME, NEAR).await;
            let start = history.world.state(NEAR).unwrap().vm(history.id(DB)).failover().unwrap().point.root;
            history.expect_current_at(FAR).await;
            history.cut_link(NEAR, FAR);
            history.pass(INTERVAL).await;
            let last = history.newest_root_at(FAR);
            history.expect(NEAR, "failover cancel db --yes", 0).await;
            history.repair(1, false).await;
            history.pass(3 * A_WHILE).await;
            assert_eq!((history.newest_root_at(FAR), history.held_at_far().pop()), (start, Some(last)));
            assert_eq!(history.row_at(FAR).mark, None);
        })
    });
}

#[test]
fn failback_from_far_follows_an_interrupted_one_from_near() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.after_an_outage().await;
            history.begin_rounds().await;
            history.expect_current_at(FAR).await;
            history.lose_and_fail_over(NEAR, FAR).await;
            history.pass(A_WHILE).await;
            history.expect(HOME, &format!("site resolve --keep {} db --yes", cap(HOME)), 3).await;
            history.resolve_at(HOME, FAR).await;
            history.expect(FAR, "site failback --yes", 0).await;
            assert_eq!(history.host_of_db(), 0);
            history.hold_shutdowns(false);
            history.bring_back(NEAR).await;
            history.resolve_at(HOME, HOME).await;
            assert_eq!(history.host_of_db(), 0);
            history.expect_current_at(FAR).await;
            history.check_no_write_lost();
        })
    });
}

/// With seed 1, Near adopts the VMs first.
#[test]
fn near_takes_over_the_replica_at_far_when_home_is_gone() {
    run_scenario(2, |seed| {
        extended(seed, async move |history| {
            history.lose_and_fail_over(HOME, NEAR).await;
            history.expect_current_at(FAR).await;
            let oldest = history.db_points_at(FAR).1[0].root;
            if seed % 2 == 1 {
                history.expect(NEAR, "site adopt --yes", 0).await;
            }
            history.expect(NEAR, &format!("site protect --to {} --yes --wait", cap(FAR)), 0).await;
            history.expect_current_at(FAR).await;
            assert_eq!(history.world.state(FAR).unwrap().vm(history.id(DB)).peer().unwrap().to_string(), cap(NEAR));
            assert_eq!(history.row_at(FAR).cascade.state, CascadeState::Off);
            assert!(history.db_points_at(FAR).1.iter().any(|point| point.root == oldest), "the replica was replaced");
            history.end().await;
        })
    });
}

#[test]
fn forwarding_resumes_after_a_reversal_has_brought_the_vm_home() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            for site in [HOME, NEAR] {
                history.expect(site, "failover planned db --yes --wait", 0).await;
                history.pass(A_WHILE).await;
                history.expect(1 - site, "failover reverse db --wait", 0).await;
                history.pass(A_WHILE).await;
            }
            history.expect_current_at(FAR).await;
            let lineages = [HOME, FAR].map(|site| history.world.state(site).unwrap().vm(history.id(DB)).lineage());
            assert!(lineages[0].is_some() && lineages[0] == lineages[1], "{lineages:?}");
            assert_eq!(history.row_at(FAR).mark, None);
        })
    });
}

#[test]
fn near_advises_pairing_again_once_far_has_been_reinstalled() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.reinstall_site(FAR, false).await;
            history.world.cut_links.clear();
            history.world.rewire();
            history.pass(4 * A_WHILE).await;
            let findings = history.world.read(history.world.agents_of(NEAR)[0], "doctor").await["findings"].to_string();
            assert!(findings.contains("pair the sites again"), "{findings}");
            assert!(!findings.contains("allow UDP") && !findings.contains("retried automatically"), "{findings}");
        })
    });
}

#[test]
fn near_forwards_again_after_an_import_during_an_outage() {
    run_scenario(1, |seed| {
        extended(seed, async |history| {
            history.lose_and_fail_over(HOME, NEAR).await;
            history.expect_current_at(FAR).await;
            history.bring_back(HOME).await;
            Box::pin(history.import_after_reinstalling(NEAR)).await;
            history.pass(A_WHILE).await;
            history.expect(NEAR, "vm start db", 0).await;
            history.expect_current_at(FAR).await;
            assert_eq!((history.runs_at(DB, NEAR), history.row_at(NEAR).cascade.state), (1, CascadeState::Active));
        })
    });
}
