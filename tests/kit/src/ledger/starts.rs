//! Checks each start of a VM: its disk content, its site, and the command that permitted it.

use std::time::Duration;

use super::{Disks, Ledger, Left, Place, Stopper, Version, Vm, content_of, shown};

/// What a command permits that would otherwise be a violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permit {
    /// An unplanned failover: the VM may start at `site` from a point, also while it runs elsewhere.
    Failover {
        /// The site at which the command was run.
        site: usize,
        /// The time that the point must precede.
        before: Option<Duration>,
    },
    /// A restore: the VM may start from a point instead of its current disks.
    Restore {
        /// The time that the point must precede.
        before: Option<Duration>,
    },
    /// The host of a failed-over VM is lost: the VM may restart at `site` from an earlier state that it had there.
    Restart {
        /// The site at which the command was run.
        site: usize,
    },
    /// The operator has chosen an old copy or disabled replication: the VM may start from a state that it left at a
    /// site.
    Return,
}

/// An observed start of a VM.
#[derive(Clone, Debug)]
pub struct Start {
    /// The host on which it started.
    pub place: Place,
    /// The content of its disks.
    pub disks: Disks,
    /// The time of the start.
    pub at: Duration,
    /// Whether its host has had the time and the connectivity to learn that the VM moved to another site.
    pub could_know: bool,
    /// Whether a failover may have started it. Otherwise it is known to be its host's own VM.
    pub may_be_failed_over: bool,
}

/// The kind of a valid start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// It restarted at the same site.
    Resumed,
    /// It moved from another site without data loss.
    Moved,
    /// A failover or a restore has started it from a point.
    SetBack {
        /// The permit that allowed it.
        by: Permit,
        /// The time of the first lost write.
        lost_since: Option<Duration>,
        /// Its previous disks, if this start replaced them.
        replaced: Option<Disks>,
    },
    /// It started from an old copy that the operator chose.
    Returned,
    /// It started from an old copy, on a host that could not learn of the move.
    Uninformed,
}

impl Vm {
    /// Makes `version` authoritative, and drops the stopped versions at its site.
    fn pass_to(&mut self, version: Version, at: Duration) {
        let ended = self.versions.extract_if(.., |other| other.site == version.site && other.runs_on.is_none());
        self.left.extend(ended.map(|other| Left { site: other.site, head: other.head }));
        self.versions.push(version);
        self.arrived_at = at;
    }

    /// Whether `disks` have no write that the VM lacked when it stopped at `site`.
    fn has_led_to_its_end(&self, site: usize, disks: &Disks) -> bool {
        let stopped = self.versions.iter().rfind(|version| version.site == site && version.runs_on.is_none());
        stopped.map(|version| &self.moments[version.head].disks).is_some_and(|last| {
            disks.iter().all(|(name, content)| content_of(last, name).is_none_or(|last| content.is_subset(last)))
        })
    }
}

impl Ledger {
    /// Grants a permit for a command that is about to run.
    pub fn permit(&mut self, vm: usize, permit: Permit) {
        self.vms[vm].permits.push(permit);
        self.vms[vm].is_rejected |= permit == Permit::Return;
    }

    /// Revokes a permit whose command was refused.
    pub fn revoke(&mut self, vm: usize, permit: Permit) {
        let permits = &mut self.vms[vm].permits;
        if let Some(at) = permits.iter().rposition(|given| *given == permit) {
            permits.remove(at);
        }
    }

    /// Keeps only the permits whose commands are still in progress.
    pub fn retain_permits(&mut self, vm: usize, is_open: impl Fn(&Permit) -> bool) {
        self.vms[vm].permits.retain(is_open);
    }

