//! The hypervisors of a simulation. They behave as libvirt does with Landfall's hook, which `tests/contract` checks.
//!
//! This file has the hosts and their guests, `admin_actions` what an admin does to them, and `service` what an agent
//! may request. Hosts may differ in their `equipment`. The ledger records each stop and write, and `start_checks`
//! checks each start.

mod admin_actions;
mod definition;
pub mod equipment;
pub mod images;
mod instants;
pub mod service;
pub mod start_checks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::time::Duration;

pub use definition::Definition;
use landfall_kit::ledger::{self, Arrival, Disks, Ledger, Stopper};
use landfall_kit::sim::SeededRandom;
use landfall_proto::id::VmId;
use landfall_vm::service::VmRole;
use tokio::time::{Instant, sleep};

/// How often each guest decides whether it writes.
const GUEST_STEP: Duration = Duration::from_secs(1);

/// A VM's definition and state on one host.
#[derive(Clone, Debug)]
pub struct Domain {
    pub definition: Definition,
    pub role: VmRole,
    /// The folder of the failover or test that it was defined for.
    pub run_folder: Option<PathBuf>,
    pub is_running: bool,
    /// Whether it has ever started on this host.
    has_run: bool,
    /// Changes with each start and stop.
    pub run: u64,
    /// The content of its disks when its memory was saved. `None` if it has no saved memory.
    pub saved_with: Option<Disks>,
    /// Whether it is off because it has migrated away.
    pub has_migrated: bool,
    /// When a pending shutdown will complete, and who requested it.
    pub shutdown: Option<(Duration, Stopper)>,
}

impl Domain {
    fn new(definition: Definition, role: VmRole, run: u64) -> Self {
        Self {
            definition,
            role,
            run_folder: None,
            is_running: false,
            has_run: false,
            run,
            saved_with: None,
            has_migrated: false,
            shutdown: None,
        }
    }
}

#[derive(Debug, Default)]
pub struct Host {
    pub name: String,
    pub site: usize,
    /// The root directory of the host's local files.
    pub root: PathBuf,
    /// The folder of its VMs' images.
    pub images: PathBuf,
    /// Whether the hosts of its site see each other's files.
    pub shares_storage: bool,
    pub equipment: equipment::Equipment,
    /// The VMs whose preflight check it has run.
    tried: BTreeSet<VmId>,
    pub is_on: bool,
    pub boots: u64,
    /// When it last booted, unless that was long ago.
    pub booted_at: Option<Instant>,
    /// The starts and stops that libvirt's hook has recorded: the VM, whether it started, the boot, its uptime, and when.
    run_events: Vec<(VmId, bool, u64, Duration, Instant)>,
    /// Counts the runs of its agent. The service answers only the current one.
    pub agent_life: u64,
    pub is_service_down: bool,
    /// Whether its VM service answers, but is still waiting for libvirt's first list of VMs.
    pub awaits_vm_list: bool,
    pub is_storage_full: bool,
    /// Whether a search for the files in use waits after reading the definitions, as it does for a hung mount.
    pub holds_file_searches: bool,
    /// Whether a search for the files in use fails, as it does while libvirt restarts.
    pub fails_file_searches: bool,
    /// Whether it cannot bar or unbar a VM, as when its system disk is full.
    pub fails_locks: bool,
    /// Whether a search has had to wait.
    pub has_held_file_search: bool,
    /// While true, its guests do not finish shutting down.
    pub holds_shutdowns: bool,
    /// Whether its guests write only when they start or shut down.
    pub are_guests_idle: bool,
    /// Since when its agent has been reachable by the other agents of its site.
    pub answers_since: Option<Duration>,
    /// The VMs whose move to another site this host has had enough time to learn of.
    pub could_know: BTreeSet<usize>,
    pub domains: BTreeMap<VmId, Domain>,
    locked: BTreeSet<VmId>,
    /// The VMs that are off only because they are locked.
    stopped_for_lock: BTreeSet<VmId>,
    reserved: BTreeMap<VmId, Vec<PathBuf>>,
    instants: BTreeMap<u64, instants::Held>,
}

