//! Permanent losses: a host's storage, a removed member, and a site's quorum.

use std::time::Duration;

use landfall_kit::ledger::Disks;
use landfall_vm::service::VmRole;

use super::History;
use super::world::{INTERVAL, MINUTE};

/// How long an operator takes to notice a loss. By then Landfall has noticed it too.
const DETECTION_DELAY: Duration = Duration::from_secs(16);
/// How many times an operator checks `status` for a VM that is down.
const STATUS_CHECKS: usize = 4;

impl History {
    /// The failed-over VMs that `host` runs.
    fn failed_over_vms_on(&self, host: usize) -> Vec<usize> {
        let all = self.hypervisors();
        let is_guest = |vm: &usize| {
            all.hosts[host]
                .domains
                .get(&self.id(*vm))
                .is_some_and(|domain| domain.is_running && domain.role == VmRole::FailedOver)
        };
        self.vms().filter(is_guest).collect()
    }

    /// Picks a host without primary VMs at a healthy, idle `site`, preferably one that runs a failed-over VM.
    fn victim(&self, site: usize) -> Option<usize> {
        let hosts = self.world.hosts_of(site);
        let is_whole = hosts.iter().all(|host| self.hypervisors().hosts[*host].answers_since.is_some());
        let host = self.random.one_of(hosts).filter(|_| is_whole && self.is_idle())?;
        let has_own = self.hypervisors().hosts[host].domains.values().any(|domain| domain.role == VmRole::Primary);
        (!has_own && (!self.failed_over_vms_on(host).is_empty() || self.random.one_in(4))).then_some(host)
    }

    pub(super) fn runs_at(&self, vm: usize, site: usize) -> usize {
        self.hypervisors().running(self.id(vm)).into_iter().filter(|host| self.world.nodes[*host].site == site).count()
    }

    /// Whether the authoritative version runs. A failback may have moved it home.
    fn is_up(&self, vm: usize) -> bool {
        let (site, _) = self.hypervisors().ledger.counts_at(vm);
        self.runs_at(vm, site) > 0
    }

    /// Checks that the advice starts each of `vms` for which a suitable host has a point from after the failover.
    async fn bring_up(&mut self, site: usize, vms: Vec<usize>) {
        for vm in vms {
            let can_run = |host: &usize| {
                let all = self.hypervisors();
                !all.lacks_firmware(*host, self.id(vm))
                    && !all.lacks_memory(*host, self.id(vm))
                    && !all.hosts[*host].is_storage_full
            };
            let copies = self.hosts_with_outage(vm, self.world.agents_of(site)[0]);
            if copies.is_empty() || !copies.iter().all(can_run) || self.world.state(site).is_none() {
                self.follow_status(site, vm).await;
                continue;
            }
            for _ in 0..STATUS_CHECKS {
                if !self.is_up(vm) {
                    self.follow_status(site, vm).await;
                    self.wait_until(MINUTE, |history| history.is_up(vm)).await;
                }
            }
            assert!(self.is_up(vm), "no advice starts {} from its second copy", self.name(vm));
        }
    }

    /// A host dies, and returns with an empty storage.
    pub(super) async fn lose_storage(&mut self, site: usize) -> Option<()> {
        let host = self.victim(site)?;
        let guests = self.failed_over_vms_on(host);
        self.record(&format!("{} loses its storage", self.world.nodes[host].name));
        self.world.power_off(&[host]).await;
        self.check_no_write_lost();
        self.give_up_branches(host);
        let storage = self.hypervisors().hosts[host].storage();
        for entry in std::fs::read_dir(storage).unwrap().map(|entry| entry.unwrap().path()) {
            std::fs::remove_dir_all(&entry).or_else(|_| std::fs::remove_file(&entry)).unwrap();
        }
        let missing = self.missing_writes();
        self.hypervisors().ledger.destroyed(&missing);
        self.pass(Duration::from_secs(self.random.below(8) as u64)).await;
        self.repair_host(host).await;
        self.pass(DETECTION_DELAY).await;
        self.bring_up(site, guests).await;
        Some(())
    }

