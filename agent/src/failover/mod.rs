//! Carries out failovers: each node does its part of what is committed.
//!
//! A command only commits a request. At every node, `tasks` does what the committed state still lacks, one task
//! a VM at a time. So a step that a crash interrupted is repeated, and nothing depends on the process that asked:
//!
//! | folder | what happens there |
//! |---|---|
//! | `admission` | a host says whether a VM would start on it |
//! | `running` | a replica runs as a VM, for a test or for good, and that is ended again |
//! | `leaving` | a planned failover stops a VM, and hands it to the other site |
//! | `reversal` | the replication goes the other way after a failover |
//! | `own_disks` | a failback or a restore writes into a VM's own images |
//! | `two_versions` | both sites have a version of a VM, and one is chosen |
//! | `hosts` | every host bars the VMs that it may not run |
//!
//! The other cluster's requests are answered in `vms::peer`.
//!
//! What is on disk for a VM at each side:
//!
//! | phase | where it runs | the other side |
//! |---|---|---|
//! | replicated | the VM's own folder and images | the replica's folder: a chain of points |
//! | failed over | `run-<id>/images` in the replica's folder; the chain goes on | the VM's own folder, locked if planned |
//! | reversed | the same images, now its own; the old chain stays, closed | a chain that begins with its old disks |
//! | home again | `run-<id>/images` beside the chain | the chain goes on; the run's images are removed |
//!
//! A reversal sets the VM's old folder aside, which then stays as it is: its `vm.toml` becomes `vm.toml.<promotion>`.
//! A branch that was not kept stays as `branch-<id>/` in the replica's folder, or in the VM's own folder, and its
//! disks are a point as well.
//!
//! Files are removed only on evidence (`landfall_replica::evidence`): those of a test that has ended, of a branch whose
//! date has come or that an operator discards, and of a run whose VM has left, if a point has exactly their content.

pub mod admission;
mod hosts;
pub mod leaving;
mod own_disks;
mod reversal;
pub mod running;
pub mod split_brain;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use landfall_api::shapes::words::Step;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::control::RunFigures;
use landfall_proto::model::{Command, FailoverStep, Outcome, PromotionId};
pub(crate) use own_disks::pending_starts::settle as end_pending_start;
use parking_lot::Mutex;
pub(crate) use reversal::where_it_ran::last_written;
pub(crate) use reversal::where_it_runs::ask_to_keep;
pub use running::runs::test_vm;
pub(crate) use running::staying_off::set_stays_off;
use tokio::sync::Semaphore;

use crate::decide::failover::next_task::Task;
use crate::node::Node;
use crate::node::workers::Wake;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// How often work is checked although no change was reported.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The pause after a step that failed, before it is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long the VM service may take for one call: it stops processes, and waits for them.
const SERVICE_DEADLINE: Duration = Duration::from_secs(30);

/// How many VMs it is asked about at a time. With hundreds, their deadlines would pass in its queue.
const SERVICE_TURNS: usize = 24;

/// What this node does for failovers.
#[derive(Clone)]
pub struct Failover {
    node: Node,
    replicas: Replicas,
    senders: Senders,
    busy: Arc<Mutex<BTreeSet<VmId>>>,
    /// The VMs whose next turn a request waits for.
    awaited: Arc<Mutex<BTreeMap<VmId, Weak<()>>>>,
    /// The task whose fault each VM shows.
    fault_owners: Arc<Mutex<BTreeMap<VmId, Task>>>,
    /// Runs that are in their wanted state, and whether they are final.
    settled: Arc<Mutex<BTreeSet<(PromotionId, bool)>>>,
    /// Completed failovers elsewhere whose point alone is listed here, too.
    kept: Arc<Mutex<BTreeMap<VmId, PromotionId>>>,
    turns: Arc<Semaphore>,
    /// One large round at a time has the room for logs.
    log_turn: Arc<Semaphore>,
    verdicts: admission::host::Verdicts,
    locks: hosts::locks::Locks,
    strays: hosts::strays::Strays,
    telling: split_brain::divergence::Telling,
    homecomings: own_disks::failback::Homecomings,
    asked_to_stop: own_disks::pending_starts::AskedToStop,
    guards: running::blockcommit_guard::Guards,
    first_starts: running::giving_back::FirstStarts,
    /// The test networks of drills.
    pub test_networks: running::drill_network::TestNetworks,
}

impl Failover {
    /// Nothing is done yet; [`Failover::start_workers`] does it.
    pub fn new(node: Node, replicas: Replicas, senders: Senders) -> Self {
        Self {
            node,
            replicas,
            senders,
            busy: Arc::default(),
            awaited: Arc::default(),
            fault_owners: Arc::default(),
            settled: Arc::default(),
            kept: Arc::default(),
            turns: Arc::new(Semaphore::new(SERVICE_TURNS)),
            log_turn: Arc::new(Semaphore::new(1)),
            locks: Default::default(),
            strays: Default::default(),
            telling: Default::default(),
            homecomings: Arc::default(),
            verdicts: Arc::default(),
            asked_to_stop: Arc::default(),
            guards: Default::default(),
            first_starts: Arc::default(),
            test_networks: Default::default(),
        }
    }

    /// Starts all its workers.
    pub fn start_workers(&self) {
        if self.node.vms.service().is_err() {
            // A witness has no VM and keeps none.
            return;
        }
        self.node.start_loop("old-tests", self, |this| async move { this.end_old_tests().await });
        self.start_finding_obstacles();
        self.start_sweeping();
        self.start_watching_bars();
        self.start_watching_points();
        self.start_barring_replicas();
        self.start_forking();
        split_brain::old_copies::start(&self.node);
        self.node
            .start_worker("failovers", Wake::on_commit(CHECK_INTERVAL), self, |this, ()| Box::pin(this.reconcile()));
    }

    /// This node's part in the failover of a VM; without a failover, what would keep the VM from running here.
    pub fn figures(&self, vm: VmId) -> Option<RunFigures> {
        let obstacle = || Some(RunFigures { fault: Some(self.replicas.obstacles.of(vm)?), ..RunFigures::default() });
        self.node.runs.lock().get(&vm).cloned().or_else(obstacle)
    }

    /// Makes a call of the VM service, whose deadline begins with its turn. `what` follows "to".
    async fn in_turn(&self, what: &str, call: impl Future<Output = Result<(), Refusal>>) -> Result<(), Refusal> {
        let _turn = self.turns.acquire().await;
        tokio::time::timeout(SERVICE_DEADLINE, call).await.unwrap_or_else(|_| Err(running::runs::silent(what)))
    }

    fn step(&self, vm: VmId, step: Step, run_vm: Option<VmId>) {
        let mut figures = self.node.runs.lock();
        let figures = figures.entry(vm).or_default();
        step.word().clone_into(&mut figures.step);
        figures.run_vm = run_vm;
    }

    async fn commit(&self, vm: VmId, step: FailoverStep) -> Result<Outcome, Refusal> {
        let command = Command::Failover { vm, step: Box::new(step) };
        self.node.proposer.commit(command).await.map(|(outcome, _)| outcome)
    }
}
