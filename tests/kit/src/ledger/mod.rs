//! The test oracle for simulated and real site histories: it records every write, and which states each VM may start
//! from.
//!
//! The test reports what it observes and what its commands permit. The ledger does not use Landfall's own records.
//!
//! - A VM or a point contains one past state of the VM, never a mixture of two.
//! - A VM starts with all its writes, unless a command rolls it back, and then loses no more than was announced.
//! - Unless the operator chose an older point, a start loses no write of its lineage that a reachable host has in a
//!   point.
//! - A restore returns each disk to an earlier state of that same disk, and drops no disk unannounced. A restore to a
//!   time uses only data that the VM had at that time.
//! - Split brain (two running instances) occurs only after an unplanned failover, or on a host that could not learn of
//!   the move.
//! - Each write remains in a disk, a point or a branch, until that branch is discarded.
//! - Landfall must restart each VM that it has stopped.
//!
//! Times are relative to the start of the history.

mod lineage;
mod starts;
#[cfg(test)]
mod tests;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use starts::{Arrival, Permit, Start};

/// The numbers of the writes on a disk. The first write of a history has the number 1.
pub type Content = BTreeSet<usize>;
/// The disks of a VM, by their targets. A history in which targets change names each disk `SERIAL@TARGET`.
pub type Disks = BTreeMap<String, Content>;

/// Returns the content of the disk `name`, even if its target has changed.
fn content_of<'a>(disks: &'a Disks, name: &str) -> Option<&'a Content> {
    let is_it = |other: &str| other.split('@').next() == name.split('@').next();
    disks.iter().find(|(other, _)| is_it(other)).map(|(_, content)| content)
}

/// A host, and the site that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The site's number.
    pub site: usize,
    /// The host's number, unique across all sites.
    pub host: usize,
}

/// Who has stopped a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stopper {
    /// Landfall, for a move, a failback or a restore.
    Landfall,
    /// An operator, or a power cut.
    Other,
}

/// A state that a VM has had.
#[derive(Clone, Debug)]
struct Moment {
    disks: Disks,
    /// When the VM entered this state.
    since: Duration,
}

/// One branch of a VM's history. A VM has several after an unplanned failover.
#[derive(Clone, Debug)]
struct Version {
    site: usize,
    /// The index of its newest moment.
    head: usize,
    runs_on: Option<usize>,
    needs_restart: bool,
}

/// The state that a VM left behind at a site when it moved away.
#[derive(Clone, Copy, Debug)]
struct Left {
    site: usize,
    head: usize,
}

#[derive(Debug)]
struct Vm {
    name: String,
    moments: Vec<Moment>,
    /// The last one is authoritative; all others are old copies.
    versions: Vec<Version>,
    /// Since when the authoritative version has been at its site.
    arrived_at: Duration,
    left: Vec<Left>,
    permits: Vec<Permit>,
    /// Whether the operator has rejected the authoritative version since a failover or a restore started it.
    is_rejected: bool,
    /// The states that restores have replaced. Unlike a state left behind by a failover, they are part of the VM's
    /// lineage.
    replaced: Vec<lineage::Replaced>,
    /// The disks that a restore must keep, because its plan did not name them.
    promised: Vec<String>,
}

#[derive(Debug)]
struct Write {
    at: Duration,
    /// When a restore last brought this write back. An earlier point may lack it.
    back_at: Duration,
    may_be_gone: bool,
}

/// All VMs of a history, numbered from 0.
#[derive(Debug, Default)]
pub struct Ledger {
    vms: Vec<Vm>,
    writes: Vec<Write>,
    /// The tolerance for comparing times. It covers the delay in dating a point, and clock errors.
    pub tolerance: Duration,
}

impl Vm {
    fn running_on(&mut self, host: usize) -> &mut Version {
        let name = &self.name;
        let found = self.versions.iter_mut().find(|version| version.runs_on == Some(host));
        found.unwrap_or_else(|| panic!("the ledger does not know that {name} runs on host {host}"))
    }

    fn add_moment(&mut self, disks: Disks, since: Duration) -> usize {
        self.moments.push(Moment { disks, since });
        self.moments.len() - 1
    }

    /// The newest moment that has the `disks`. A point may lack a disk that was added, and a restore leaves such a disk
    /// as it is.
    fn moment_of(&self, disks: &Disks) -> Option<&Moment> {
        let has_had = |target: &String, content: &Content| {
            self.moments.iter().any(|moment| content_of(&moment.disks, target) == Some(content))
        };
        let fits = |moment: &&Moment| {
            let fits_disk = |(target, content): (&String, &Content)| {
                content_of(&moment.disks, target).map_or_else(|| has_had(target, content), |own| own == content)
            };
            disks.iter().all(fits_disk)
        };
        let has_first_disk = self.moments[0].disks.keys().take(1).all(|first| content_of(disks, first).is_some());
        self.moments.iter().rev().find(fits).filter(|_| has_first_disk)
    }
}

impl Ledger {
    /// Adds a VM that is off, and returns its number.
    pub fn add_vm(&mut self, name: &str, site: usize, disks: Disks, at: Duration) -> usize {
        self.vms.push(Vm {
            name: name.to_owned(),
            moments: vec![Moment { disks, since: at }],
            versions: vec![Version { site, head: 0, runs_on: None, needs_restart: false }],
            arrived_at: at,
            left: Vec::new(),
            permits: Vec::new(),
            is_rejected: false,
            replaced: Vec::new(),
            promised: Vec::new(),
        });
        self.vms.len() - 1
    }

