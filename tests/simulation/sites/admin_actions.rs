//! What admins do without Landfall: virsh commands, reboots and clock changes.

use std::time::Duration;

use landfall_vm::service::VmRole;

use super::History;
use super::commands::date;
use super::world::cap;
use crate::hypervisor::Domain;

/// The possible clock offsets, in milliseconds.
const CLOCK_ERRORS: [i64; 4] = [-90_000, -20_000, 20_000, 90_000];

/// A libvirt domain of one of the history's VMs, with its host.
struct Found {
    host: usize,
    domain: Domain,
}

impl History {
    /// Picks a domain that satisfies `fits`, on a host whose power state is `is_on`.
    fn domain(&self, is_on: bool, fits: impl Fn(&Domain) -> bool) -> Option<Found> {
        let hypervisors = self.hypervisors();
        let hosts = hypervisors.hosts.iter().enumerate().filter(|(_, host)| host.is_on == is_on);
        let all = hosts
            .flat_map(|(host, own)| own.domains.values().map(move |domain| Found { host, domain: domain.clone() }));
        self.random.one_of(all.filter(|found| found.domain.role != VmRole::Test && fits(&found.domain)))
    }

    fn neighbour(&self, host: usize) -> Option<usize> {
        let is_other = |other: &usize| *other != host && self.hypervisors().hosts[*other].is_on;
        self.random.one_of(self.world.hosts_of(self.world.nodes[host].site).into_iter().filter(is_other))
    }

    fn virsh(&self, Found { host, domain }: &Found, verb: &str, rest: &str) {
        self.record(&format!("{}$ virsh {verb} {} {rest}", self.world.nodes[*host].name, domain.definition.name));
    }

    fn record_outcome(&self, outcome: Result<(), String>) {
        outcome.unwrap_or_else(|why| self.record(&format!("  refused: {why}")));
    }

    /// Runs a random admin action. Returns false if the drawn action is not possible now.
    pub(super) async fn random_admin_action(&mut self) -> bool {
        match self.random.below(20) {
            0..=5 => self.migrate(),
            6..=10 => self.start_any(),
            11 | 12 => self.start_on_neighbour(),
            13 | 14 => self.reboot().await,
            15 => self.save(),
            16..=18 => self.change_disks(),
            _ => self.set_clock(),
        }
        .is_some()
    }

    fn migrate(&self) -> Option<()> {
        let found = self.domain(true, |domain| domain.is_running)?;
        let to = self.neighbour(found.host)?;
        // A careful admin leaves no definition that would start from stale disks.
        let leaves_definition = !self.random.one_in(3) && self.hypervisors().hosts[to].shares_storage;
        let flag = if leaves_definition { "" } else { "--undefinesource" };
        self.virsh(&found, "migrate", &format!("{} --live --persistent {flag}", self.world.nodes[to].name));
        let outcome = self.hypervisors().migrate(found.host, to, found.domain.definition.id, leaves_definition);
        self.record_outcome(outcome);
        Some(())
    }

    pub(super) fn start_any(&self) -> Option<()> {
        let found = self.domain(true, |domain| !domain.is_running && domain.role != VmRole::Replica)?;
        self.virsh(&found, "start", "");
        let outcome = self.hypervisors().start(found.host, found.domain.definition.id);
        self.record_outcome(outcome);
        Some(())
    }

    /// The admin has a copy of a dead host's definition, and its disks are on shared storage.
    fn start_on_neighbour(&self) -> Option<()> {
        let Found { host: dead, domain } = self.domain(false, |domain| domain.role == VmRole::Primary)?;
        let (host, vm) = (self.neighbour(dead)?, domain.definition.id);
        let is_elsewhere = !self.hypervisors().running(vm).is_empty();
        if is_elsewhere || !self.hypervisors().hosts[host].shares_storage {
            return None;
        }
        self.hypervisors().define(host, domain.definition.clone());
        self.virsh(&Found { host, domain }, "start", &format!("(defined as on {})", self.world.nodes[dead].name));
        let outcome = self.hypervisors().start(host, vm);
        self.record_outcome(outcome);
        Some(())
    }

    pub(super) async fn reboot(&mut self) -> Option<()> {
        let host =
            self.random.one_of((0..self.world.nodes.len()).filter(|host| self.hypervisors().hosts[*host].is_on))?;
        self.record(&format!("{} reboots", self.world.nodes[host].name));
        self.world.power_off(&[host]).await;
        self.pass(Duration::from_secs(3 + self.random.below(25) as u64)).await;
        self.world.power_on(host).await;
        Some(())
    }

