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
mod vm_tasks;

use std::sync::Arc;
use std::time::Duration;

pub(crate) use own_disks::pending_starts::settle as end_pending_start;
pub(crate) use reversal::where_it_ran::last_written;
pub(crate) use reversal::where_it_runs::ask_to_keep;
pub use running::runs::test_vm;
pub(crate) use running::staying_off::set_stays_off;

use crate::failover::admission::Admissions;
use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::OwnImages;
use crate::failover::own_disks::failback::Failbacks;
use crate::failover::own_disks::restore::Restores;
use crate::failover::running::FailedOverVms;
use crate::failover::vm_tasks::VmTasks;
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

/// Chooses the next task of each VM, and hands it to the component that does such work.
///
/// Each component owns its state, and uses only the components that are listed before it.
#[derive(Clone)]
pub struct Failover {
    node: Node,
    replicas: Replicas,
    senders: Senders,
    telling: split_brain::divergence::Telling,
    tasks: Arc<VmTasks>,
    pub(crate) local: Arc<LocalVms>,
    pub(crate) disks: Arc<OwnImages>,
    pub(crate) admissions: Arc<Admissions>,
    pub(crate) restores: Arc<Restores>,
    pub(crate) failbacks: Arc<Failbacks>,
    pub(crate) failed_over: Arc<FailedOverVms>,
}

impl Failover {
    /// Nothing is done yet; [`Self::start_workers`] does it.
    pub fn new(node: Node, replicas: Replicas, senders: Senders) -> Self {
        let tasks = VmTasks::new(&node);
        let local = LocalVms::new(&node, &tasks);
        let disks = OwnImages::new(&node, &replicas, &senders, &tasks, &local);
        let admissions = Admissions::new(&node, &replicas, &local, &disks);
        let restores = Restores::new(&node, &senders, &tasks, &local, &disks);
        let failbacks = Failbacks::new(&node, &replicas, &senders, &tasks, &local, &disks, &admissions);
        let failed_over = FailedOverVms::new(&node, &replicas, &senders, &tasks, &local, &disks, &restores, &failbacks);
        Self {
            node,
            replicas,
            senders,
            telling: Default::default(),
            tasks,
            local,
            disks,
            admissions,
            restores,
            failbacks,
            failed_over,
        }
    }

    /// Starts all its workers.
    pub fn start_workers(&self) {
        if self.node.vms.service().is_err() {
            // A witness has no VM and keeps none.
            return;
        }
        self.node.start_loop("old-tests", self, |this| async move { this.failed_over.end_old_tests().await });
        self.admissions.start_finding_obstacles();
        self.failed_over.start_sweeping();
        self.start_watching_bars();
        self.failed_over.start_watching_points();
        self.local.start_barring_replicas();
        self.failed_over.start_forking();
        split_brain::old_copies::start(&self.node);
        self.node
            .start_worker("failovers", Wake::on_commit(CHECK_INTERVAL), self, |this, ()| Box::pin(this.reconcile()));
    }
}
