//! Carries out this host's share of committed failovers, failbacks, reversals and restores.
//!
//! A command only commits a request. On every host, `Failover` compares the committed state with the local state and
//! starts the missing work (`dispatch`), one task per VM at a time. A step that a crash interrupted is therefore
//! repeated, and nothing depends on the process that issued the command.
//!
//! | module | main type | purpose |
//! |---|---|---|
//! | `vm_tasks` | `VmTasks` | serializes each VM's tasks, and records their progress and errors |
//! | `hosts` | `LocalVms` | locks and stops the VMs that this host may not run |
//! | `admission` | `Admissions` | checks that a VM would start on its next host |
//! | `own_disks` | `OwnImages`, `Restores`, `Failbacks` | writes a restore or failback into a VM's original images |
//! | `failed_over` | `FailedOverVms` | runs VMs from replicas, for real and test failovers |
//! | `departure` | `Failover` | stops a VM and hands it over in a planned failover |
//! | `reversal` | `Failover` | reverses the direction of replication after a failover |
//! | `split_brain` | `Failover` | detects and resolves diverged versions of a VM |
//!
//! `vms::peer` handles requests from the other site.
//!
//! # Files
//!
//! | phase | site that runs the VM | other site |
//! |---|---|---|
//! | replicated | the VM's own folder and images | the replica folder, with a chain of recovery points |
//! | failed over | `run-<id>/images` in the replica folder; the chain continues | the VM's folder, locked if planned |
//! | reversed | the same images, now the VM's own; the old chain is closed | a chain that starts from the old disks |
//! | home again | `run-<id>/images` next to the chain | the chain continues; the failover's images are deleted |
//!
//! A reversal archives the VM's old folder by renaming its `vm.toml` to `vm.toml.<promotion>`, and changes nothing else
//! there. The losing side of a split brain remains as `branch-<id>/` in the replica folder, or in the VM's own folder,
//! and its disks also become a recovery point.
//!
//! Files are deleted only when `landfall_replica::evidence` shows it to be safe: after a test failover, when a branch
//! expires or an operator discards it, or when the VM has left and a recovery point has exactly the same content.

pub mod admission;
mod branches;
mod cleanup;
mod context;
mod departure;
mod dispatch;
pub mod failed_over;
mod hosts;
mod own_disks;
mod reversal;
pub mod split_brain;

use std::sync::Arc;

pub(crate) use hosts::intended_stop::set_stays_off;
pub(crate) use hosts::pending_starts::clear_pending_start as end_pending_start;
pub use hosts::runs::test_vm_id;
pub(crate) use reversal::current_host::request_reverse_replica;
pub(crate) use reversal::former_host::last_written;

use crate::failover::admission::Admissions;
use crate::failover::context::{CHECK_INTERVAL, FailoverContext, VmTasks};
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::OwnImages;
use crate::failover::own_disks::failback::Failbacks;
use crate::failover::own_disks::restore::Restores;
use crate::node::Node;
use crate::node::workers::Wake;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// Chooses the next task of each VM and dispatches it to a component. Handles planned handovers, reversals and split
/// brain itself.
///
/// The components are the fields from `tasks` on. Each uses only the components that are listed before it.
#[derive(Clone)]
pub struct Failover {
    node: Node,
    replicas: Replicas,
    senders: Senders,
    branch_requests: split_brain::divergence::BranchRequests,
    tasks: Arc<VmTasks>,
    pub(crate) local: Arc<LocalVms>,
    pub(crate) disks: Arc<OwnImages>,
    pub(crate) admissions: Arc<Admissions>,
    pub(crate) restores: Arc<Restores>,
    pub(crate) failbacks: Arc<Failbacks>,
    pub(crate) failed_over: Arc<FailedOverVms>,
}

impl Failover {
    /// Creates the components. No work starts until [`Self::start_workers`] is called.
    pub fn new(node: Node, replicas: Replicas, senders: Senders) -> Self {
        let context = FailoverContext { tasks: VmTasks::new(&node), node, replicas, senders };
        let local = LocalVms::new(&context);
        let disks = OwnImages::new(&context, local.clone());
        let admissions = Admissions::new(&context, local.clone());
        let restores = Restores::new(&context, local.clone(), disks.clone());
        let failbacks = Failbacks::new(&context, local.clone(), disks.clone(), admissions.clone());
        let failed_over = FailedOverVms::new(&context, local.clone(), restores.clone(), failbacks.clone());
        let FailoverContext { node, replicas, senders, tasks } = context;
        Self {
            node,
            replicas,
            senders,
            branch_requests: Default::default(),
            tasks,
            local,
            disks,
            admissions,
            restores,
            failbacks,
            failed_over,
        }
    }

    /// Starts the background workers of all components.
    pub fn start_workers(&self) {
        if self.node.vms.service().is_err() {
            // A witness has neither VMs nor replicas.
            return;
        }
        self.node.start_loop("old-tests", self, |this| async move { this.failed_over.run_test_cleanup().await });
        self.admissions.start_obstacle_worker();
        self.failed_over.start_cleanup_worker();
        self.start_watching_bars();
        self.start_selftest_cleanup();
        self.failed_over.start_watching_points();
        self.local.start_replica_lock_worker();
        self.failed_over.start_fork_worker();
        self.disks.start_definition_worker();
        own_disks::image_mounts::start_worker(&self.node);
        split_brain::old_copies::start(&self.node);
        self.node
            .start_worker("failovers", Wake::on_commit(CHECK_INTERVAL), self, |this, ()| Box::pin(this.reconcile()));
    }
}
