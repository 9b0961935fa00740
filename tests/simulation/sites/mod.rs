//! Random histories of two or three sites of up to three hosts, through failovers, failbacks, drills and restores.
//!
//! Each step is one of the `commands`, `faults` or `admin_actions`, and does not wait for the previous step.
//! `invariants` checks every event against the ledger. `final_checks` has what must hold once the faults are repaired
//! and an operator has followed Landfall's `advice`.
//!
//! A failure prints its steps. `LANDFALL_LOG=debug` adds the agents' log.

mod admin_actions;
mod advice;
mod commands;
mod destinations;
mod disasters;
mod every_command;
mod expectations;
mod failbacks;
mod faults;
mod filesystems;
mod final_checks;
mod heterogeneous_hosts;
mod invariants;
mod losses;
mod partitions;
mod reinstallations;
mod resource_limits;
mod restored_hosts;
mod restores;
mod restores_in_place;
mod silent_sites;
mod stories;
mod terminal;
mod third_site_histories;
mod untracked_changes;
mod views;
mod world;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use commands::{VERBS, VERBS_OF_DISKS, VERBS_OF_OUTAGES};
use futures_util::FutureExt;
use invariants::Watch;
use landfall_kit::sim::SeededRandom;
use landfall_proto::id::VmId;
use tokio::time::sleep;
use world::{SITES, SiteShape, World, cap};

use crate::hypervisor::Hypervisors;
use crate::hypervisor::equipment::Needs;
use crate::seeds::{each_seed, is_child, run};

const VMS: [&str; 2] = ["db", "web"];
/// The default number of steps in a history.
const STEPS: usize = 16;
/// How much later than its instant a point's timestamp may be.
const POINT_TIME_TOLERANCE: Duration = Duration::from_secs(1);

/// Records panics, because the runtime catches a task's panic and the agent would continue without that task.
static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

struct History {
    world: World,
    watch: Watch,
    random: SeededRandom,
    seed: u64,
    /// The number of random steps.
    steps: usize,
    vms: Vec<VmId>,
    /// The resources that the VMs need, in histories whose hosts differ.
    needs: Vec<Needs>,
    /// When the last command ended.
    typed_at: Duration,
    failovers_typed_at: Vec<Duration>,
    /// The VMs whose replication an operator has ended at some time.
    disabled: BTreeSet<usize>,
    /// The number of VM starts that did not simply resume the VM in place.
    arrivals: usize,
    /// Whether the set-up gives no setting and no option.
    uses_defaults: bool,
}

impl History {
    /// Creates sites whose layout depends on the seed.
    fn drawn(seed: u64) -> Self {
        let random = SeededRandom::named(seed, "sites");
        let below = |bound: u8| usize::from(random.bytes::<1>()[0] % bound);
        let shape = |most| SiteShape { hosts: [1, 2, 3, 3][below(most)], shares_storage: below(4) > 0 };
        let (mut shapes, mut pairs) = (vec![shape(4), shape(3)], vec![[0, 1]]);
        if below(3) == 0 {
            shapes.push(shape(2));
            pairs.extend([[1, 2], [0, 2]].into_iter().take(1 + below(2)));
        }
        Self::new(seed, &shapes, pairs)
    }

    fn new(seed: u64, shapes: &[SiteShape], pairs: Vec<[usize; 2]>) -> Self {
        let random = SeededRandom::named(seed, "history");
        let world = World::new(seed, shapes, pairs);
        world.hypervisors.lock().ledger.tolerance = POINT_TIME_TOLERANCE;
        world.hypervisors.lock().record(&format!("{shapes:?}, paired as {:?}", world.pairs));
        let (watch, vms, failovers_typed_at, disabled) = Default::default();
        Self {
            world,
            watch,
            random,
            seed,
            steps: STEPS,
            vms,
            needs: Vec::new(),
            typed_at: Duration::ZERO,
            failovers_typed_at,
            disabled,
            arrivals: 0,
            uses_defaults: false,
        }
    }

