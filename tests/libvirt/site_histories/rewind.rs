//! Rewind points and restores in a history.

use landfall_kit::ledger::{Disks, Permit};

use super::History;
use super::commands::Accident;
use crate::machine::uuid;
use crate::stage::{LONG, now, number_after};

impl History<'_> {
    fn rewind_point_numbers(&self, vm: &str, side: usize) -> Vec<String> {
        let journal = self.world.clusters[side].first().try_cli(["point", "list", &uuid(vm), "--from", "1h"]);
        journal
            .iter()
            .filter_map(|journal| journal["rows"].as_array())
            .flatten()
            .map(|row| row["point"].to_string())
            .collect()
    }

    /// Returns a random rewind point of `vm`, half of the time.
    pub(super) fn rewind_point(&self, vm: &str, side: usize) -> Option<String> {
        let points = self.rewind_point_numbers(vm, side);
        points.get(self.aside(2 * points.len() + 1)).cloned()
    }

    /// Restores a VM to before its last writes, and sometimes undoes that. Returns true if it was restored.
    pub(super) fn rewind(&mut self) -> bool {
        let number = self.aside(self.vms.len());
        let vm = &self.vms[number];
        let phases = [vm.keeper, 1 - vm.keeper].map(|side| self.phases.of(side, &vm.name));
        if vm.is_deleted || vm.running[vm.keeper].is_none() || phases != ["sending", "receiving"] {
            return false;
        }
        self.arrive();
        let then = self.ledger.disks(number).clone();
        let time = now();
        if self.rewind_point_numbers(&self.vms[number].name, self.vms[number].keeper).is_empty() {
            return false;
        }
        self.write();
        let present = self.ledger.disks(number).clone();
        let Some(undo) = self.restore(number, &format!("--before {time}"), &then) else { return false };
        if self.aside(2) == 0 || self.restore(number, &format!("--point {undo}"), &present).is_none() {
            // The ledger has just found these writes in the undo point, which may be removed at any time.
            self.ledger.discard(number, &present);
        }
        true
    }

    /// On success the VM's disks must match `wanted`, and otherwise be unchanged. Returns the undo point.
    fn restore(&mut self, number: usize, which: &str, wanted: &Disks) -> Option<u64> {
        let (name, side) = (self.vms[number].name.clone(), self.vms[number].keeper);
        let (node, line) = (self.world.clusters[side].first(), format!("vm restore {name} {which} --yes --no-wait"));
        if self.type_within(LONG, side, &line, None).code != Some(0) {
            return None;
        }
        if let Some(accident) = [Accident::Agent, Accident::VmService, Accident::FullStorage].get(self.aside(5)) {
            self.strike(*accident, self.aside(self.world.hosts().len()));
        }
        let run =
            node.wait_for(LONG, "the restore to end", ["site", "status", "last"], |run| run["state"] != "running");
        self.record(&format!("  {} {}", run["summary"], run["vms"][0]["fault"]));
        let undo = (run["state"] == "succeeded").then(|| number_after(&run.to_string(), "--point"));
        if undo.is_none() {
            self.ledger.retain_permits(number, |permit| !matches!(permit, Permit::Restore { .. }));
        }
        self.type_at(side, &format!("vm start {name}"), None);
        self.wait_until_idle();
        if undo.is_some() {
            assert_eq!(self.ledger.disks(number), wanted, "{name} is not restored");
        }
        self.arrive();
        undo
    }
}
