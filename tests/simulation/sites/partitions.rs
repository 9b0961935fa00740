//! Histories in which the sites lose contact while Home keeps running its VMs, and somebody fails over nevertheless.

use super::world::{INTERVAL, SITES, cap};
use super::{History, steps_of};
use crate::seeds::each_seed;

impl History {
    pub(super) fn cut_link(&mut self, one: usize, other: usize) {
        self.record(&format!("only the link between {} and {} fails", SITES[one], SITES[other]));
        self.world.cut_links.insert([one.min(other), one.max(other)]);
        self.world.rewire();
    }

    /// `site` removes `other` from its peers, while `other` cannot be told.
    pub(super) async fn unpair(&mut self, site: usize, other: usize) {
        self.cut_link(site, other);
        let host = self.world.agents_of(site)[0];
        self.run_command(host, &format!("peer remove {}", cap(other)), false).await;
        self.world.cut_links.clear();
        self.world.rewire();
    }

    /// Returns a VM that is running at its primary site, with that site and its replica site, if all hosts of both
    /// work.
    fn running_primary(&self) -> Option<(usize, usize, usize)> {
        let vm = self.random.one_of(self.vms())?;
        let [host] = self.hypervisors().running(self.id(vm))[..] else { return None };
        let site = self.world.nodes[host].site;
        let peer = self.peer(vm, site)?;
        let is_whole = |site| self.world.hosts_of(site).into_iter().all(|host| self.world.is_in_touch(host));
        let is_replicated = self.phases(vm, site).contains(&"sending") && self.phases(vm, peer).contains(&"receiving");
        (is_replicated && is_whole(site) && is_whole(peer) && self.is_idle()).then_some((vm, site, peer))
    }

    /// The operator at the replica site follows `status` during a link failure, and somebody does so again afterwards.
    async fn follow_advice_without_link(&mut self) -> bool {
        let Some((vm, home, away)) = self.running_primary() else { return false };
        self.cut_link(home, away);
        self.pass(3 * INTERVAL).await;
        self.follow_status(away, vm).await;
        self.pass(2 * INTERVAL).await;
        let running = self.hypervisors().running(self.id(vm));
        let production =
            running.iter().find(|host| self.world.nodes[**host].site == home).filter(|_| running.len() > 1);
        let production = production.copied();
        if self.random.one_in(3) {
            self.world.power_off(&self.world.hosts_of(home)).await;
        }
        self.repair(1, true).await;
        self.pause(&[0, 3, 15, 40]).await;
        if production.is_some() {
            let site = self.random.one_of([home, away]).unwrap();
            let answer = self.run_command(self.world.agents_of(site)[0], "site failback --yes", false).await;
            assert!(answer.code != Some(0), "a failback replaces production, although nobody chose a version");
            self.pass(2 * INTERVAL).await;
            self.follow_status(site, vm).await;
        }
        true
    }

    /// A primary site is unpaired from its replica site, whose operator follows `status` before they are paired again.
    async fn follow_advice_while_unpaired(&mut self) -> bool {
        let Some((vm, home, away)) = self.running_primary() else { return false };
        self.unpair(home, away).await;
        self.pass(3 * INTERVAL).await;
        let [home_host, away_host] = [home, away].map(|site| self.world.agents_of(site)[0]);
        let status = self.world.read(away_host, "status").await.to_string();
        assert!(!status.contains("site failover"), "a site that refuses this one is treated as lost: {status}");
        self.run_command(away_host, &format!("site failover {} --yes", cap(home)), false).await;
        self.pass(INTERVAL).await;
        assert_eq!(self.hypervisors().running(self.id(vm)).len(), 1, "split brain without --force");
        let invitation = self.run_until_success(away_host, "peer invite --authorize").await;
        self.run_until_success(home_host, &format!("peer accept {} --authorize", invitation["code"].as_str().unwrap()))
            .await;
        true
    }

    async fn random_partition_event(&mut self) -> bool {
        match self.random.below(12) {
            0..=3 => self.follow_advice_without_link().await,
            4 => self.follow_advice_while_unpaired().await,
            _ => self.random_event().await,
        }
    }
}

async fn history(seed: u64) -> String {
    let mut history = History::drawn(seed);
    history.steps = 6;
    steps_of(history, History::random_partition_event).await
}

#[test]
fn failover_during_link_failure_never_overwrites_production() {
    each_seed("sites::partitions::failover_during_link_failure_never_overwrites_production", 1, history);
}

#[test]
fn failover_during_link_failure_never_overwrites_production_in_further_histories() {
    let name = "sites::partitions::failover_during_link_failure_never_overwrites_production_in_further_histories";
    each_seed(name, 20, |seed| history(seed + 1));
}
