//! Random histories of two sites: no write is lost, whichever commands run, processes die or disks fill up.
//!
//! `commands` has the commands, `changes` the changes outside Landfall, and `outages` the long scenarios. The kit's
//! ledger is checked after each step: `observation` reports the running VMs to it, and `permits` what the commands
//! allow. `file_checks` checks the files. A seed fixes the random choices, but not how far an agent gets before it is
//! killed.

mod changes;
mod commands;
mod file_checks;
pub mod files;
mod observation;
mod outages;
mod permits;
mod rewind;
mod second_disk;
mod storage;
mod vm;
mod world;

use std::collections::BTreeMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use landfall_kit::ledger::{Disks, Ledger};
use landfall_kit::process::{Cluster, Node, eventually};
use landfall_kit::rounds;
use landfall_kit::sim::SeededRandom;

use crate::machine::uuid;
use crate::stage::LONG;
use file_checks::{File, Own};
use outages::OUTAGES;
use storage::Storage;
use vm::Vm;
use world::{Phases, World};

/// The steps of a history. It continues for up to twice as many until a VM has changed its site.
const STEPS: usize = 20;
/// The number of steps in the short form.
const FEW_STEPS: usize = 6;
/// How long a step waits for its effect. Some operations correctly never finish, as while a site is lost.
const PATIENCE: Duration = Duration::from_secs(25);
/// The allowed difference between the wall clock and the history's clock.
const TOLERANCE: Duration = Duration::from_millis(100);

struct History<'a> {
    world: &'a World,
    ledger: Ledger,
    /// In the ledger's order.
    vms: Vec<Vm>,
    own: BTreeMap<File, Own>,
    /// The images in replica storage that contained writes which are on no disk. They are searched first.
    useful_images: Vec<File>,
    /// Whether a failback may be in progress.
    is_homecoming: bool,
    /// How often a VM has changed its site.
    arrivals: usize,
    /// When the last injected failure ended.
    repaired_at: Duration,
    storage: Storage<'a>,
    random: SeededRandom,
    /// Chooses disk types and extra steps. It is separate so that these choices do not affect a seed's commands.
    second_random: SeededRandom,
    /// Whether the history is long enough to include Ceph and outages.
    is_whole: bool,
    /// The state after the last step.
    phases: Phases,
    /// For each site that is lost, the hosts and VMs that ran there.
    lost: [Option<Vec<(usize, String)>>; 2],
    seed: u64,
    steps: Vec<String>,
    begun: Instant,
    /// The start of the history in wall-clock time.
    begun_on: Duration,
}

impl<'a> History<'a> {
    fn new(world: &'a World, seed: u64, is_whole: bool) -> Self {
        let mut ledger = Ledger::default();
        ledger.tolerance = TOLERANCE;
        Self {
            world,
            ledger,
            vms: Vec::new(),
            own: BTreeMap::new(),
            useful_images: Vec::new(),
            is_homecoming: false,
            arrivals: 0,
            repaired_at: Duration::ZERO,
            random: SeededRandom::new(seed ^ ((world.hosts().len() as u64 - 2) << 48)),
            second_random: SeededRandom::named(seed, "aside"),
            storage: Storage::default(),
            is_whole,
            phases: Phases::default(),
            lost: [None, None],
            seed,
            steps: Vec::new(),
            begun: Instant::now(),
            begun_on: UNIX_EPOCH.elapsed().unwrap(),
        }
    }
}

impl Drop for History<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("\n=== LANDFALL_SEED={} has taken these steps\n{}", self.seed, self.steps.join("\n"));
            eprintln!("=== the VMs, and the files of replicas\n{:#?}\n{}", self.phases, self.world.listing());
            self.world.panics().iter().for_each(|panic| eprintln!("=== an agent has panicked\n{panic}"));
        }
    }
}