    fn hypervisors(&self) -> MutexGuard<'_, Hypervisors> {
        self.world.hypervisors.lock()
    }

    fn now(&self) -> Duration {
        self.hypervisors().now()
    }

    fn record(&self, step: &str) {
        self.hypervisors().record(step);
    }

    fn vms(&self) -> Range<usize> {
        0..self.vms.len()
    }

    fn id(&self, vm: usize) -> VmId {
        self.vms[vm]
    }

    fn name(&self, vm: usize) -> String {
        VMS[vm].to_owned()
    }

    /// Advances time while checking the invariants.
    async fn pass(&mut self, time: Duration) {
        let until = self.now() + time;
        while self.now() < until {
            sleep((until - self.now()).min(Duration::from_secs(2))).await;
            self.watch();
            Box::pin(self.watch_third_site()).await;
        }
    }

    /// Runs a command of the set-up until it succeeds, and returns what it prints.
    async fn run_until_success(&mut self, host: usize, line: &str) -> serde_json::Value {
        for _ in 0..30 {
            let answer = self.world.call(host, &format!("{line} -o json")).await;
            if answer.code == Some(0) {
                return serde_json::from_str(&answer.stdout).unwrap_or_default();
            }
            self.record(&format!("{line}: {}", answer.error()));
            self.pass(Duration::from_secs(1)).await;
        }
        panic!("{line} does not succeed");
    }

    /// Founds and pairs the sites as the README says, and protects two VMs at home.
    async fn set_up(&mut self) {
        for host in 0..self.world.nodes.len() {
            self.world.start_agent(host).await;
        }
        for site in self.world.sites() {
            let hosts = self.world.hosts_of(site);
            self.run_until_success(hosts[0], &format!("cluster init --name {} --cap {}", SITES[site], cap(site))).await;
            for host in &hosts[1..] {
                let token = self.run_until_success(hosts[0], "token create").await;
                self.run_until_success(*host, &format!("cluster join {}", token["token"].as_str().unwrap())).await;
            }
            // Sometimes omit the rewind journal, because change sets are then applied by other code paths.
            if !self.uses_defaults && !self.random.one_in(4) {
                self.run_until_success(hosts[0], "settings set rewind=8h").await;
            }
        }
        for pair in self.world.pairs.clone() {
            let [one, other] = pair.map(|site| self.world.hosts_of(site)[0]);
            let invitation = self.run_until_success(other, "peer invite --authorize").await;
            self.run_until_success(one, &format!("peer accept {} --authorize", invitation["code"].as_str().unwrap()))
                .await;
        }
        for (name, targets) in VMS.into_iter().zip([&["vda", "vdb"][..], &["vda"]]) {
            let (host, autostart) = (self.random.one_of(self.world.hosts_of(0)).unwrap(), !self.random.one_in(4));
            let vm = self.hypervisors().create(host, name, targets, autostart);
            self.vms.push(vm);
            self.hypervisors().needs.extend(self.needs.get(self.vms.len() - 1).map(|needs| (vm, *needs)));
            self.hypervisors().start(host, vm).unwrap();
        }
        self.pass(Duration::from_secs(3)).await;
        let options = if self.uses_defaults { "" } else { " --recovery-points 6" };
        self.run_until_success(0, &format!("site protect --to {}{options} --yes --wait", cap(1))).await;
        self.pass(2 * world::INTERVAL).await;
    }

    /// Runs a random event. Returns false if the drawn event is not possible now.
    async fn random_event(&mut self) -> bool {
        match self.random.below(10) {
            0..=4 => self.command(VERBS).await,
            5..=8 => self.random_admin_action().await,
            _ => self.random_fault().await,
        }
    }

    /// Like `random_event`, but favors commands that overwrite a VM's disks, and changes that make them risky.
    async fn random_disk_event(&mut self) -> bool {
        match self.random.below(12) {
            0..=5 => self.command(VERBS_OF_DISKS).await,
            6..=8 => self.replace_disk().await.is_some(),
            9 => self.shut_down_late().await.is_some(),
            _ => self.random_event().await,
        }
    }

    /// Like `random_event`, but favors events that affect failed-over VMs.
    async fn random_outage_event(&mut self) -> bool {
        match self.random.below(12) {
            0..=7 => self.command(VERBS_OF_OUTAGES).await,
            8 => self.random_fault().await,
            _ => self.random_event().await,
        }
    }

    async fn step(&mut self, draw: impl AsyncFn(&mut Self) -> bool) {
        while !Box::pin(draw(self)).await {}
        self.pause(&[0, 1, 3, 8, 15, 40]).await;
        let lost_sites_too = self.random.one_in(2);
        self.repair(2, lost_sites_too).await;
    }

    /// Waits for a random choice of `seconds`, and checks the effects of the last step.
    async fn pause(&mut self, seconds: &[u64]) {
        let pause = self.random.one_of(seconds).unwrap();
        self.pass(Duration::from_millis(pause * 1000 + self.random.below(1000) as u64)).await;
        self.end_permits();
        self.check_warnings();
        self.check_no_write_lost();
        self.watch();
    }

    /// Collects each site's status output for the failure report.
    async fn report(&self) -> String {
        let mut report = self.hypervisors().steps.join("\n");
        for host in self.world.sites().filter_map(|site| self.world.agents_of(site).first().copied()) {
            for line in ["status", "vm list", "site status last", "doctor"] {
                let answer = self.world.call(host, line).await;
                report += &format!("\n=== {}$ landfall {line}\n{}", self.world.nodes[host].name, answer.stdout);
            }
        }
        report
    }
}

