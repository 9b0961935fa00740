//! Histories in which the replica site loses everything except its replica storage, at any moment (R24).

use std::process::Command;

use landfall_vm::service::VmRole;

use super::stories::{A_WHILE, ONE_HOST, run_scenario};
use super::world::{INTERVAL, SITES, SiteShape, cap};
use super::{History, run_history};
use crate::disk::SimDisk;
use crate::seeds::each_seed;

const HOME: usize = 0;
const AWAY: usize = 1;

impl History {
    /// Returns true if `site` has a VM that is not a replica. Such a site cannot be rebuilt from replica storage.
    pub(super) fn has_own_vm_at(&self, site: usize) -> bool {
        let all = self.hypervisors();
        let mut domains = all.hosts.iter().filter(|host| host.site == site).flat_map(|host| host.domains.values());
        domains.any(|domain| domain.role == VmRole::Primary && self.vms.contains(&domain.definition.id))
    }

    /// Deletes Landfall's state on all hosts of `site`, and creates it again. With `keeps_vms`, libvirt survives.
    pub(super) async fn reinstall_site(&mut self, site: usize, keeps_vms: bool) {
        self.record(&format!("{} loses its {}", SITES[site], if keeps_vms { "state" } else { "system disks" }));
        let hosts = self.world.hosts_of(site);
        // An unpaired site learns nothing, as if the link were down.
        self.world.peers_of(site).into_iter().for_each(|peer| self.cut_link(peer, site));
        if !keeps_vms {
            self.world.power_off(&hosts).await;
        }
        for host in &hosts {
            self.world.kill_agent(*host).await;
            let data = self.hypervisors().hosts[*host].root.join("data");
            assert!(Command::new("find").arg(data).args(["-mindepth", "1", "-delete"]).status().unwrap().success());
            self.world.nodes[*host].disk = SimDisk::new();
            self.world.nodes[*host].is_removed = false;
            if !keeps_vms {
                self.hypervisors().hosts[*host].domains.clear();
                self.hypervisors().hosts[*host].lose_bars();
            }
        }
        for host in &hosts {
            self.repair_host(*host).await;
        }
        self.run_until_success(hosts[0], &format!("cluster init --name {} --cap {}", SITES[site], cap(site))).await;
        for host in &hosts[1..] {
            let token = self.run_until_success(hosts[0], "token create").await;
            self.run_until_success(*host, &format!("cluster join {}", token["token"].as_str().unwrap())).await;
        }
        self.pass(INTERVAL).await;
        self.check_no_write_lost();
    }

    async fn import(&mut self) {
        let printed = self.expect(AWAY, "storage import", 0).await;
        self.record(&printed);
        self.pause(&[0, 10]).await;
    }

    /// Starts the VMs whose failover was imported, if Home is down or they count as running at `site`.
    pub(super) async fn continue_failovers(&mut self, site: usize) {
        let is_waiting = |vm: &usize| {
            let state = self.world.state(site).unwrap();
            state.vm(self.id(*vm)).awaits_start().is_some()
        };
        for vm in self.vms().filter(is_waiting).collect::<Vec<_>>() {
            self.run_command(self.world.agents_of(site)[0], &format!("vm start {}", self.name(vm)), false).await;
        }
    }

    async fn pair_again(&mut self) {
        for host in self.world.hosts_of(HOME) {
            self.repair_host(host).await;
        }
        self.pass(INTERVAL).await;
        let [home, away] = [HOME, AWAY].map(|site| self.world.agents_of(site)[0]);
        self.record("the sites are paired again");
        self.run_until_success(home, &format!("peer remove {}", cap(AWAY))).await;
        self.world.cut_links.clear();
        self.world.rewire();
        let invitation = self.run_until_success(away, "peer invite --authorize").await;
        self.run_until_success(home, &format!("peer accept {} --authorize", invitation["code"].as_str().unwrap()))
            .await;
        self.pass(A_WHILE).await;
        self.check_no_write_lost();
    }

    /// Reinstalls Away, and recovers in one of the orders that the manual allows.
    async fn reinstall_and_recover(&mut self) {
        let keeps_vms = self.random.one_in(3);
        self.reinstall_site(AWAY, keeps_vms).await;
        if self.random.one_in(3) {
            self.pair_again().await;
            self.import().await;
            return self.continue_failovers(AWAY).await;
        }
        self.import().await;
        if self.random.one_in(4) {
            self.reinstall_site(AWAY, false).await;
            self.import().await;
        }
        self.continue_failovers(AWAY).await;
        if self.random.one_in(2) {
            self.lose(HOME).await;
            self.run_command(self.world.agents_of(AWAY)[0], &format!("site failover {} --yes", cap(HOME)), false).await;
            self.pass(A_WHILE).await;
        }
        self.pair_again().await;
    }
}

async fn history(seed: u64) -> String {
    let shapes = [1, 1 + seed as usize / 2 % 2].map(|hosts| SiteShape { hosts, shares_storage: false });
    run_history(History::new(seed, &shapes, vec![[HOME, AWAY]]), async |history| {
        if seed.is_multiple_of(2) {
            history.lose(HOME).await;
            history.expect(AWAY, &format!("site failover {} --yes --force", cap(HOME)), 0).await;
        }
        for _ in 0..history.random.below(4) {
            history.step(History::random_event).await;
        }
        if history.has_own_vm_at(AWAY) {
            history.end().await;
            history.run_command(history.world.agents_of(AWAY)[0], "site failback --yes", false).await;
            history.end().await;
        }
        if !history.has_own_vm_at(AWAY) {
            history.reinstall_and_recover().await;
        }
        for _ in 0..3 {
            history.step(History::random_event).await;
        }
        history.end().await;
    })
    .await
}