    /// Checks a start. After an error the ledger must not be used again.
    pub fn started(&mut self, number: usize, start: &Start) -> Result<Arrival, String> {
        if let Some(arrival) = self.resume(number, start)? {
            return Ok(arrival);
        }
        if let Some(arrival) = self.set_back(number, start)? {
            return Ok(arrival);
        }
        let (vm, Start { place, disks, .. }) = (&mut self.vms[number], start);
        let is_it = |left: &&Left| left.site == place.site && vm.moments[left.head].disks == *disks;
        if let Some(head) = vm.left.iter().find(is_it).map(|left| left.head) {
            let version = Version { site: place.site, head, runs_on: Some(place.host), needs_restart: false };
            return Self::start_old_copy(vm, version, start);
        }
        let versions = vm.versions.iter().map(|one| (one.site, one.runs_on, shown(&vm.moments[one.head].disks)));
        let versions: Vec<_> = versions.collect();
        let how = match vm.versions.iter().any(|one| one.runs_on.is_some() && vm.moment_of(disks).is_some()) {
            true => "runs twice",
            false => "does not start with what it wrote",
        };
        Err(format!("{} {how}: it has {}, but its versions are {versions:?}", vm.name, shown(disks)))
    }

    /// Checks a restore that left the VM stopped, by treating it as a start and a stop.
    pub fn restored_while_off(&mut self, number: usize, start: &Start) -> Result<(), String> {
        let vm = &self.vms[number];
        let is_changed = |version: &Version| {
            let stays_off = version.runs_on.is_none() && !version.needs_restart;
            stays_off && vm.moments[version.head].disks != start.disks
        };
        if vm.versions.iter().rfind(|version| version.site == start.place.site).is_some_and(is_changed) {
            self.set_back(number, start)?.ok_or_else(|| format!("a restore has left {}", shown(&start.disks)))?;
            self.stopped(number, start.place.host, Stopper::Other);
        }
        Ok(())
    }

    /// Handles the start of a stopped version with all its writes. Returns `None` for any other start.
    fn resume(&mut self, number: usize, start: &Start) -> Result<Option<Arrival>, String> {
        let (vm, place) = (&mut self.vms[number], start.place);
        let is_it = |version: &Version| version.runs_on.is_none() && vm.moments[version.head].disks == start.disks;
        let Some(index) = vm.versions.iter().rposition(is_it) else { return Ok(None) };
        let before = vm.versions[index].clone();
        let head = before.head;
        let version = Version { site: place.site, runs_on: Some(place.host), needs_restart: false, ..before };
        let is_late = |before: Option<Duration>| before.is_some_and(|time| vm.moments[head].since > time);
        let is_failover = |permit: &Permit| matches!(*permit, Permit::Failover { site, before } if site == place.site && !is_late(before));
        let is_old_copy = index + 1 < vm.versions.len();
        if (before.site != place.site || is_old_copy) && start.may_be_failed_over && vm.permits.iter().any(is_failover)
        {
            // This is a failover from a point that happens to equal that version.
            return Ok(None);
        }
        let replaces_production =
            before.site != place.site && vm.versions.last().is_some_and(|counts| counts.site == place.site);
        // A restore or a restart may start from a point that happens to equal the other version.
        let goes_back =
            vm.permits.iter().any(|permit| matches!(permit, Permit::Restore { .. } | Permit::Restart { .. }));
        if replaces_production && !vm.is_rejected && !goes_back {
            return Err(format!("an outdated version of {} replaces production, although nobody chose it", vm.name));
        }
        vm.versions.remove(index);
        if before.site != place.site {
            vm.left.push(Left { site: before.site, head: before.head });
            let twin = vm.versions.iter().find(|other| other.site == place.site && other.runs_on.is_some());
            if twin.is_some() && start.could_know {
                return Err(format!("{} runs twice: it has come to a site where its old copy runs", vm.name));
            }
            vm.pass_to(version, start.at);
            return Ok(Some(Arrival::Moved));
        }
        if index < vm.versions.len() {
            return Self::start_old_copy(vm, version, start).map(Some);
        }
        if vm.permits.contains(&Permit::Restart { site: place.site }) {
            // The point happens to contain all writes, but the lost host still has an old copy.
            vm.left.push(Left { site: place.site, head });
        }
        vm.versions.push(version);
        Ok(Some(Arrival::Resumed))
    }