impl History<'_> {
    fn aside(&self, bound: usize) -> usize {
        self.second_random.below(bound)
    }

    fn record(&mut self, step: &str) {
        let line = format!("{:4} s  {step}", self.now().as_secs());
        println!("{line}");
        self.steps.push(line);
    }

    fn up(&self) -> [bool; 2] {
        self.lost.each_ref().map(Option::is_none)
    }

    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn living(&self) -> impl Iterator<Item = (usize, &Vm)> {
        self.vms.iter().enumerate().filter(|(_, vm)| !vm.is_deleted)
    }

    /// Waits until no run or failover is in progress, or until the timeout.
    fn wait_until_idle(&mut self) {
        let until = Instant::now() + PATIENCE;
        let is_at_rest = loop {
            let is_at_rest = self.world.is_at_rest(self.up());
            if is_at_rest || Instant::now() > until || self.up().contains(&false) {
                break is_at_rest;
            }
            std::thread::sleep(Duration::from_millis(300));
        };
        self.check();
        if is_at_rest {
            self.end_permits();
        } else {
            let status = |cluster: &Cluster| cluster.first().call(["site", "status", "last"]).stdout;
            self.record(&format!("  not at rest\n{}", self.world.clusters.each_ref().map(status).concat()));
        }
    }

    /// Waits until the site of `there` has a point with all writes of a VM that `side` replicates.
    fn has_point(&self, number: usize, side: usize, there: &Node) {
        let name = &self.vms[number].name;
        let wanted = self.ledger.disks(number);
        let here = self.world.clusters[side].first();
        eventually(LONG, &format!("a point of {name} with {wanted:?}"), || {
            let found = files::exported(there, name, &[]);
            let has_all = |found: &Disks| wanted.iter().all(|(target, content)| found.get(target) == Some(content));
            if found.as_ref().is_ok_and(has_all) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(400));
            Err(format!("it has {found:?}\n{}", here.call(["vm", "show", &uuid(name)]).stdout))
        });
    }

    /// The site that replicates the authoritative version. A stopped VM may have moved there without starting.
    fn sender(&self, vm: &Vm) -> Option<usize> {
        let sends = |side: &usize| [*side, 1 - side].map(|at| self.phases.of(at, &vm.name)) == ["sending", "receiving"];
        let has_it = |side: &usize| *side == vm.keeper || vm.running.iter().all(Option::is_none) && !vm.may_fork();
        (0..2).filter(sends).filter(has_it).find(|side| !vm.is_deleted && vm.gone_at != Some(*side))
    }

    /// Waits until each replicated VM has a point with all of its writes.
    fn arrive(&mut self) {
        for number in 0..self.vms.len() {
            let Some(side) = self.sender(&self.vms[number]) else { continue };
            let name = self.vms[number].name.clone();
            let [here, there] = [side, 1 - side].map(|side| self.world.clusters[side].first());
            [here, there].iter().for_each(|node| _ = node.call(["vm", "resume", &uuid(&name)]));
            self.has_point(number, side, there);
            self.vms[number].complete_at = Some(self.now());
            self.record(&format!("all that {name} wrote has arrived"));
        }
    }

    /// Waits until each VM that Landfall has stopped runs again.
    fn wait_for_restarts(&mut self) {
        eventually(LONG, "each VM that Landfall has stopped to start", || {
            let owed = self.ledger.owed_a_start().join(", ");
            if owed.is_empty() {
                return Ok(());
            }
            self.wait_until_idle();
            Err(format!("{owed} is off, although no person has stopped it"))
        });
    }

    fn step(&mut self) {
        self.write();
        if self.random.one_in(4) {
            self.arrive();
        }
        if self.is_whole && self.aside(4) == 0 {
            self.remove_points();
        }
        if self.is_whole && self.aside(5) == 0 {
            self.rewind();
        }
        while !(if self.random.one_in(3) { self.change() } else { self.command() }) {}
        self.wait_until_idle();
    }
}

fn history(seed: u64, hosts: &[&str], steps: usize) {
    let is_whole = steps == STEPS;
    let world = World::of(hosts, is_whole);
    let mut history = History::new(&world, seed, is_whole);
    history.record(&format!("LANDFALL_SEED={seed} on {hosts:?}"));
    // Without a rewind journal, change sets are applied differently.
    let has_journal = !seed.is_multiple_of(4);
    for side in (0..2).filter(|_| has_journal) {
        world.clusters[side].first().cli(["settings", "set", "rewind=8h"]);
    }
    for _ in 0..2 {
        history.create(0, None, true);
    }
    history.check();
    history.write();
    history.arrive();
    assert!(!has_journal || (0..3).any(|_| history.rewind()), "no restore succeeds");
    // Consecutive seeds start with each outage in turn, and then with no outage.
    let first = seed as usize % (OUTAGES.len() + 1);
    let mut outages = OUTAGES.into_iter().cycle().skip(first).take(OUTAGES.len());
    for step in 0..2 * steps {
        if is_whole
            && step < steps
            && (if step == 0 { first < OUTAGES.len() } else { history.aside(4) == 0 && history.is_calm() })
            && let Some(outage) = outages.next()
        {
            history.go_through(outage);
        }
        if step < steps || history.arrivals == 0 {
            history.step();
        }
        // Do this late, because it rules out failback for the rest of the history.
        if (2 * FEW_STEPS..steps).contains(&step) && history.random.one_in(6) {
            history.adopt();
        }
    }
    // Fail back what has failed over, so that most histories write to the original images.
    (0..2).for_each(|side| _ = history.revive(side));
    for side in [1, 0] {
        history.wait_until_idle();
        history.write();
        history.type_at(side, "site failback --yes", None);
    }
    history.wait_until_idle();
    history.wait_for_restarts();
    history.arrive();
    history.record(&format!("the end: VMs have changed their site {} times", history.arrivals));
}

/// Runs the start of the history `short`, or `long` complete histories in the long form, or that of `LANDFALL_SEED`.
fn histories(test: &str, hosts: &[&str], short: u64, long: u64) {
    if !crate::can_run(test) {
        return;
    }
    if rounds(0, long) == 0 && std::env::var_os("LANDFALL_SEED").is_none() {
        return history(short, hosts, FEW_STEPS);
    }
    let first = landfall_kit::seed();
    (first..first + rounds(1, long)).for_each(|seed| history(seed, hosts, STEPS));
}

#[test]
fn random_operations_lose_no_write_with_one_host_per_site() {
    histories("random histories with one host a site", &["p1", "r1"], 1, 75);
}

#[test]
fn random_operations_lose_no_write_with_two_hosts_per_site() {
    histories("random histories with two hosts a site", &["p1", "p2", "r1", "r2"], 12, 25);
}
