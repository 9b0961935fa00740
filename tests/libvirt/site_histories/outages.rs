//! Long outage scenarios that random steps would rarely produce. Each must satisfy the ledger and end as the manual
//! says.

use landfall_kit::process::{eventually, pair, pair_and_enable};
use serde_json::json;

use super::History;
use super::second_disk::SECOND;
use super::vm::Vm;
use crate::machine::uuid;
use crate::stage::{LONG, allow_return, cluster};
use crate::whole_site::wait_for_output;

const HOME: usize = 0;
const AWAY: usize = 1;

#[derive(Clone, Copy, Debug)]
pub enum Outage {
    /// The home site is destroyed and recreated empty.
    Fire,
    /// The VMs move away, that site dies, and they run at home again.
    SecondDisaster,
    /// The home site is abandoned, but later returns.
    Adoption,
    /// A VM is deleted while it is protected.
    Deletion,
    /// A third site keeps the replicas until home returns.
    Spare,
}

pub const OUTAGES: [Outage; 5] =
    [Outage::Fire, Outage::SecondDisaster, Outage::Adoption, Outage::Deletion, Outage::Spare];

impl History<'_> {
    fn is_protected_at_home(&self, vm: &Vm) -> bool {
        let phases = [HOME, AWAY].map(|side| self.phases.of(side, &vm.name));
        [vm.home, vm.keeper] == [HOME; 2] && vm.running[HOME].is_some() && phases == ["sending", "receiving"]
    }

    /// Returns true if all VMs run at home and are protected. Only then is the outcome of an outage predictable.
    pub(super) fn is_calm(&self) -> bool {
        self.living().count() > 0
            && self.living().all(|(_, vm)| self.is_protected_at_home(vm))
            && self.world.is_at_rest(self.up())
            && self.world.clusters[HOME].first().cli(["site", "status"])["next"]["action"] != "failback"
    }

    pub(super) fn go_through(&mut self, outage: Outage) {
        self.record(&format!("an outage begins: {outage:?}"));
        self.arrive();
        match outage {
            Outage::Fire => self.fire(),
            Outage::SecondDisaster => self.second_disaster(),
            Outage::Adoption => self.adoption(),
            Outage::Deletion => self.deletion(),
            Outage::Spare => self.spare(),
        }
        self.record(&format!("the outage is over: {outage:?}"));
    }

    /// Runs a command that must succeed, and then lets the VMs write.
    fn carry_out(&mut self, side: usize, line: &str) {
        let answer = self.type_within(2 * LONG, side, line, None);
        assert_eq!(answer.code, Some(0), "{answer}");
        self.wait_until_idle();
        self.write();
    }

    #[track_caller]
    fn all_run_at(&self, side: usize) {
        self.living().for_each(|(_, vm)| assert!(vm.keeper == side && vm.running[side].is_some(), "{vm:?}"));
    }

    fn disaster(&mut self, side: usize) {
        self.write();
        self.lose(side);
        self.carry_out(1 - side, &format!("site failover {} --yes", self.world.clusters[side].cap()));
        self.all_run_at(1 - side);
    }

    fn power_returns(&mut self, side: usize) {
        self.revive(side);
        self.check();
        self.write();
    }

    /// Fails back. Afterwards every VM runs at home and is protected, and no VM that moved runs from a replica's
    /// directory.
    fn fail_back(&mut self, side: usize) {
        let has_left = |(number, vm): (usize, &Vm)| (!self.is_protected_at_home(vm)).then_some(number);
        let moved: Vec<usize> = self.living().filter_map(has_left).collect();
        wait_for_output(self.world.clusters[side].first(), "site failback --dry-run", |plan| {
            plan["blockers"] == json!([])
        });
        self.carry_out(side, "site failback --yes");
        self.living().for_each(|(_, vm)| assert!(self.is_protected_at_home(vm), "{vm:?}"));
        for vm in moved.into_iter().map(|number| &self.vms[number]) {
            let copy = vm.running[HOME].as_ref().unwrap();
            let storage = self.world.node(copy.host).storage_path();
            let mut sent = copy.disks.iter().filter(|(target, _)| !vm.second.is_excluded() || *target != SECOND);
            assert!(
                !sent.any(|(_, image)| image.file.starts_with(&storage)),
                "{vm:?} runs from its replica: {}",
                self.world.clusters[HOME].first().cli(["site", "status", "last"])
            );
        }
        self.arrive();
    }

    fn fire(&mut self) {
        let [home, away] = &self.world.clusters;
        self.disaster(HOME);
        self.destroy_site_data(HOME);
        self.carry_out(AWAY, &format!("peer remove {} --yes", home.cap()));
        home.start_and_form();
        pair(home, away);
        allow_return(home);
        self.lost[HOME] = None;
        self.repaired_at = self.now();
        self.record("Home is founded again, and paired");
        self.fail_back(AWAY);
    }

    fn second_disaster(&mut self) {
        self.carry_out(HOME, &format!("site failover {} --yes", self.world.clusters[HOME].cap()));
        self.all_run_at(AWAY);
        self.arrive();
        self.disaster(AWAY);
        self.power_returns(AWAY);
        self.old_copies_are_known(AWAY);
        let away = self.world.clusters[AWAY].nodes();
        let releases = || away.iter().map(|node| node.log().matches("failover_merged").count()).sum::<usize>();
        let before = releases();
        self.fail_back(HOME);
        assert_eq!(releases(), before, "an old copy was unlocked while its images were being updated");
    }

    fn adoption(&mut self) {
        self.disaster(HOME);
        self.carry_out(AWAY, "site adopt --yes");
        self.vms.iter_mut().for_each(|vm| vm.home = AWAY);
        self.power_returns(HOME);
        self.old_copies_are_known(HOME);
        self.type_at(HOME, "site failback --yes", None);
        self.wait_until_idle();
        self.all_run_at(AWAY);
    }

    fn old_copies_are_known(&self, side: usize) {
        for (_, vm) in self.living() {
            let node = self.world.clusters[side].first();
            wait_for_output(node, &format!("vm show {}", uuid(&vm.name)), |shown| shown["phase"] == "branched");
        }
    }

    fn deletion(&mut self) {
        let (number, vm) = self.random.one_of(self.living()).unwrap();
        let name = vm.name.clone();
        let copy = vm.running[HOME].clone().unwrap();
        self.undefine(number, &copy);
        for site in &self.world.clusters {
            wait_for_output(site.first(), &format!("vm show {name}"), |shown| {
                shown.to_string().contains("had the VM since")
            });
        }
        self.carry_out(AWAY, &format!("failover unplanned {name} --yes --wait"));
        assert_eq!(self.vms[number].keeper, AWAY);
        self.fail_back(AWAY);
    }

    fn spare(&mut self) {
        self.disaster(HOME);
        let spare = cluster(&self.world.site, "Spare", "s-broker-cap.contoso.test", "s");
        pair_and_enable(&self.world.clusters[AWAY], &spare);
        self.carry_out(AWAY, "site protect --to Spare --yes");
        self.living().for_each(|(number, _)| self.has_point(number, AWAY, spare.first()));
        self.power_returns(HOME);
        self.old_copies_are_known(HOME);
        self.fail_back(AWAY);
        eventually(LONG, "the spare replicas to end", || spare.first().cli(["vm", "list"]) == json!([]));
        self.carry_out(AWAY, &format!("peer remove {} --yes", spare.cap()));
    }
}
