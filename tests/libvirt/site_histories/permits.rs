//! What each command permits that would otherwise be a violation, and for how long.

use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_kit::ledger::{Disks, Permit};
use serde_json::Value;

use super::History;
use super::files::exported;
use super::second_disk::SECOND;
use super::vm::Failover;
use crate::machine::uuid;

/// A command, and the permits that the ledger got before it ran.
pub struct Typed<'a> {
    side: usize,
    line: &'a str,
    /// The VM that it names.
    named: Option<usize>,
    /// The VMs that it may start from a point.
    set_back: Vec<usize>,
    permit: Permit,
    /// The VMs whose old copies this command is the first to unlock.
    returning: Vec<usize>,
    /// The content of the branch that the command discards.
    branch: Option<Disks>,
}

fn word_after<'a>(line: &'a str, option: &str) -> Option<&'a str> {
    line.split(' ').skip_while(|word| *word != option).nth(1)
}

impl History<'_> {
    /// Gives the ledger a command's permits. This comes first, because an injected failure triggers a check during the
    /// command.
    pub(super) fn permit<'a>(&mut self, side: usize, line: &'a str) -> Typed<'a> {
        let named = self.vms.iter().position(|vm| line.split(' ').any(|word| word == vm.name));
        let before = word_after(line, "--before").and_then(|date| self.time_of(date));
        let mut permit = Permit::Failover { site: side, before };
        let mut set_back = Vec::new();
        if line.starts_with(&format!("site failover {}", self.world.clusters[1 - side].cap())) {
            set_back.extend((0..self.vms.len()).filter(|number| named != Some(*number)));
        } else if line.starts_with("failover unplanned") {
            set_back.extend(named);
        } else if line.starts_with("vm restore") {
            set_back.extend(named);
            permit = Permit::Restore { before };
        }
        let is_newest = before.is_none() && !line.contains("--point");
        let typed_at = self.now();
        for number in set_back.iter().copied() {
            self.ledger.permit(number, permit);
            let vm = &mut self.vms[number];
            if matches!(permit, Permit::Failover { .. }) {
                let complete_at = vm.complete_at.filter(|_| is_newest);
                vm.failovers.push(Failover { side, typed_at, complete_at });
            }
        }
        if let Some(number) = named.filter(|_| line.starts_with("vm stop")) {
            self.vms[number].stopping_at = Some(side);
        }
        let branch = named.zip(word_after(line, "--branch")).map(|(vm, branch)| self.export_branch(side, vm, branch));
        let returning = self.permit_returns(side, line, named);
        Typed { side, line, named, set_back, permit, returning, branch }
    }

    /// Notes the VMs whose other version a command chooses, and returns them.
    fn permit_returns(&mut self, side: usize, line: &str, named: Option<usize>) -> Vec<usize> {
        let mut returning = Vec::new();
        for (number, vm) in self.vms.iter_mut().enumerate().filter(|(_, vm)| !vm.may_return) {
            let keeps_other = line.contains(if vm.keeper == side { "--keep there" } else { "--keep here" });
            let chooses = named == Some(number) && (line.starts_with("failover cancel") || keeps_other);
            let is_undecided = ["failed_over", "cancelling", ""].contains(&self.phases.of(vm.keeper, &vm.name));
            vm.may_return = is_undecided && (chooses || line.starts_with("site cancel"));
            returning.extend(vm.may_return.then_some(number));
        }
        returning
    }

    /// Converts a date to the history's clock.
    fn time_of(&self, date: &str) -> Option<Duration> {
        let Utc(date) = date.parse().ok()?;
        Some(Duration::from_millis(date.0).saturating_sub(self.begun_on))
    }

    /// Exports a branch as an operator would before discarding it. A discard permits no other loss.
    fn export_branch(&mut self, side: usize, vm: usize, branch: &str) -> Disks {
        let node = self.world.clusters[side].first();
        let found = exported(node, &self.vms[vm].name, &["--branch", branch]);
        self.record(&format!("the branch {branch} has {found:?}"));
        found.unwrap_or_default()
    }

    /// Revokes the permits of a refused command.
    pub(super) fn revoke(&mut self, typed: &Typed<'_>) {
        for number in typed.set_back.iter().copied() {
            self.ledger.revoke(number, typed.permit);
            if matches!(typed.permit, Permit::Failover { .. }) {
                self.vms[number].failovers.pop();
            }
        }
        typed.returning.iter().for_each(|number| self.vms[*number].may_return = false);
        if let Some(number) = typed.named.filter(|_| typed.line.starts_with("vm stop")) {
            self.vms[number].stopping_at = None;
        }
    }

    /// Records the effects of an accepted command.
    pub(super) fn accept(&mut self, Typed { side, line, named, branch, .. }: &Typed<'_>) {
        let is = |beginning: &str| line.starts_with(beginning);
        let moves_site = is(&format!("site failover {}", self.world.clusters[*side].cap())) || is("site failback");
        self.is_homecoming |= moves_site;
        for (number, vm) in self.vms.iter_mut().enumerate() {
            let is_named = *named == Some(number);
            vm.may_return &= !(moves_site || is_named && is("failover reverse"));
            vm.is_disabled |= is_named && is("vm disable");
        }
        let Some(number) = *named else { return };
        if let Some(branch) = branch {
            self.ledger.discard(number, branch);
        }
        if is("vm enable") {
            self.follow_exclusion(number, *side);
        }
    }

    fn follow_exclusion(&mut self, number: usize, side: usize) {
        let now = self.now();
        let vm = &mut self.vms[number];
        let shown = self.world.clusters[side].first().try_cli(["vm", "show", &uuid(&vm.name)]).unwrap_or(Value::Null);
        let was_excluded = vm.second.is_excluded();
        vm.second.exclude_at((shown["excluded_disks"][0] == SECOND).then_some(side));
        if vm.second.is_excluded() != was_excluded {
            self.ledger.changed_everywhere(number, now, |side, disks| vm.second.adjust(side, disks));
            vm.disks_since = now;
            vm.complete_at = None;
        }
    }

    /// Ends the permits, once no command has pending effects.
    pub(super) fn end_permits(&mut self) {
        self.is_homecoming = false;
        let up = self.up();
        for (number, vm) in self.vms.iter_mut().enumerate() {
            let phases = [0, 1].map(|side| self.phases.of(side, &vm.name));
            // A failed-over VM that is off starts from its recovery point, whenever it is started.
            let is_open = [0, 1].map(|side| match phases[side] {
                "failed_over" | "sending" => vm.running[side].is_none(),
                phase => phase == "returning" || !up[side],
            });
            vm.failovers.retain(|failover| is_open[failover.side]);
            self.ledger.retain_permits(number, |permit| match permit {
                Permit::Failover { site, .. } => is_open[*site],
                Permit::Restore { .. } | Permit::Restart { .. } | Permit::Return => false,
            });
            vm.is_disabled &= !(phases.contains(&"sending") && phases.contains(&"receiving"));
            vm.stopping_at = None;
        }
    }
}
