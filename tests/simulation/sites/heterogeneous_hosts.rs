//! Short histories of an outage at a site whose hosts differ, lose their storage, and are removed.

use std::time::Duration;

use super::commands::{VERBS_OF_OUTAGES, Verb, date, verb};
use super::world::{INTERVAL, MINUTE, SiteShape, cap};
use super::{History, run_history};
use crate::hypervisor::equipment::{Equipment, Needs};
use crate::seeds::each_seed;

const AWAY: usize = 1;
const STEPS: usize = 5;
/// How long a planned command may keep a VM off while nothing is broken.
const ROLLBACK_DEADLINE: Duration = MINUTE.saturating_mul(12);

#[rustfmt::skip]
const EVERYDAY_VERBS: &[Verb] = &[
    verb(3, "failed_over", "vm stop VM", &[]),
    verb(2, "failed_over", "vm start VM", &[]),
    verb(1, "failed_over", "vm pause VM", &[]),
    verb(1, "failed_over", "vm resume VM", &[]),
    verb(1, "failed_over", "vm resync VM", &[]),
    verb(1, "failed_over", "vm set VM --recovery-points 2", &[]),
    verb(2, "failed_over", "vm restore VM --before PAST --yes", &[]),
];

impl History {
    fn draw_equipment(&mut self) {
        // A host with 8 GiB of memory can run only one of these VMs.
        self.needs = vec![
            Needs { memory: 6, network: false, firmware: true },
            Needs { memory: 4, network: true, firmware: false },
        ];
        for host in self.world.hosts_of(AWAY) {
            let equipment = Equipment {
                memory: self.random.one_of([8, 16, 16, 16]),
                lacks_network: self.random.one_in(4),
                lacks_firmware: self.random.one_in(7),
                ..Equipment::default()
            };
            self.record(&format!("{} has {equipment:?}", self.world.nodes[host].name));
            self.hypervisors().hosts[host].equipment = equipment;
        }
    }

    /// A planned command, after which the VM runs somewhere. Now and then its start fails although the preflight check
    /// has passed.
    async fn move_as_planned(&mut self) -> Option<()> {
        let vm = self.random.one_of(self.vms())?;
        let [host] = self.hypervisors().running(self.id(vm))[..] else { return None };
        let site = self.world.nodes[host].site;
        let name = self.name(vm);
        self.world.nodes[host].life.as_ref().filter(|_| self.is_idle())?;
        let is_failed_over = self.phases(vm, site).contains(&"failed_over");
        let line = match self.random.below(5) {
            0 | 1 if is_failed_over => {
                format!("vm move {name} --to {} --restart --timeout 20s", self.another_host(vm, site))
            }
            2 | 3 if is_failed_over => format!("node drain {} --restart --timeout 20s", self.world.nodes[host].name),
            0 | 1 => format!("failover planned {name} --yes --timeout 20s"),
            _ if site == AWAY => "site failback --yes".to_owned(),
            _ => format!("site failover {} --yes", cap(site)),
        };
        if !line.contains("--restart") {
            self.repair_some(false).await;
        }
        if self.random.one_in(3) {
            self.record(&format!("{name} would start on no other host"));
            let others = (0..self.world.nodes.len()).filter(|other| *other != host);
            others.for_each(|other| _ = self.hypervisors().hosts[other].equipment.fails.insert(self.id(vm)));
        }
        self.run_command(host, &line, self.random.one_in(4)).await;
        let is_up = |history: &Self| !history.hypervisors().ledger.is_moving(vm);
        if !self.wait_until(2 * MINUTE, is_up).await {
            self.repair(1, !line.contains("--restart") || self.world.agents_of(site).is_empty()).await;
            assert!(
                self.wait_until(ROLLBACK_DEADLINE, is_up).await,
                "a planned command leaves {name} off at source and target"
            );
        }
        self.hypervisors().hosts.iter_mut().for_each(|host| host.equipment.fails.clear());
        if line.starts_with("node drain") && self.world.nodes[host].life.is_some() {
            self.run_command(host, &format!("node restore {}", self.world.nodes[host].name), false).await;
        }
        Some(())
    }

