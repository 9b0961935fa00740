//! Lineage checks: a start after a loss must use all surviving data, and a restore the VM's state at the requested
//! time.

use std::time::Duration;

use super::{Content, Disks, Ledger, Permit, Start, Version, Vm, content_of, shown};

/// The writes that a VM held until a restore.
#[derive(Debug)]
pub(super) struct Replaced {
    writes: Content,
    until: Duration,
}

fn writes_of(disks: &Disks) -> Content {
    disks.values().flatten().copied().collect()
}

impl Vm {
    /// Checks the disks after a restore against those that the VM `had` before it.
    pub(super) fn judge_restore(
        &mut self,
        had: &Disks,
        start: &Start,
        before: Option<Duration>,
        tolerance: Duration,
    ) -> Result<(), String> {
        if !start.may_be_failed_over && !had.keys().eq(start.disks.keys()) {
            return Err(format!("a restore has overwritten another disk: {} had {}", self.name, shown(had)));
        }
        let is_dropped = |name: &&String| had.contains_key(*name) && content_of(&start.disks, name).is_none();
        if let Some(disk) = self.promised.iter().find(is_dropped) {
            return Err(format!("a restore has dropped the disk {disk} of {} unannounced", self.name));
        }
        self.replaced.push(Replaced { writes: writes_of(had), until: start.at });
        let Some(before) = before else { return Ok(()) };
        // The VM's state at that time is the one that the next restore replaced.
        let first_after = |time| self.replaced.partition_point(|one| one.until < time).min(self.replaced.len() - 1);
        let held = &self.replaced[first_after(before.saturating_sub(tolerance))..=first_after(before + tolerance)];
        let changed =
            start.disks.iter().filter(|(name, content)| content_of(had, name).is_some_and(|had| had != *content));
        match changed.flat_map(|(_, content)| content).find(|write| held.iter().all(|one| !one.writes.contains(write)))
        {
            Some(write) => Err(format!("{} is restored to an abandoned lineage: write {write}", self.name)),
            None => Ok(()),
        }
    }

    /// Returns the writes of `point` that `version` contains; none if the point belongs to another lineage.
    fn shared_with(&self, version: &Version, point: &Disks) -> Content {
        let head = &self.moments[version.head].disks;
        let precedes =
            point.iter().all(|(name, content)| content_of(head, name).is_none_or(|own| content.is_subset(own)));
        if precedes { &writes_of(point) & &writes_of(head) } else { Content::new() }
    }
}

impl Ledger {
    /// Records the `plan` of a restore as shown to the operator. The VM must keep each disk that the plan does not
    /// name.
    pub fn restore_planned(&mut self, vm: usize, plan: &str) {
        let is_named = |name: &&String| name.rsplit('@').next().is_some_and(|target| plan.contains(target));
        self.vms[vm].promised = self.disks(vm).keys().filter(|name| !is_named(name)).cloned().collect();
    }

    /// Returns the writes of `point` that belong to the VM's current lineage. After the operator has cancelled a
    /// failover, any version may be the current one.
    pub fn of_lineage(&self, vm: usize, point: &Disks) -> Content {
        let vm = &self.vms[vm];
        let present = if vm.permits.contains(&Permit::Return) { vm.versions.len() } else { 1 };
        let shared = vm.versions.iter().rev().take(present).map(|version| vm.shared_with(version, point));
        shared.reduce(|one, other| &one & &other).unwrap_or_default()
    }

    /// Like [`Self::of_lineage`], but only the writes made since the VM arrived at its current site.
    pub fn of_outage(&self, vm: usize, point: &Disks) -> Content {
        let (site, _) = self.counts_at(vm);
        let own = &self.vms[vm];
        let old_copies = own.versions.iter().filter(|version| version.site != site).map(|version| version.head);
        let left = own.left.iter().filter(|left| left.site != site).map(|left| left.head);
        let elsewhere: Content = old_copies.chain(left).flat_map(|head| writes_of(&own.moments[head].disks)).collect();
        &self.of_lineage(vm, point) - &elsewhere
    }

    /// Checks that the `disks` of a starting VM lack no write of `point`, which a reachable host has. Applies only if
    /// the operator has not chosen an older point.
    pub fn check_newest(&self, vm: usize, disks: &Disks, point: &Disks) -> Result<(), String> {
        let lost = &self.of_lineage(vm, point) - &writes_of(disks);
        if lost.is_empty() {
            return Ok(());
        }
        Err(format!("{} starts without the writes {lost:?}, which a reachable host has in a point", self.vms[vm].name))
    }

    /// Returns true if Landfall has stopped the VM, and no command permits it to restart with data loss.
    pub fn is_moving(&self, vm: usize) -> bool {
        let vm = &self.vms[vm];
        vm.permits.is_empty() && vm.versions.last().is_some_and(|version| version.needs_restart)
    }
}