impl Host {
    pub fn storage(&self) -> PathBuf {
        self.root.join("replicas")
    }

    /// The folder of its VM service.
    pub fn vm_path(&self) -> PathBuf {
        self.root.join("vms")
    }

    fn uptime(&self, begun: Instant) -> Duration {
        self.booted_at.map_or(begun.elapsed() + Duration::from_secs(3600), |at| at.elapsed())
    }

    pub fn sees(&self, path: &Path) -> bool {
        path.exists() && (self.shares_storage || path.starts_with(&self.root))
    }

    /// As if libvirt no longer ran the hook.
    pub fn lose_bars(&mut self) {
        self.locked.clear();
    }

    /// Blocks `vm` from starting, as after a failover that the site has forgotten.
    pub fn add_bar(&mut self, vm: VmId) {
        self.locked.insert(vm);
    }

    pub fn bars(&self, vm: VmId) -> bool {
        self.locked.contains(&vm)
    }

    /// Blocks every start from `image`, as a failback of `vm` does before it writes.
    pub fn add_reservation(&mut self, vm: VmId, image: PathBuf) {
        self.reserved.entry(vm).or_default().push(image);
    }

    pub fn has_reserved(&self, vm: VmId) -> bool {
        self.reserved.contains_key(&vm)
    }

    pub fn runs(&self, vm: VmId) -> bool {
        self.domains.get(&vm).is_some_and(|domain| domain.is_running)
    }
}

/// A start that the history has not checked yet.
#[derive(Clone, Debug)]
pub struct Started {
    pub vm: usize,
    pub host: usize,
    pub arrival: Arrival,
}

/// All hosts of all sites.
pub struct Hypervisors {
    pub hosts: Vec<Host>,
    pub ledger: Ledger,
    /// The VMs that admins have created, in the ledger's order.
    pub vms: Vec<(VmId, String)>,
    pub started: Vec<Started>,
    pub needs: BTreeMap<VmId, equipment::Needs>,
    /// The expectations for each VM's next start, by its index in the ledger.
    pub expected: BTreeMap<usize, start_checks::Expected>,
    /// Whether an operator has allowed memory overcommit.
    pub may_overcommit: bool,
    /// The hosts to which a planned command has moved a VM although they lack its network.
    pub moved_unconnected: BTreeSet<usize>,
    /// The VMs for which an agent has requested all blocks instead of only the changed ones.
    pub read_whole: BTreeSet<VmId>,
    /// The VM that an operator is stopping with a Landfall command.
    pub stopping: Option<VmId>,
    /// The images whose storage has failed. Their guests hang.
    damaged: BTreeSet<PathBuf>,
    /// The rules that were broken.
    pub faults: Vec<String>,
    /// The event log, printed when a test fails.
    pub steps: Vec<String>,
    begun: Instant,
    random: SeededRandom,
    counter: u64,
}

/// A handle to the hypervisors.
#[derive(Clone)]
pub struct Shared(Arc<Mutex<Hypervisors>>);

impl Shared {
    /// Powers on the `hosts` and runs their guests.
    pub fn new(seed: u64, mut hosts: Vec<Host>) -> Self {
        for host in &mut hosts {
            for folder in [&host.images, &host.storage(), &host.vm_path()] {
                std::fs::create_dir_all(folder).unwrap();
            }
            host.is_on = true;
        }
        let shared = Self(Arc::new(Mutex::new(Hypervisors {
            hosts,
            ledger: Ledger::default(),
            vms: Vec::new(),
            started: Vec::new(),
            needs: BTreeMap::new(),
            expected: BTreeMap::new(),
            may_overcommit: false,
            moved_unconnected: BTreeSet::new(),
            read_whole: BTreeSet::new(),
            stopping: None,
            damaged: BTreeSet::new(),
            faults: Vec::new(),
            steps: Vec::new(),
            begun: Instant::now(),
            random: SeededRandom::named(seed, "guests"),
            counter: 0,
        })));
        let guests = shared.clone();
        tokio::spawn(async move {
            loop {
                sleep(GUEST_STEP).await;
                guests.lock().let_guests_run();
            }
        });
        shared
    }

