//! Random histories of two sites: whatever is typed, built, killed or filled up, no write of a VM is lost.
//!
//! `verbs` has the commands, `changes` what is done beside Landfall, `outages` the long stories, and `ledger` judges after
//! each step. A seed fixes what is drawn; how far an agent has come when it is killed is left to the machine.

mod changes;
pub mod files;
mod ledger;
mod outages;
mod rewinding;
mod storage;
mod verbs;
mod world;

use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Node, eventually};
use landfall_kit::rounds;
use landfall_kit::sim::SeededRandom;

use crate::machine::{path, uuid};
use crate::stage::LONG;
use ledger::{Disks, Ledger, Vm};
use outages::OUTAGES;
use storage::Storage;
use world::{Phases, World};

/// The steps of a history. It goes on for up to twice as many until a VM has changed its site.
const STEPS: usize = 20;
/// Those of the short form.
const FEW_STEPS: usize = 6;
/// How long a step waits for what it has begun. Some things rightly never end, as while a site is lost.
const PATIENCE: Duration = Duration::from_secs(25);

struct History<'a> {
    world: &'a World,
    ledger: Ledger,
    storage: Storage<'a>,
    random: SeededRandom,
    /// For kinds of disk and further steps, so that a seed draws the same commands whatever comes of these.
    second_random: SeededRandom,
    /// Whether it has time for Ceph and for outages.
    is_whole: bool,
    /// As they were after the last step.
    phases: Phases,
    /// For each site that is lost, the hosts and VMs that ran there.
    lost: [Option<Vec<(usize, String)>>; 2],
    seed: u64,
    steps: Vec<String>,
    begun: Instant,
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
    fn below(&self, bound: usize) -> usize {
        (u64::from_le_bytes(self.random.bytes()) % bound.max(1) as u64) as usize
    }

    fn aside(&self, bound: usize) -> usize {
        (u64::from_le_bytes(self.second_random.bytes()) % bound as u64) as usize
    }

    fn one_in(&self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn one_of<T>(&self, all: impl IntoIterator<Item = T>) -> Option<T> {
        let all: Vec<T> = all.into_iter().collect();
        let drawn = self.below(all.len());
        all.into_iter().nth(drawn)
    }

    fn record(&mut self, step: &str) {
        let line = format!("{:4} s  {step}", self.begun.elapsed().as_secs());
        println!("{line}");
        self.steps.push(line);
    }

    fn up(&self) -> [bool; 2] {
        self.lost.each_ref().map(Option::is_none)
    }

    /// Holds the VMs that run, and all files, against the ledger.
    fn check(&mut self) {
        assert!(self.world.panics().is_empty(), "an agent has panicked");
        // Once more if a VM has moved on while it was looked at.
        let (phases, running) = eventually(LONG, "the VMs to be readable", || {
            let phases = self.world.phases(self.up());
            let running = self.world.running()?;
            running.iter().flat_map(|vm| vm.disks.values()).try_for_each(|disk| self.ledger.is_a_state(disk))?;
            if self.world.phases(self.up()) == phases {
                Ok((phases, running))
            } else {
                Err("a phase changes".to_owned())
            }
        });
        self.phases = phases;
        for arrival in self.ledger.judge(self.world, &self.phases, running) {
            self.record(&arrival);
        }
        self.ledger.check_files(self.world);
    }

    /// Waits until no run and no failover is under way, or patience ends.
    fn come_to_rest(&mut self) {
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
            self.ledger.at_rest(&self.phases);
        } else {
            let status = |cluster: &Cluster| cluster.first().call(["site", "status", "last"]).stdout;
            self.record(&format!("  not at rest\n{}", self.world.clusters.each_ref().map(status).concat()));
        }
    }

    /// Waits until the site of `there` has a point with all that `vm` wrote.
    fn has_point(&self, vm: &Vm, there: &Node) {
        let name = &vm.name;
        let wanted = vm.replicated();
        let here = self.world.clusters[vm.keeper].first();
        eventually(LONG, &format!("a point of {name} with {wanted:?}"), || {
            let folder = tempfile::tempdir().unwrap();
            let exported = there.call(["point", "export", &uuid(name), path(folder.path())]);
            let content = |target: &String| {
                Some((target.clone(), files::decode(&folder.path().join(format!("{target}.raw"))).ok()?))
            };
            let found: Disks = wanted.keys().filter_map(content).collect();
            if found == wanted {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(400));
            Err(format!("it has {found:?}\n{}\n{}", exported.stderr, here.call(["vm", "show", &uuid(name)]).stdout))
        });
    }

    /// Waits until each VM that is replicated has a point with all that it wrote.
    fn arrive(&mut self) {
        for number in 0..self.ledger.vms.len() {
            let vm = &self.ledger.vms[number];
            let name = vm.name.clone();
            let side = vm.keeper;
            let phases = [side, 1 - side].map(|side| self.phases.of(side, &name).to_owned());
            if vm.is_deleted || vm.gone_at == Some(side) || phases != ["sending", "receiving"] {
                continue;
            }
            let [here, there] = [side, 1 - side].map(|side| self.world.clusters[side].first());
            [here, there].iter().for_each(|node| _ = node.call(["vm", "resume", &uuid(&name)]));
            self.has_point(vm, there);
            self.ledger.vms[number].arrived_at = Some(Instant::now());
            self.record(&format!("all that {name} wrote has arrived"));
        }
    }

    fn step(&mut self) {
        self.write();
        if self.one_in(4) {
            self.arrive();
        }
        if self.is_whole && self.aside(4) == 0 {
            self.remove_points();
        }
        if self.is_whole && self.aside(5) == 0 {
            self.rewind();
        }
        while !(if self.one_in(3) { self.change() } else { self.command() }) {}
        self.come_to_rest();
    }
}