/// Sets up the sites and runs `story`. Returns the steps and the digest of all datagrams.
async fn run_history(mut history: History, story: impl AsyncFnOnce(&mut History)) -> String {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        HAS_PANICKED.store(true, Ordering::Relaxed);
        usual(panic);
    }));
    crate::log::begin();
    let lived = async {
        history.set_up().await;
        story(&mut history).await;
        history.watch();
    };
    if let Err(panic) = std::panic::AssertUnwindSafe(Box::pin(lived)).catch_unwind().await {
        eprintln!("{}", history.report().await);
        std::panic::resume_unwind(panic);
    }
    history.record(&format!("the end, after {} arrivals: {}", history.arrivals, history.world.net.digest()));
    history.hypervisors().steps.join("\n")
}

async fn history_of(seed: u64, draw: impl AsyncFn(&mut History) -> bool) -> String {
    steps_of(History::drawn(seed), draw).await
}

async fn steps_of(history: History, draw: impl AsyncFn(&mut History) -> bool) -> String {
    run_history(history, async |history| {
        for _ in 0..history.steps {
            history.step(&draw).await;
        }
        history.end().await;
    })
    .await
}

async fn history(seed: u64) -> String {
    history_of(seed, History::random_event).await
}

async fn history_of_disks(seed: u64) -> String {
    history_of(seed, History::random_disk_event).await
}

async fn history_of_an_outage(seed: u64) -> String {
    let away = SiteShape { hosts: if seed % 4 == 3 { 2 } else { 3 }, shares_storage: seed % 4 == 2 };
    let shapes = [SiteShape { hosts: 1, shares_storage: false }, away];
    steps_of(History::new(seed, &shapes, vec![[0, 1]]), History::random_outage_event).await
}

#[test]
fn no_write_is_lost_and_no_vm_runs_twice() {
    each_seed("sites::no_write_is_lost_and_no_vm_runs_twice", 4, history);
}

#[test]
fn no_write_is_lost_and_no_vm_runs_twice_in_further_histories() {
    each_seed("sites::no_write_is_lost_and_no_vm_runs_twice_in_further_histories", 36, |seed| history(seed + 4));
}

#[test]
fn restore_and_failback_never_mix_up_disks_or_lineages() {
    each_seed("sites::restore_and_failback_never_mix_up_disks_or_lineages", 4, history_of_disks);
}

#[test]
fn restore_and_failback_never_mix_up_disks_or_lineages_in_further_histories() {
    each_seed("sites::restore_and_failback_never_mix_up_disks_or_lineages_in_further_histories", 8, |seed| {
        history_of_disks(seed + 4)
    });
}

#[test]
fn failed_over_vm_survives_loss_of_its_host() {
    each_seed("sites::failed_over_vm_survives_loss_of_its_host", 4, history_of_an_outage);
}

#[test]
fn failed_over_vm_survives_loss_of_its_host_in_further_histories() {
    each_seed("sites::failed_over_vm_survives_loss_of_its_host_in_further_histories", 8, |seed| {
        history_of_an_outage(seed + 4)
    });
}

#[test]
fn same_seed_reproduces_the_same_history() {
    if is_child(history) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|name| {
        let trace = run("sites::same_seed_reproduces_the_same_history", 1, &folder.path().join(name));
        // Without root, paths and free space differ from run to run, and datagrams contain both.
        if rustix::process::geteuid().is_root() { trace } else { trace.lines().take(8).collect() }
    });
    let difference = first.lines().zip(second.lines()).find(|(first, second)| first != second);
    assert_eq!(difference, None);
}
