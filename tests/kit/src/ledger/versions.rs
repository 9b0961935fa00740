//! Changes to a VM's versions without a start: an operator's choice, an excluded disk, destroyed storage.

use std::time::Duration;

use super::{Content, Disks, Ledger, Left, Version, Write};

impl Ledger {
    /// The content of the authoritative version, whether it runs or not.
    pub fn disks(&self, vm: usize) -> &Disks {
        let vm = &self.vms[vm];
        &vm.moments[vm.versions.last().map_or(0, |version| version.head)].disks
    }

    /// Records that the operator made the version at `site` authoritative. That version may never have stopped.
    pub fn chosen(&mut self, vm: usize, site: usize, at: Duration) -> Result<(), String> {
        let vm = &mut self.vms[vm];
        let version = match vm.versions.iter().rposition(|version| version.site == site) {
            Some(index) => vm.versions.remove(index),
            None => {
                let left = vm.left.iter().rfind(|left| left.site == site);
                let head = left.ok_or_else(|| format!("{} has never been at site {site}", vm.name))?.head;
                Version { site, head, runs_on: None, needs_restart: true }
            }
        };
        vm.versions.push(version);
        vm.arrived_at = at;
        Ok(())
    }

    /// Records that `site` adopted a stopped VM with `disks`. This is a move if they equal the authoritative version.
    pub fn arrived_off(&mut self, vm: usize, site: usize, disks: &Disks, at: Duration) {
        let vm = &mut self.vms[vm];
        let Some(version) = vm.versions.last_mut().filter(|version| version.runs_on.is_none()) else { return };
        if version.site != site && vm.moments[version.head].disks == *disks {
            vm.left.push(Left { site: version.site, head: version.head });
            version.site = site;
            vm.arrived_at = at;
        }
    }

    /// Records that the operator replaced the stopped VM's disks with `disks` from a backup. Its later writes must
    /// still be kept somewhere.
    pub fn put_back(&mut self, vm: usize, disks: Disks, at: Duration) {
        let had: Content = self.disks(vm).values().flatten().copied().collect();
        disks
            .values()
            .flatten()
            .filter(|write| !had.contains(write))
            .for_each(|write| self.writes[write - 1].back_at = at);
        let vm = &mut self.vms[vm];
        let head = vm.add_moment(disks, at);
        vm.versions.last_mut().into_iter().for_each(|version| version.head = head);
    }

    /// Records that a disk was excluded from replication, or included again. `change` edits the VM's disks at each
    /// site.
    pub fn changed_everywhere(&mut self, vm: usize, at: Duration, change: impl Fn(usize, &mut Disks)) {
        let vm = &mut self.vms[vm];
        for index in 0..vm.left.len() {
            let mut disks = vm.moments[vm.left[index].head].disks.clone();
            change(vm.left[index].site, &mut disks);
            vm.left[index].head = vm.add_moment(disks, at);
        }
        for index in 0..vm.versions.len() {
            let mut disks = vm.moments[vm.versions[index].head].disks.clone();
            change(vm.versions[index].site, &mut disks);
            vm.versions[index].head = vm.add_moment(disks, at);
        }
    }

    /// Records a write to an excluded disk. It is part of no VM state, but must be kept like any other write.
    pub fn wrote_unreplicated(&mut self, at: Duration) {
        self.writes.push(Write { at, back_at: Duration::ZERO, may_be_gone: false });
    }

    /// Records that the only storage with these `writes` was destroyed.
    pub fn destroyed(&mut self, writes: &Content) {
        writes.iter().for_each(|number| self.writes[number - 1].may_be_gone = true);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Arrival, Permit, Place, Start, Stopper};
    use super::*;

    const NOW: Duration = Duration::ZERO;

    fn vda(writes: &[usize]) -> Disks {
        Disks::from([("vda".to_owned(), writes.iter().copied().collect())])
    }

    fn start(ledger: &mut Ledger, site: usize, disks: Disks) -> Result<Arrival, String> {
        ledger.started(
            0,
            &Start { place: Place { site, host: site }, disks, at: NOW, could_know: true, may_be_failed_over: true },
        )
    }

    /// A VM that runs at site 0, and has made the write 1.
    fn running() -> Ledger {
        let mut ledger = Ledger::default();
        ledger.add_vm("db", 0, vda(&[]), NOW);
        start(&mut ledger, 0, vda(&[])).unwrap();
        ledger.wrote(0, 0, "vda", NOW);
        ledger
    }

    #[test]
    fn test_oracle_rejects_starting_the_failed_over_vm_after_the_operator_chooses_the_original() {
        let mut ledger = running();
        assert!(ledger.chosen(0, 1, NOW).is_err());
        ledger.permit(0, Permit::Failover { site: 1, before: None });
        start(&mut ledger, 1, vda(&[])).unwrap();
        ledger.stopped(0, 1, Stopper::Landfall);
        ledger.chosen(0, 0, NOW).unwrap();
        assert_eq!(ledger.disks(0), &vda(&[1]));
        assert!(start(&mut ledger, 1, vda(&[])).unwrap_err().contains("old copy"));
    }

    #[test]
    fn test_oracle_requires_failover_to_carry_the_writes_of_a_disk_that_is_no_longer_excluded() {
        let mut ledger = running();
        ledger.wrote_unreplicated(NOW);
        assert_eq!(ledger.disks(0), &vda(&[1]));
        assert_eq!(ledger.writes_to_keep(), Content::from([1, 2]));
        ledger.stopped(0, 0, Stopper::Landfall);
        ledger.changed_everywhere(0, NOW, |_, disks| _ = disks.insert("vdb".to_owned(), Content::from([2])));
        assert!(start(&mut ledger, 1, vda(&[1])).unwrap_err().contains("what it wrote"));
    }
}