fn history(seed: u64, hosts: &[&str], steps: usize) {
    let is_whole = steps == STEPS;
    let world = World::of(hosts, is_whole);
    let mut history = History {
        world: &world,
        ledger: Ledger::default(),
        random: SeededRandom::new(seed ^ ((hosts.len() as u64 - 2) << 48)),
        second_random: SeededRandom::named(seed, "aside"),
        storage: Storage::default(),
        is_whole,
        phases: Phases::default(),
        lost: [None, None],
        seed,
        steps: Vec::new(),
        begun: Instant::now(),
    };
    history.record(&format!("LANDFALL_SEED={seed} on {hosts:?}"));
    // Without a trail, change sets land in other ways.
    let has_trail = !seed.is_multiple_of(4);
    for side in (0..2).filter(|_| has_trail) {
        world.clusters[side].first().cli(["settings", "set", "rewind=8h"]);
    }
    for _ in 0..2 {
        history.create(0, None, true);
    }
    history.check();
    history.write();
    history.arrive();
    assert!(!has_trail || (0..3).any(|_| history.rewind()), "no restore succeeds");
    // Seeds in a row begin with each outage in turn, and then with none.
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
        if step < steps || history.ledger.arrivals == 0 {
            history.step();
        }
        // Not earlier, since it takes the failback out of the rest of the history.
        if (2 * FEW_STEPS..steps).contains(&step) && history.one_in(6) {
            history.adopt();
        }
    }
    // What has failed over is asked home, so that old images are written in most histories.
    (0..2).for_each(|side| _ = history.revive(side));
    for side in [1, 0] {
        history.come_to_rest();
        history.write();
        history.type_at(side, "site failback --yes", None);
    }
    history.come_to_rest();
    history.arrive();
    history.record(&format!("the end: VMs have changed their site {} times", history.ledger.arrivals));
}

/// The beginning of the history `short`; or `long` whole ones in the long form; or the one of `LANDFALL_SEED`.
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
fn no_write_is_lost_with_one_host_a_site() {
    histories("random histories with one host a site", &["p1", "r1"], 1, 75);
}

#[test]
fn no_write_is_lost_with_two_hosts_a_site() {
    histories("random histories with two hosts a site", &["p1", "p2", "r1", "r2"], 12, 25);
}