    /// Restores a VM that may have gained a disk, and sometimes restores it again to a time just after the first
    /// restore.
    async fn restore_twice(&mut self) -> Option<()> {
        let vm = self.random.one_of(self.vms().filter(|vm| self.runs_at(*vm, AWAY) > 0))?;
        let host = self.random.one_of(self.world.agents_of(AWAY))?;
        for _ in 0..=self.random.below(2) {
            self.pass(Duration::from_secs(3)).await;
            let time = date(self.now());
            if self.random.one_in(2) {
                self.change_disks();
            }
            self.pass(INTERVAL).await;
            self.run_command(host, &format!("point create {}", self.name(vm)), false).await;
            self.run_command(host, &format!("vm restore {} --before {time} --yes", self.name(vm)), false).await;
        }
        Some(())
    }

    /// If both copies of a VM were lost, an operator follows the advice to its end, and does not wait long for a new
    /// replica.
    async fn continue_without_copies(&mut self) {
        // Wait first: an operator would power off a host that has just returned and still looks unreachable.
        self.pass(2 * INTERVAL).await;
        let host = self.world.agents_of(AWAY)[0];
        // A refusal names one VM at a time, so the operator checks each VM twice.
        for vm in self.vms().chain(self.vms()) {
            if self.world.read(host, &format!("failover status {}", self.name(vm))).await["fault"]["code"] == "run_lost"
            {
                self.follow_status(AWAY, vm).await;
            }
        }
        self.run_command(host, "settings set rehome_without_copy_after=1m", false).await;
    }

    async fn random_fault_or_command(&mut self) -> bool {
        match self.random.below(26) {
            0..=3 => self.move_as_planned().await.is_some(),
            4..=7 => self.lose_storage(AWAY).await.is_some(),
            8..=12 => self.remove_dead_host(AWAY).await.is_some(),
            13 => self.remove_replica_files(AWAY).await.is_some(),
            14 | 15 => self.follow_status(self.random.below(2), self.random.below(self.vms.len())).await,
            16..=18 => self.command(EVERYDAY_VERBS).await,
            19..=21 => self.command(VERBS_OF_OUTAGES).await,
            22 => self.restore_twice().await.is_some(),
            23 => self.reboot().await.is_some(),
            24 => self.random_admin_action().await,
            _ => self.random_fault().await,
        }
    }
}

async fn history(seed: u64) -> String {
    let shapes = [1, 2 + seed as usize % 2].map(|hosts| SiteShape { hosts, shares_storage: false });
    let mut history = History::new(seed, &shapes, vec![[0, 1]]);
    history.draw_equipment();
    run_history(history, async |history| {
        if history.random.one_in(5) {
            history.move_as_planned().await;
            history.check_warnings();
            history.repair(1, true).await;
        }
        if history.vms().any(|vm| history.runs_at(vm, AWAY) == 0) {
            history.lose(0).await;
            history
                .run_command(history.world.agents_of(AWAY)[0], &format!("site failover {} --yes", cap(0)), false)
                .await;
            history.pass(2 * INTERVAL).await;
        }
        for _ in 0..STEPS {
            while !Box::pin(history.random_fault_or_command()).await {}
            history.pause(&[0, 3, 8, 15]).await;
            history.repair(2, history.random.one_in(5)).await;
        }
        history.record("all hosts get their missing resources");
        history.hypervisors().hosts.iter_mut().for_each(|host| host.equipment = Equipment::default());
        history.repair(1, true).await;
        history.continue_without_copies().await;
        history.end().await;
    })
    .await
}

#[test]
fn vm_survives_heterogeneous_hosts_and_storage_loss() {
    each_seed("sites::heterogeneous_hosts::vm_survives_heterogeneous_hosts_and_storage_loss", 2, history);
}

#[test]
fn vm_survives_heterogeneous_hosts_and_storage_loss_in_further_histories() {
    each_seed(
        "sites::heterogeneous_hosts::vm_survives_heterogeneous_hosts_and_storage_loss_in_further_histories",
        20,
        |seed| history(seed + 2),
    );
}
