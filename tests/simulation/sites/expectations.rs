//! What an operator may expect of a command: the newest data, no effect that the plan omits, and no unrequested start.

use landfall_kit::ledger::Permit;

use super::History;
use super::invariants::{points_in, read_point};
use super::terminal::Answer;
use crate::hypervisor::equipment::NO_NETWORK;
use crate::hypervisor::start_checks::Reachable;

impl History {
    /// The complete points of a VM on the hosts that `asked` can reach at its site.
    pub(super) fn reachable_points(&self, vm: usize, asked: usize) -> Vec<Reachable> {
        let all = self.hypervisors();
        let hosts = self.world.hosts_of(self.world.nodes[asked].site).into_iter();
        let mut reachable = Vec::new();
        for host in hosts.filter(|host| all.has_answered(*host) && all.has_answered(asked)) {
            let folder = all.hosts[host].storage().join(self.id(vm).to_string());
            let whole = points_in(&folder).into_iter().filter_map(|point| read_point(&folder, &point).ok());
            reachable.extend(whole.map(|disks| Reachable { host, disks, at: all.now() }));
        }
        reachable
    }

    /// Returns the reachable hosts that have some of what the VM wrote at this site.
    pub(super) fn hosts_with_outage(&self, vm: usize, asked: usize) -> Vec<usize> {
        let points = self.reachable_points(vm, asked).into_iter();
        points
            .filter(|point| !self.hypervisors().ledger.of_outage(vm, &point.disks).is_empty())
            .map(|point| point.host)
            .collect()
    }

    /// Reads the plan of a command that may have to warn of something.
    pub(super) async fn read_plan(&mut self, host: usize, line: &str, named: Option<usize>) {
        let restored = named.filter(|_| line.starts_with("vm restore"));
        let is_unlike = self.hypervisors().hosts.iter().any(|host| host.equipment.lacks_network);
        let moves = ["site fail", "failover planned"].iter().any(|verb| line.starts_with(verb));
        if restored.is_some() || (is_unlike && moves) {
            let plan = self.world.call(host, &format!("{line} --dry-run")).await;
            let plan = plan.stdout + &plan.stderr;
            restored.into_iter().for_each(|vm| self.hypervisors().ledger.restore_planned(vm, &plan));
            self.watch.printed += &plan;
        }
    }

    /// Call before a command. Returns the VMs whose next start is now checked against the reachable points.
    pub(super) fn expect_starts(
        &self,
        host: usize,
        line: &str,
        named: Option<usize>,
        permits: &[(usize, Permit)],
    ) -> Vec<usize> {
        self.hypervisors().may_overcommit |= line.contains("--overcommit");
        let asked_for = named.filter(|_| {
            ["vm start", "failover planned", "failover unplanned"].iter().any(|verb| line.starts_with(verb))
        });
        // Another site need not have learned of the stop.
        let replaced = permits.iter().filter(|(_, permit)| matches!(permit, Permit::Failover { .. } | Permit::Return));
        for vm in replaced.map(|(vm, _)| *vm).chain(asked_for) {
            self.hypervisors().expected.entry(vm).or_default().is_stopped_on_purpose = false;
        }
        let is_chosen = line.contains("--before") || line.contains("--point");
        let mut held = Vec::new();
        for (vm, _) in permits.iter().filter(|(_, permit)| *permit != Permit::Return) {
            let points = if is_chosen { Vec::new() } else { self.reachable_points(*vm, host) };
            let mut all = self.hypervisors();
            let expected = all.expected.entry(*vm).or_default();
            // An earlier command may have chosen its point already.
            held.extend(expected.reachable.is_none().then_some(*vm));
            if is_chosen || expected.reachable.is_none() {
                expected.reachable = Some(points);
            }
        }
        held
    }

    /// Call after a command. `held` is the result of [`History::expect_starts`].
    pub(super) fn conclude(
        &mut self,
        host: usize,
        line: &str,
        named: Option<usize>,
        answer: &Answer,
        held: Vec<usize>,
    ) {
        if answer.is_refused() {
            return held.into_iter().for_each(|vm| self.hypervisors().expected.entry(vm).or_default().reachable = None);
        }
        self.watch.printed.extend([answer.stdout.as_str(), &answer.stderr]);
        self.note_removals();
        if let Some(vm) = named.filter(|_| line.starts_with("vm stop") && answer.code == Some(0) && self.is_idle()) {
            let mut all = self.hypervisors();
            let is_off =
                all.running(self.id(vm)).is_empty() && all.ledger.counts_at(vm).0 == self.world.nodes[host].site;
            all.expected.entry(vm).or_default().is_stopped_on_purpose = is_off;
        }
    }

    /// Checks that a planned command warned before it moved a VM to a host without its network.
    pub(super) fn check_warnings(&mut self) {
        let is_told = self.watch.printed.contains(NO_NETWORK);
        if self.is_idle() && self.vms().all(|vm| !self.hypervisors().ledger.is_moving(vm)) {
            self.watch.printed.clear();
        }
        let mut all = self.hypervisors();
        for host in std::mem::take(&mut all.moved_unconnected) {
            if !is_told {
                all.fault(format!(
                    "a planned command has not said that {} lacks a network",
                    self.world.nodes[host].name
                ));
            }
        }
    }
}