    fn save(&self) -> Option<()> {
        let found = self.domain(true, |domain| domain.is_running && domain.shutdown.is_none())?;
        self.virsh(&found, "managedsave", "");
        self.hypervisors().save(found.host, found.domain.definition.id);
        Some(())
    }

    pub(super) fn change_disks(&self) -> Option<()> {
        let found = self.domain(true, |domain| domain.is_running && domain.shutdown.is_none())?;
        let (host, vm, disks) = (found.host, found.domain.definition.id, &found.domain.definition.disks);
        let free = self.random.one_of(["vdb", "vdc", "vdd"].into_iter().filter(|target| !disks.contains_key(*target)));
        let used = self.random.one_of(disks.keys().skip(1));
        match self.random.below(3) {
            0 => {
                self.virsh(&found, "attach-disk", free?);
                self.hypervisors().attach(host, vm, free?);
            }
            1 => {
                self.virsh(&found, "detach-disk", used?);
                self.hypervisors().detach(host, vm, used?);
            }
            _ => {
                self.virsh(&found, "detach-disk", &format!("{}, and attaches it as {}", used?, free?));
                self.hypervisors().rename_disk(host, vm, used?, free?);
            }
        }
        Some(())
    }

    /// Renames a disk, replaces its image, or attaches another disk under its name.
    pub(super) async fn replace_disk(&mut self) -> Option<()> {
        let found = self.domain(true, |domain| domain.is_running && domain.shutdown.is_none())?;
        let (host, vm) = (found.host, found.domain.definition.id);
        let target = self.random.one_of(found.domain.definition.disks.keys().skip(1))?;
        match self.random.below(4) {
            0 => {
                self.virsh(&found, "blockcopy", &format!("{target} --pivot"));
                self.hypervisors().copy_disk(host, vm, target);
            }
            1 => self.change_disks()?,
            _ => {
                self.virsh(&found, "detach-disk", &format!("{target}, and attaches another disk by that name"));
                self.hypervisors().detach(host, vm, target);
                self.pass(Duration::from_secs(self.random.one_of([0, 25]).unwrap())).await;
                let domain = self.hypervisors().hosts[host].domains.get(&vm)?.clone();
                (domain.is_running && domain.run == found.domain.run).then_some(())?;
                self.hypervisors().attach(host, vm, target);
            }
        }
        Some(())
    }

    /// A guest is slow to shut down, as if installing updates, and the admin cancels the operation that waits for it.
    pub(super) async fn shut_down_late(&mut self) -> Option<()> {
        let Found { host, domain } = self.domain(true, |domain| domain.is_running)?;
        let (name, site) = (domain.definition.name, self.world.nodes[host].site);
        self.world.nodes[host].life.as_ref()?;
        let lines = [
            format!("site failover {} --yes --no-wait", cap(site)),
            format!("vm restore {name} --before {} --yes --no-wait", date(self.now())),
            "site failback --yes --no-wait".to_owned(),
        ];
        self.record(&format!("the guests of {} shut down slowly", self.world.nodes[host].name));
        self.hypervisors().hosts[host].holds_shutdowns = true;
        if self.run_command(host, self.random.one_of(&lines)?, false).await.code == Some(0) {
            self.pass(Duration::from_secs(15)).await;
            self.run_command(host, "site cancel --yes", false).await;
            self.pass(Duration::from_secs(self.random.one_of([5, 170]).unwrap())).await;
        }
        self.hypervisors().hosts[host].holds_shutdowns = false;
        Some(())
    }

    /// Steps the wall clock of `host`, so that it is `millis` ahead of the true time. The error survives a reboot.
    pub(super) fn set_clock_error(&self, host: usize, millis: i64) {
        let node = &self.world.nodes[host];
        self.record(&format!("the clock of {} is off by {millis} ms", node.name));
        node.clock.set_wall_offset(millis);
    }

    /// A wrong clock makes the ledger's time checks less precise, so most histories keep their clocks correct.
    fn set_clock(&self) -> Option<()> {
        let error = self.random.one_of(CLOCK_ERRORS).filter(|_| self.seed % 4 == 3)?;
        self.set_clock_error(self.random.one_of(0..self.world.nodes.len())?, error);
        self.hypervisors().ledger.tolerance += Duration::from_millis(error.unsigned_abs());
        Some(())
    }
}