    /// A host dies, and an operator removes it from its site.
    pub(super) async fn remove_dead_host(&mut self, site: usize) -> Option<()> {
        let host = self.victim(site)?;
        // A peer that is down meanwhile can only reconnect through a host whose key it knows.
        self.world.hosts_of(site).into_iter().find(|other| *other != host && !self.world.nodes[*other].has_new_key)?;
        let guests = self.failed_over_vms_on(host);
        self.record(&format!("{} dies, and is removed", self.world.nodes[host].name));
        self.world.power_off(&[host]).await;
        self.pass(DETECTION_DELAY).await;
        let asked = self.world.agents_of(site)[0];
        if self.world.state(site).is_none() {
            self.run_command(asked, "cluster recover --yes", false).await;
            self.pass(INTERVAL).await;
        } else if !self.random.one_in(3) {
            let line = format!("node remove {}", self.world.nodes[host].name);
            let remedy = self.run_command(asked, &line, false).await.remedy();
            if let Some(advice) = guests.first().and_then(|vm| self.advice_in(&remedy, site, *vm).into_iter().next()) {
                self.follow_from(advice).await;
                self.run_command(asked, &line, false).await;
            }
        }
        self.bring_up(site, guests).await;
        Some(())
    }

    /// An operator frees disk space. This may delete points and branches, but none of the VM's current data.
    pub(super) async fn remove_replica_files(&mut self, site: usize) -> Option<()> {
        let host = self.random.one_of(self.world.agents_of(site))?;
        let vm = self.random.one_of(self.vms())?;
        self.check_no_write_lost();
        if !self.run_command(host, &format!("storage remove {} --yes", self.id(vm)), false).await.is_refused() {
            let gone = Disks::from([(String::new(), self.missing_writes())]);
            self.hypervisors().ledger.discard(vm, &gone);
        }
        Some(())
    }

    /// Before `cluster recover`, an operator switches the other hosts off, as the command asks.
    pub(super) async fn prepare_recovery(&mut self, host: usize, line: &str) {
        let others = self.world.hosts_of(self.world.nodes[host].site).into_iter().filter(|other| *other != host);
        for other in others.filter(|_| line.starts_with("cluster recover")) {
            self.lose_host(other).await;
        }
    }

    pub(super) fn note_removals(&mut self) {
        for host in 0..self.world.nodes.len() {
            let Some(state) = self.world.state(self.world.nodes[host].site) else { continue };
            let node = &mut self.world.nodes[host];
            node.is_removed |= state.cluster.member_named(&node.name.parse().unwrap()).is_none();
        }
    }

    /// Rejoins a removed host as the manual describes. Returns false if the host is still a member.
    pub(super) async fn join_again(&mut self, host: usize) -> bool {
        self.note_removals();
        if !self.world.nodes[host].is_removed {
            return false;
        }
        self.world.rewire();
        let site = self.world.nodes[host].site;
        // As libvirt-guests does.
        for vm in self.vms().filter(|vm| self.runs_at(*vm, site) > 0 && self.random.one_in(2)) {
            _ = self.hypervisors().start(host, self.id(vm));
        }
        for member in self.world.hosts_of(site) {
            if !self.world.nodes[member].is_removed {
                Box::pin(self.repair_host(member)).await;
            }
        }
        self.pass(Duration::from_secs(3)).await;
        self.run_command(host, "cluster leave --force", false).await;
        let token = self.run_until_success(self.world.agents_of(site)[0], "token create").await;
        self.run_until_success(host, &format!("cluster join {}", token["token"].as_str().unwrap())).await;
        self.record(&format!("{} has joined again", self.world.nodes[host].name));
        self.world.nodes[host].is_removed = false;
        self.world.nodes[host].has_new_key = true;
        self.world.rewire();
        let is_single =
            self.wait_until(4 * MINUTE, |history| history.vms().all(|vm| history.runs_at(vm, site) < 2)).await;
        assert!(is_single, "a VM runs on two hosts after its old host rejoined");
        true
    }
}
