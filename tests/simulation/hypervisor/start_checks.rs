//! Checks each VM start against the ledger, the host's resources, and the operator's commands.

use std::time::Duration;

use landfall_kit::ledger::{self, Arrival, Disks, Permit, Place, Start, Stopper};
use landfall_proto::id::VmId;
use landfall_vm::service::VmRole;

use super::{Domain, Hypervisors, Started, images};

/// A complete recovery point that a host had when a command was run.
#[derive(Clone, Debug)]
pub struct Reachable {
    pub host: usize,
    pub disks: Disks,
    pub at: Duration,
}

/// The expectations for the next start of a VM.
#[derive(Clone, Debug, Default)]
pub struct Expected {
    /// The points that the command which restarts the VM after a loss could reach. Empty if the operator chose a point.
    pub reachable: Option<Vec<Reachable>>,
    pub is_stopped_on_purpose: bool,
    /// The host on which the VM last ran.
    pub(super) host: Option<usize>,
}

impl Hypervisors {
    /// Starts a VM at an agent's request.
    pub(super) fn start_for_landfall(&mut self, host: usize, vm: VmId) -> Result<(), String> {
        let Some(number) = self.number(vm) else { return self.start(host, vm) };
        let expected = self.expected.entry(number).or_default().clone();
        let what = format!("{} on {}", self.vms[number].1, self.hosts[host].name);
        if expected.is_stopped_on_purpose {
            self.fault(format!("Landfall starts {what}, although a person has stopped it"));
        }
        if self.ledger.is_moving(number) && expected.host != Some(host) {
            if self.lacks_firmware(host, vm) {
                self.fault(format!("a planned command starts {what}, which fails its preflight check"));
            } else if self.lacks_memory(host, vm) && !self.may_overcommit {
                self.fault(format!("a planned command starts {what}, without enough memory"));
            } else if self.lacks_network(host, vm) && !expected.host.is_some_and(|last| self.lacks_network(last, vm)) {
                self.moved_unconnected.insert(host);
            }
        }
        self.start(host, vm)
    }

    /// Checks that the VM starts from the newest point on the hosts that have been reachable since the command.
    fn check_newest(&self, vm: usize, site: usize, disks: &Disks) -> Result<(), String> {
        let counts = |point: &&Reachable| {
            let host = &self.hosts[point.host];
            host.site == site && host.answers_since.is_some_and(|since| since <= point.at)
        };
        let points = self.expected.get(&vm).and_then(|expected| expected.reachable.as_ref());
        points.into_iter().flatten().filter(counts).try_for_each(|point| {
            let checked = self.ledger.check_newest(vm, disks, &point.disks);
            checked.map_err(|fault| format!("{fault}: {}", self.hosts[point.host].name))
        })
    }

    pub(super) fn judge_start(&mut self, host: usize, domain: &Domain, mut disks: Disks) -> Result<(), String> {
        let name = &domain.definition.name;
        let Some(vm) = self.number(domain.definition.id) else {
            let tested = self.vms.iter().position(|(_, tested)| name.starts_with(tested));
            disks.values_mut().for_each(|content| _ = content.remove(&images::FOREIGN));
            return tested.map_or(Ok(()), |vm| self.ledger.time_of(vm, &disks).map(drop));
        };
        let place = Place { site: self.hosts[host].site, host };
        // When Landfall starts a failed-over VM, an old copy may still be running on another host of the site.
        let others = self.running(domain.definition.id).into_iter().filter(|other| *other != host);
        let twin = others.into_iter().find(|other| self.hosts[*other].site == place.site);
        let could_know = match twin.filter(|_| domain.role == VmRole::FailedOver) {
            Some(twin) => self.has_answered(twin) && (self.has_answered(host) || !domain.has_run),
            None => self.hosts[host].could_know.contains(&vm),
        };
        let content = ledger::shown(&disks);
        let newest = self.check_newest(vm, place.site, &disks);
        let arrival = self.ledger.started(
            vm,
            &Start { place, disks, at: self.now(), could_know, may_be_failed_over: domain.role == VmRole::FailedOver },
        )?;
        let how = format!("{arrival:?}");
        let how = how.split(", replaced").next().unwrap_or_default();
        self.record(&format!("    {name} starts on {} with {content}: {how}", self.hosts[host].name));
        if matches!(arrival, Arrival::SetBack { by: Permit::Failover { .. } | Permit::Restart { .. }, .. }) {
            newest?;
        }
        if arrival != Arrival::Uninformed {
            self.expected.insert(vm, Expected { host: Some(host), ..Expected::default() });
            self.hosts.iter_mut().filter(|other| other.site == place.site).for_each(|other| {
                let has_old_definition = other
                    .domains
                    .get(&domain.definition.id)
                    .is_some_and(|own| own.role == VmRole::Primary && own.definition.disks != domain.definition.disks);
                if !has_old_definition {
                    other.could_know.remove(&vm);
                }
            });
        }
        if matches!(arrival, Arrival::SetBack { by: Permit::Failover { .. }, .. }) {
            // An earlier failover may have been cancelled since.
            self.hosts
                .iter_mut()
                .filter(|other| other.site != place.site)
                .for_each(|other| _ = other.could_know.remove(&vm));
        }
        self.started.push(Started { vm, host, arrival });
        Ok(())
    }

    /// A restore has written the disks of `vm` on `host`. If the VM has stayed off, the ledger has seen no start.
    pub fn restored(&mut self, host: usize, vm: VmId) {
        let domain = self.hosts[host].domains.get(&vm).filter(|domain| domain.role == VmRole::Primary);
        let Some((number, disks)) = self.number(vm).zip(domain.and_then(|domain| domain.definition.read().ok())) else {
            return;
        };
        let place = Place { site: self.hosts[host].site, host };
        let start = Start { place, disks, at: self.now(), could_know: false, may_be_failed_over: false };
        if let Err(fault) = self.ledger.restored_while_off(number, &start) {
            self.fault(fault);
        }
    }

    /// An operator keeps the failed-over `vm` off on `host`. If it has never started there, the ledger has not seen it
    /// arrive.
    pub fn kept_off(&mut self, host: usize, vm: VmId) {
        let domain = self.hosts[host].domains.get(&vm).filter(|one| one.role == VmRole::FailedOver && !one.has_run);
        let Some((number, disks)) = self.number(vm).zip(domain.and_then(|domain| domain.definition.read().ok())) else {
            return;
        };
        let place = Place { site: self.hosts[host].site, host };
        if self.ledger.counts_at(number).0 != place.site {
            let start = Start { place, disks, at: self.now(), could_know: false, may_be_failed_over: true };
            match self.ledger.started(number, &start) {
                Ok(_) => self.ledger.stopped(number, host, Stopper::Other),
                Err(fault) => self.fault(fault),
            }
        }
    }

    /// A failover has made `vm` a primary on `host`. If it has stayed off, the ledger has seen no start there.
    pub(super) fn adopted(&mut self, host: usize, vm: VmId) {
        let (domain, site, now) = (&self.hosts[host].domains[&vm], self.hosts[host].site, self.now());
        if let Some((number, disks)) = self.number(vm).zip(domain.definition.read().ok()) {
            self.ledger.arrived_off(number, site, &disks, now);
        }
    }
}
