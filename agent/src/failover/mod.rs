//! Carries out this host's share of committed failovers, failbacks, reversals and restores.
//!
//! A command only commits a request. On every host, `Dispatcher` compares the committed state with the local state and
//! starts the missing work (`dispatch`), one task per VM at a time. A step that a crash interrupted is therefore
//! repeated, and nothing depends on the process that issued the command.
//!
//! Each part imports and holds only those below it in this table, which `tests/tidy` checks.
//!
//! | module | main type | purpose |
//! |---|---|---|
//! | `dispatch` | `Dispatcher` | builds the parts, starts their workers, and chooses each VM's next task |
//! | `cleanup` | `Cleanup` | removes stale bars and the remains of self-tests |
//! | `split_brain` | `SplitBrain` | detects and resolves diverged versions of a VM |
//! | `reversal` | `Reversals` | reverses the direction of replication after a failover |
//! | `departure` | `Departures` | stops a VM and hands it over in a planned failover |
//! | `failed_over` | `FailedOverVms` | runs VMs from replicas, for real and test failovers |
//! | `own_disks` | `Failbacks`, `Restores`, `OwnImages` | writes a failback or restore into a VM's original images |
//! | `admission` | `Admissions` | checks that a VM would start on its next host |
//! | `hosts` | `LocalVms` | locks, stops and restarts this host's VMs, and sets the terms of a start |
//! | `branches` | extends `Replicas` | finds, exports and deletes the saved versions of a VM's disks |
//! | `context` | `FailoverContext`, `VmTasks` | holds the shared handles, and serializes each VM's tasks |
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
//! A reversal archives the VM's old folder by renaming its `vm.toml` to `vm.toml.<failover>`, and changes nothing else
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
pub(crate) mod hosts;
mod own_disks;
mod reversal;
pub mod split_brain;

pub use dispatch::Dispatcher;
pub use hosts::instances::test_vm_id;
pub(crate) use hosts::intended_stop::set_stays_off;
pub(crate) use hosts::pending_starts::clear_pending_start as end_pending_start;
pub(crate) use reversal::current_host::request_reverse_replica;
pub(crate) use reversal::former_host::last_written;