    pub fn lock(&self) -> MutexGuard<'_, Hypervisors> {
        match self.0.try_lock() {
            Ok(hypervisors) => hypervisors,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => panic!("only one thread runs at a time, so this one has the lock already"),
        }
    }
}

impl Hypervisors {
    pub fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    pub fn record(&mut self, step: &str) {
        self.steps.push(format!("{:7.1} s  {step}", self.now().as_secs_f64()));
    }

    /// Records that a rule is broken.
    pub fn fault(&mut self, fault: String) {
        self.record(&format!("FAULT: {fault}"));
        self.faults.push(fault);
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Returns a VM's index in the ledger. Returns `None` for a test VM, and for any VM once a rule has been violated.
    fn number(&self, vm: VmId) -> Option<usize> {
        self.vms.iter().position(|(id, _)| *id == vm).filter(|_| self.faults.is_empty())
    }

    /// The hosts that run `vm`.
    pub fn running(&self, vm: VmId) -> Vec<usize> {
        (0..self.hosts.len()).filter(|host| self.hosts[*host].runs(vm)).collect()
    }

    /// A host on which a VM has one of the disks of `definition` open.
    fn user_of(&self, definition: &Definition) -> Option<usize> {
        let uses = |other: &Domain| other.definition.disks.values().any(|path| definition.has(path));
        self.hosts.iter().position(|host| host.domains.values().any(|other| other.is_running && uses(other)))
    }

    /// Returns the hook's error if it blocks the start on `host`.
    fn ask_hook(&self, host: usize, definition: &Definition) -> Result<(), String> {
        let host = &self.hosts[host];
        if host.locked.contains(&definition.id) {
            return Err("it is barred".to_owned());
        }
        match host.reserved.values().flatten().any(|path| definition.has(path)) {
            true => Err("an image of it is half written".to_owned()),
            false => Ok(()),
        }
    }

    /// As `virsh start`.
    pub fn start(&mut self, host: usize, vm: VmId) -> Result<(), String> {
        let domain = self.hosts[host].domains.get(&vm).ok_or("it is not defined")?.clone();
        if domain.is_running || domain.role == VmRole::Replica {
            return Err("it runs already, or is a replica".to_owned());
        }
        self.ask_hook(host, &domain.definition)?;
        self.ask_qemu(host, vm)?;
        if !domain.definition.disks.values().all(|path| self.hosts[host].sees(path) && !self.damaged.contains(path)) {
            return Err("an image is missing".to_owned());
        }
        if self.user_of(&domain.definition).is_some() {
            return Err("another QEMU has locked its image".to_owned());
        }
        let run = self.next_number();
        self.hosts[host].domains.insert(
            vm,
            Domain { is_running: true, has_run: true, saved_with: None, has_migrated: false, run, ..domain.clone() },
        );
        self.run_hook(host, vm, true);
        if domain.saved_with.as_ref().is_some_and(|disks| domain.definition.read().as_ref() != Ok(disks)) {
            self.fault(format!("the saved memory of {} is resumed on other disks", domain.definition.name));
        }
        // A careful admin who starts it on another host discards the memory that was saved of it.
        let others = self.hosts.iter_mut().filter_map(|other| other.domains.get_mut(&vm));
        for other in
            others.filter(|other| domain.role == VmRole::Primary && other.definition.disks == domain.definition.disks)
        {
            other.saved_with = None;
        }
        if let Err(fault) = domain.definition.read().and_then(|disks| self.judge_start(host, &domain, disks)) {
            self.fault(format!("on {}: {fault}", self.hosts[host].name));
        }
        self.write(host, vm);
        Ok(())
    }

    /// Whether the agent of `host` has been reachable for long enough that the other agents have noticed.
    pub fn has_answered(&self, host: usize) -> bool {
        self.hosts[host].answers_since.is_some_and(|since| self.now() >= since + Duration::from_secs(15))
    }

    fn run_hook(&mut self, host: usize, vm: VmId, is_start: bool) {
        let host = &mut self.hosts[host];
        host.run_events.push((vm, is_start, host.boots, host.uptime(self.begun), Instant::now()));
    }

    /// Powers off a VM immediately.
    fn switch_off(&mut self, host: usize, vm: VmId, by: Stopper) {
        let run = self.next_number();
        let Some(domain) = self.hosts[host].domains.get_mut(&vm).filter(|domain| domain.is_running) else { return };
        (domain.is_running, domain.shutdown, domain.run) = (false, None, run);
        let definition = domain.definition.clone();
        self.run_hook(host, vm, false);
        let Some(number) = self.number(vm) else { return };
        self.record(&format!("    {} stops on {}: {by:?}", definition.name, self.hosts[host].name));
        let wrote = self.ledger.disks_on(number, host).clone();
        self.ledger.stopped(number, host, by);
        match definition.read() {
            Ok(disks) if disks == wrote => {}
            _ if self.damaged.iter().any(|path| definition.has(path)) => {}
            found => self.fault(format!(
                "{} does not read what it wrote: {:?}",
                definition.name,
                found.as_ref().map(ledger::shown)
            )),
        }
    }

    /// Presses the power button. The guest takes a few seconds.
    fn ask_to_shut_down(&mut self, host: usize, vm: VmId) {
        let by = if self.stopping == Some(vm) { Stopper::Other } else { Stopper::Landfall };
        let done_at = self.now() + GUEST_STEP * self.random.below(4) as u32;
        if let Some(domain) = self.hosts[host].domains.get_mut(&vm).filter(|domain| domain.is_running) {
            domain.shutdown.get_or_insert((done_at, by));
        }
    }

    fn let_guests_run(&mut self) {
        for host in 0..self.hosts.len() {
            let domains = self.hosts[host].domains.iter().filter(|(_, domain)| domain.is_running);
            for (vm, shutdown) in domains.map(|(vm, domain)| (*vm, domain.shutdown)).collect::<Vec<_>>() {
                let shutdown =
                    shutdown.filter(|(done_at, _)| *done_at <= self.now() && !self.hosts[host].holds_shutdowns);
                if shutdown.is_some() || (self.random.below(3) == 0 && !self.hosts[host].are_guests_idle) {
                    self.write(host, vm);
                }
                shutdown.into_iter().for_each(|(_, by)| self.switch_off(host, vm, by));
            }
        }
    }

    /// The guest writes a block to one of its disks, unless that storage is full.
    fn write(&mut self, host: usize, vm: VmId) {
        let (domain, now) = (&self.hosts[host].domains[&vm], self.now());
        let disks = &domain.definition.disks;
        let (target, path) = disks
            .iter()
            .nth(self.random.below(disks.len()))
            .map(|(target, path)| (target.clone(), path.clone()))
            .unwrap();
        if self.hosts.iter().any(|host| host.is_storage_full && path.starts_with(host.storage())) {
            return;
        }
        if self.damaged.iter().any(|path| domain.definition.has(path)) {
            return;
        }
        if domain.role == VmRole::Test {
            let content = images::read(&path).ok().filter(|content| !content.contains(&images::FOREIGN));
            return content.into_iter().for_each(|content| images::write(&path, content.len(), images::FOREIGN, now));
        }
        let Some(number) = self.number(vm) else { return };
        if !path.exists() {
            return self.fault(format!("{} is gone, although a VM runs from it", path.display()));
        }
        let next = self.ledger.next_write();
        let disk = images::name(&path, &target).unwrap_or_default();
        let Some(content) = self.ledger.disks_on(number, host).get(&disk) else {
            return self.fault(format!("{} has become another disk while a VM runs from it", path.display()));
        };
        if images::has_space(content) {
            images::write(&path, content.len(), next, now);
            self.ledger.wrote(number, host, &disk, now);
        }
    }
}