    /// The number that the next write gets.
    pub fn next_write(&self) -> usize {
        self.writes.len() + 1
    }

    /// Records the next write, made to the disk `target` by the VM on `host`.
    pub fn wrote(&mut self, vm: usize, host: usize, target: &str, at: Duration) {
        let mut disks = self.disks_on(vm, host).clone();
        disks.entry(target.to_owned()).or_default().insert(self.next_write());
        self.writes.push(Write { at, back_at: Duration::ZERO, may_be_gone: false });
        self.changed_disks(vm, host, disks, at);
    }

    /// Returns the expected disk content of the VM on `host`.
    pub fn disks_on(&mut self, vm: usize, host: usize) -> &Disks {
        let vm = &mut self.vms[vm];
        let head = vm.running_on(host).head;
        &vm.moments[head].disks
    }

    /// Records that the operator attached, detached or renamed a disk of the VM on `host`.
    pub fn changed_disks(&mut self, vm: usize, host: usize, disks: Disks, at: Duration) {
        let vm = &mut self.vms[vm];
        let head = vm.add_moment(disks, at);
        vm.running_on(host).head = head;
    }

    /// Records a live migration within a site.
    pub fn migrated(&mut self, vm: usize, from: usize, to: usize) {
        self.vms[vm].running_on(from).runs_on = Some(to);
    }

    /// Records that the VM on `host` has stopped.
    pub fn stopped(&mut self, vm: usize, host: usize, by: Stopper) {
        let version = self.vms[vm].running_on(host);
        version.runs_on = None;
        version.needs_restart = by == Stopper::Landfall;
    }

    /// The site of the authoritative version, and since when it has been there.
    pub fn counts_at(&self, vm: usize) -> (usize, Duration) {
        let vm = &self.vms[vm];
        (vm.versions.last().map_or(0, |version| version.site), vm.arrived_at)
    }

    /// Returns when the VM entered the state `disks` of a point or a test failover; an error if it never had that
    /// state.
    pub fn time_of(&self, vm: usize, disks: &Disks) -> Result<Duration, String> {
        let vm = &self.vms[vm];
        let moment = vm.moment_of(disks).ok_or_else(|| format!("{} has never held {}", vm.name, shown(disks)))?;
        Ok(moment.since)
    }

    /// Returns true if some version of the VM has the same set of disks, and `disks` contain all its writes before
    /// `time`.
    pub fn is_as_new_as(&self, vm: usize, disks: &Disks, time: Duration) -> bool {
        let vm = &self.vms[vm];
        vm.versions
            .iter()
            .map(|version| &vm.moments[version.head].disks)
            .any(|head| head.keys().eq(disks.keys()) && self.first_missing(head, disks).is_none_or(|at| at >= time))
    }

    /// Returns the time of the first write in `wrote` that `disks` lack. Entirely missing disks are ignored.
    fn first_missing(&self, wrote: &Disks, disks: &Disks) -> Option<Duration> {
        let lacking = disks.iter().filter_map(|(target, content)| Some(content_of(wrote, target)?.difference(content)));
        lacking.flatten().map(|number| &self.writes[number - 1]).map(|write| write.at.max(write.back_at)).min()
    }

    /// Allows the loss of `writes`: failed storage destroyed them, or the operator declined to save them.
    pub fn forfeit(&mut self, writes: &Content) {
        writes.iter().for_each(|number| self.writes[number - 1].may_be_gone = true);
    }

    /// Records that the operator discarded `disks`, such as a branch. The authoritative version's writes must still be
    /// kept.
    pub fn discard(&mut self, vm: usize, disks: &Disks) {
        let vm = &self.vms[vm];
        let counting = vm.versions.last().map(|version| &vm.moments[version.head].disks);
        let is_needed = |number: &usize| counting.into_iter().flat_map(Disks::values).any(|own| own.contains(number));
        for number in disks.values().flatten().filter(|number| !is_needed(number)) {
            self.writes[number - 1].may_be_gone = true;
        }
    }

    /// The writes that some disk, point or branch must have.
    pub fn writes_to_keep(&self) -> Content {
        self.writes.iter().zip(1..).filter(|(write, _)| !write.may_be_gone).map(|(_, number)| number).collect()
    }

    /// Returns the VMs that Landfall has stopped and must still restart. A VM is exempt if the operator stopped one of
    /// its versions, because that may be the chosen one.
    pub fn owed_a_start(&self) -> Vec<&str> {
        let needs_restart = |vm: &&Vm| vm.versions.iter().all(|version| version.needs_restart);
        self.vms.iter().filter(needs_restart).map(|vm| vm.name.as_str()).collect()
    }
}

/// Summarizes disks: the number of writes on each, and the last ones.
pub fn shown(disks: &Disks) -> String {
    let of_disk = |(target, content): (&String, &Content)| {
        let last: Vec<_> = content.iter().skip(content.len().saturating_sub(3)).collect();
        format!("{target}: {} writes up to {last:?}", content.len())
    };
    disks.iter().map(of_disk).collect::<Vec<_>>().join(", ")
}
