//! The faults of a history. Each lasts until a later step repairs it.

use std::time::Duration;

use super::History;
use super::world::SITES;

impl History {
    /// Injects a fault or an admin action while a command runs.
    pub(super) async fn disturb(&mut self) {
        while !(if self.random.one_in(2) { self.random_fault().await } else { self.random_admin_action().await }) {}
    }

    /// Injects a random fault. Returns false if the drawn fault is not possible now.
    pub(super) async fn random_fault(&mut self) -> bool {
        let Some(host) =
            self.random.one_of((0..self.world.nodes.len()).filter(|host| self.world.nodes[*host].life.is_some()))
        else {
            return true;
        };
        let (name, site) = (self.world.nodes[host].name.clone(), self.world.nodes[host].site);
        match self.random.below(12) {
            0..=2 => {
                self.record(&format!("the agent of {name} is killed, and starts again"));
                self.world.kill_agent(host).await;
                self.world.start_agent(host).await;
            }
            3 => {
                self.record(&format!("the agent of {name} is killed"));
                self.world.kill_agent(host).await;
            }
            4 => {
                self.record(&format!("the VM service of {name} is killed"));
                self.hypervisors().hosts[host].is_service_down = true;
            }
            5 | 6 => {
                self.record(&format!("{name} dies"));
                self.world.power_off(&[host]).await;
            }
            7 => {
                self.record(&format!("{name} is cut off"));
                self.world.nodes[host].is_cut_off = true;
            }
            8 | 9 => {
                let line = self.random.one_of(self.world.pairs.clone()).unwrap();
                self.record(&format!("the link between {} and {} is cut", SITES[line[0]], SITES[line[1]]));
                self.world.cut_links.insert(line);
            }
            10 if self.world.filesystems.is_mounted() => self.fill(host, true),
            11 => self.lose(site).await,
            _ => return false,
        }
        self.world.rewire();
        true
    }

    fn fill(&self, host: usize, is_full: bool) {
        let storage = self.hypervisors().hosts[host].storage();
        if std::mem::replace(&mut self.hypervisors().hosts[host].is_storage_full, is_full) != is_full {
            self.world.filesystems.fill(&storage, is_full);
            let how = if is_full { "is full" } else { "has free space again" };
            self.record(&format!("the storage of {} {how}", self.world.nodes[host].name));
        }
    }

    /// A site loses its power, and an operator notices that.
    pub(super) async fn lose(&mut self, site: usize) {
        self.record(&format!("{} is lost", SITES[site]));
        self.world.power_off(&self.world.hosts_of(site)).await;
        self.pass(Duration::from_secs(self.random.below(20) as u64)).await;
    }

    /// A host dies, and an operator notices that.
    pub(super) async fn lose_host(&mut self, host: usize) {
        if self.hypervisors().hosts[host].is_on {
            self.record(&format!("{} is lost", self.world.nodes[host].name));
            self.world.power_off(&[host]).await;
            self.pass(Duration::from_secs(4 + self.random.below(16) as u64)).await;
        }
    }

    fn is_lost(&self, site: usize) -> bool {
        self.world.hosts_of(site).into_iter().all(|host| !self.hypervisors().hosts[host].is_on)
    }

    /// Repairs all faults of a host. Returns false if it has none.
    pub(super) async fn repair_host(&mut self, host: usize) -> bool {
        let was_full = self.hypervisors().hosts[host].is_storage_full;
        self.fill(host, false);
        let was_service_down = std::mem::take(&mut self.hypervisors().hosts[host].is_service_down);
        let was_cut_off = std::mem::take(&mut self.world.nodes[host].is_cut_off);
        let was_out = was_service_down || was_cut_off || self.world.nodes[host].life.is_none();
        if was_out {
            self.record(&format!("{} is back", self.world.nodes[host].name));
            self.world.power_on(host).await;
            self.world.rewire();
        }
        self.join_again(host).await || was_out || was_full
    }

    /// Repairs the links, and each host or lost site with the chance of one in `odds`. Returns whether anything was
    /// broken.
    pub(super) async fn repair(&mut self, odds: usize, lost_sites_too: bool) -> bool {
        let mut was_broken = false;
        if !self.world.cut_links.is_empty() && self.random.one_in(odds) {
            self.record("the links are repaired");
            self.world.cut_links.clear();
            self.world.rewire();
            was_broken = true;
        }
        for site in self.world.sites() {
            let is_lost = self.is_lost(site);
            if is_lost && !(lost_sites_too && self.random.one_in(odds)) {
                continue;
            }
            for host in self.world.hosts_of(site) {
                was_broken |= (is_lost || self.random.one_in(odds)) && self.repair_host(host).await;
            }
        }
        was_broken
    }

    /// Repairs faults before a failback. If `given_up` is true, lost sites stay down.
    pub(super) async fn repair_some(&mut self, given_up: bool) {
        if self.repair(1, !given_up).await {
            self.pass(Duration::from_secs(5 + self.random.below(30) as u64)).await;
        }
    }
}