#[test]
fn no_write_is_lost_when_the_replica_site_is_reinstalled() {
    each_seed("sites::reinstallations::no_write_is_lost_when_the_replica_site_is_reinstalled", 2, history);
}

#[test]
fn no_write_is_lost_when_the_replica_site_is_reinstalled_in_further_histories() {
    each_seed(
        "sites::reinstallations::no_write_is_lost_when_the_replica_site_is_reinstalled_in_further_histories",
        24,
        |seed| history(seed + 2),
    );
}

#[test]
fn failed_over_vms_found_stopped_after_reinstall_are_reported_and_started_by_site_failover() {
    run_scenario(2, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[HOME, AWAY]]), async |history| {
            let failover = format!("site failover {} --yes", cap(HOME));
            history.lose(HOME).await;
            history.expect(AWAY, &format!("{failover} --force"), 0).await;
            history.pass(A_WHILE).await;
            // The host does not reboot, so the VMs have already started in this boot.
            history.world.kill_agent(AWAY).await;
            history.vms().for_each(|vm| history.hypervisors().destroy(AWAY, history.id(vm)));
            history.reinstall_site(AWAY, true).await;
            if seed == 0 {
                history.expect(AWAY, "storage import", 0).await;
                let plan = history.world.read(AWAY, &format!("site failover {} --dry-run", cap(HOME))).await;
                assert_eq!(plan["vms"][0]["loss_seconds"], 0, "the images have every write: {plan}");
            } else {
                history.pair_again().await;
                // A VM that Home has autostarted would be left out.
                history.vms().for_each(|vm| history.hypervisors().destroy(HOME, history.id(vm)));
                history.pass(INTERVAL).await;
                let status = history.world.read(AWAY, "status").await;
                assert_eq!(status["site"]["next"]["action"], "failover", "{status}");
                assert!(status["doctor"].to_string().contains("failed_over_stopped"), "{status}");
            }
            history.expect(AWAY, &failover, 0).await;
            assert!(history.vms().all(|vm| history.hypervisors().running(history.id(vm)).contains(&AWAY)));
        })
        .await
    });
}

#[test]
fn replication_resumes_to_reinstalled_site_after_forced_failover_from_it() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[HOME, AWAY]]), async |history| {
            history.expect(HOME, &format!("site failover {} --yes", cap(HOME)), 0).await;
            history.pass(A_WHILE).await;
            history.lose(AWAY).await;
            history.expect(HOME, &format!("site failover {} --yes --force", cap(AWAY)), 0).await;
            history.reinstall_site(AWAY, false).await;
            history.pair_again().await;
            history.expect(HOME, "site failback --yes", 0).await;
            history.end().await;
            assert!(history.vms().all(|vm| history.phases(vm, AWAY).contains(&"receiving")));
        })
        .await
    });
}

impl History {
    /// Home loses its state during an outage but keeps its VMs, and is paired again. Returns what `vm start` says.
    async fn reset_home_during_outage(&mut self, adopts: bool) -> String {
        self.hypervisors().hosts[HOME].domains.values_mut().for_each(|old| old.definition.autostart = false);
        self.lose(HOME).await;
        self.pass(A_WHILE).await;
        self.expect(AWAY, &format!("site failover {} --yes", cap(HOME)), 0).await;
        if adopts {
            self.expect(AWAY, "site adopt --yes", 0).await;
        }
        self.reinstall_site(HOME, true).await;
        self.expect(AWAY, &format!("peer remove {} --yes", cap(HOME)), 0).await;
        self.world.cut_links.clear();
        self.world.rewire();
        let invitation = self.run_until_success(AWAY, "peer invite --authorize").await;
        self.run_until_success(HOME, &format!("peer accept {} --authorize", invitation["code"].as_str().unwrap()))
            .await;
        self.pass(A_WHILE).await;

        assert!(self.has_claim_finding().await);
        for line in ["site protect --dry-run", "site protect --yes", &format!("vm enable db --to {}", cap(AWAY))] {
            let answer = self.world.call(HOME, line).await;
            assert!(format!("{answer:?}").contains("has its own version of db"), "{answer:?}");
        }
        // The protection rule has its turn.
        self.pass(8 * A_WHILE).await;
        assert!(self.world.state(HOME).unwrap().vms.primaries.is_empty());
        assert!(!self.hypervisors().hosts[HOME].bars(self.id(0)), "a report bars nothing");
        self.expect(HOME, "vm start db", 3).await
    }

    async fn has_claim_finding(&self) -> bool {
        let report = self.world.read(HOME, "doctor").await;
        let mut findings = report["findings"].as_array().unwrap().iter();
        findings.any(|finding| finding["code"] == "claimed_elsewhere" && finding["level"] == "critical")
    }
}

#[test]
fn reset_home_neither_starts_nor_protects_a_vm_that_another_site_runs_until_an_operator_decides() {
    run_scenario(3, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST; 2], vec![[HOME, AWAY]]), async |history| {
            let refusal = history.reset_home_during_outage(seed == 2).await;
            let command = ["site failback", "failover cancel VM", "vm stop VM"][seed as usize];
            assert!(refusal.contains(&format!("`landfall {}`", command.replace("VM", "db"))), "{refusal}");
            let confirmation = if seed == 2 { "" } else { " --yes" };
            for name in if seed == 0 { &["db"][..] } else { &["db", "web"] } {
                history.expect(AWAY, &(command.replace("VM", name) + confirmation), 0).await;
            }
            history.pass(A_WHILE).await;
            assert!(!history.has_claim_finding().await);
            // The ledger would not take `vm stop` for a choice of the old copy.
            if seed < 2 {
                history.expect(HOME, "vm start db", 0).await;
                assert_eq!(history.host_of_db(), HOME);
            }
        })
        .await
    });
}