    fn start_old_copy(vm: &mut Vm, version: Version, start: &Start) -> Result<Arrival, String> {
        if vm.permits.contains(&Permit::Return) {
            vm.pass_to(version, start.at);
            return Ok(Arrival::Returned);
        }
        if start.could_know {
            return Err(format!("an old copy of {} starts, although its host could know: it runs twice", vm.name));
        }
        vm.versions.insert(0, version);
        Ok(Arrival::Uninformed)
    }

    /// A start from a point, if a command allows it.
    fn set_back(&mut self, number: usize, start: &Start) -> Result<Option<Arrival>, String> {
        let (vm, Start { place, disks, at, .. }) = (&self.vms[number], start);
        let time_of = |permit: &Permit| match *permit {
            Permit::Failover { site, before } => (site == place.site && start.may_be_failed_over).then_some(before),
            Permit::Restore { before } => Some(before),
            Permit::Restart { site } => {
                (site == place.site && start.may_be_failed_over && vm.has_led_to_its_end(site, disks)).then_some(None)
            }
            Permit::Return => None,
        };
        let mut permits = vm.permits.iter().rev().filter_map(|permit| Some((*permit, time_of(permit)?))).peekable();
        let Some(moment) = vm.moment_of(disks).filter(|_| permits.peek().is_some()) else { return Ok(None) };
        let of_point = disks.iter().filter(|(target, _)| content_of(&moment.disks, target).is_some());
        let newest = of_point.filter_map(|(_, content)| content.last()).max().map(|last| self.writes[last - 1].at);
        let is_in_time = |before: Duration| newest.is_none_or(|newest| newest <= before + self.tolerance);
        let Some((by, _)) = permits.find(|(_, before)| before.is_none_or(is_in_time)) else {
            return Err(format!("{} has a write of {newest:?}, later than the time of {:?}", vm.name, vm.permits));
        };
        let is_lost = |version: &&Version| !matches!(by, Permit::Restart { site } if site != version.site);
        let missing = vm
            .versions
            .iter()
            .filter(is_lost)
            .map(|version| self.first_missing(&vm.moments[version.head].disks, disks));
        let lost_since = missing.map(|at| at.unwrap_or(Duration::MAX)).max().filter(|at| *at != Duration::MAX);
        let vm = &mut self.vms[number];
        if vm.versions.iter().any(|version| version.site == place.site && version.runs_on.is_some() && start.could_know)
        {
            return Err(format!("{} runs twice: it starts from a point while it runs at the same site", vm.name));
        }
        let mut replaced = None;
        if let Permit::Restore { before } = by {
            let ended = vm.versions.iter().rposition(|version| version.runs_on.is_none() && version.site == place.site);
            let ended = ended.map(|index| vm.versions.remove(index));
            replaced = ended.map(|version| vm.moments[version.head].disks.clone());
            replaced.iter().try_for_each(|had| vm.judge_restore(had, start, before, self.tolerance))?;
            let is_back = |write: &&usize| replaced.iter().flat_map(Disks::values).all(|had| !had.contains(write));
            disks.values().flatten().filter(is_back).for_each(|write| self.writes[write - 1].back_at = *at);
        }
        let head = vm.add_moment(disks.clone(), *at);
        vm.is_rejected = false;
        vm.pass_to(Version { site: place.site, head, runs_on: Some(place.host), needs_restart: false }, *at);
        vm.permits.retain(|permit| *permit != by && (*permit != Permit::Return || replaced.is_some()));
        Ok(Some(Arrival::SetBack { by, lost_since, replaced }))
    }

    /// Checks the loss of a write made at `lost_since` against the announcement that the VM starts as of `instant`.
    pub fn check_loss(&self, vm: usize, lost_since: Duration, instant: Duration) -> Result<(), String> {
        if lost_since + self.tolerance >= instant {
            return Ok(());
        }
        Err(format!("{} lacks a write of {lost_since:?}, but was announced as of {instant:?}", self.vms[vm].name))
    }
}
