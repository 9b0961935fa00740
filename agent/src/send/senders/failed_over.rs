//! Creates recovery points of a failed-over VM by replicating it into the local replica from which it was started.
//!
//! Such a VM has no other destination. It uses an ordinary sender and replication settings (`VmRecord::sending`).

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, UnixMillis, VmId};
use landfall_proto::model::{Primary, StayChange};
use landfall_store::State;
use landfall_vm::instant::Note;
use landfall_vm::service::{VmReport, VmRole};

use super::Senders;
use crate::codes;
use crate::decide::send::disk_size::{ORDINARY_DISK_BYTES_MAX, check_limits};
use crate::decide::vms::verb::change_command;
use crate::node::Node;
use crate::send::destination::Destination;
use crate::send::source::{live_disks, unsupported_disks};
use crate::send::spool::backlog::Backlog;
use crate::send::spool::folder::SenderFolder;

/// A VM is not read while it boots, so being busy is expected for this long after a failover.
const BOOT_GRACE_MS: u64 = 120_000;

/// The delay after a rejected layout commit. Every attempt adds an entry to the consensus log.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Returns the replication settings of `vm` with its current disks, if it is failed over to this node. No other site
/// has to approve the disks.
pub(super) fn sender_config(node: &Node, state: &State, vm: VmId) -> Option<Primary> {
    let primary = state
        .vm(vm)
        .sending()
        .filter(|sending| sending.sender == Some(node.me) && !Destination::from_primary(state, sending).is_peer())?;
    let report = node.vms.vm(vm).filter(|report| report.role == VmRole::FailedOver)?;
    // A faulty disk has no known size, so keep the committed layout. The sender reports the error.
    if unsupported_disks::blocking_error(&primary, &report).is_some() {
        return Some(primary);
    }
    let mut unsent = unsupported_disks::unsent_disks(&primary, &report);
    unsent.extend(oversized_new_disks(&primary, &report).into_keys());
    Some(Primary { vm: report.vm.without(&unsent), ..primary })
}

/// Returns the newly added disks that exceed a size limit, each with its error.
pub(super) fn oversized_new_disks(primary: &Primary, report: &VmReport) -> BTreeMap<DiskTarget, Refusal> {
    // Check only large disks, because a faulty disk has no known size.
    let large_new_disks = report
        .vm
        .disks
        .iter()
        .filter(|disk| unsupported_disks::is_new(primary, &disk.target) && disk.bytes > ORDINARY_DISK_BYTES_MAX);
    let refusal = |disk| check_limits(std::slice::from_ref(disk)).err();
    large_new_disks.filter_map(|disk| Some((disk.target.clone(), refusal(disk)?))).collect()
}

impl Senders {
    /// Commits layout changes of the failed-over VMs on this host.
    pub(super) fn commit_failed_over_layouts(&self, state: &State) {
        let node = self.node();
        let failovers = state.failovers();
        for current in failovers.filter_map(|vm| sender_config(node, state, vm.id)) {
            let vm = current.vm.id;
            let Some(run) = state.vm(vm).running().filter(|_| state.vm(vm).sending().as_ref() != Some(&current)) else {
                continue;
            };
            if self.try_begin_commit(vm) {
                let this = self.clone();
                node.tasks.spawn(async move {
                    let describe = change_command(vm, run.id, StayChange::Describe(Box::new(current.vm)));
                    if let Err(refusal) = this.node().proposer.commit(describe).await {
                        tracing::info!(%vm, %refusal, "the disks of a failed-over VM are not committed yet");
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    this.end_commit(vm);
                });
            }
        }
    }

    /// Returns a warning for each local failed-over VM whose recovery points have stopped or lack a disk.
    pub(super) fn failed_over_warnings(&self, state: &State) -> Vec<Note> {
        let note = |vm: VmId| {
            let status = self.sender_status(vm).filter(|_| state.vm(vm).makes_own_points())?;
            let now = self.node().outside.clock.wall();
            let forked_at = state.vm(vm).fork().map(|fork| fork.at);
            let fault = status.fault.filter(|fault| !is_due_to_boot(&fault.code, forked_at, now));
            let (summary, why) = match (fault, status.reading.0.left_out) {
                (Some(fault), _) => ("the VM is failed over and is getting no new recovery points", fault),
                (None, left_out) => {
                    ("the VM is failed over, and its new recovery points are missing a disk", left_out?)
                }
            };
            let remedy = why.remedy.unwrap_or_else(|| "run `landfall event tail --no-follow` for details".to_owned());
            Some(Note {
                vm,
                code: codes::POINTS_STOPPED.to_owned(),
                message: format!("{summary}: {}", why.message),
                remedy,
            })
        };
        state.failovers().filter_map(|vm| note(vm.id)).collect()
    }

    /// Removes the indexes, backlog and spool that the sender of the failed-over `vm` has left on this host.
    pub(crate) async fn remove_failed_over_files(&self, vm: VmId) {
        let remove_files = |sender_folder: &SenderFolder| {
            sender_folder.remove_precopy_folder();
            landfall_replica::folder::leftover::remove(&sender_folder.path.join(live_disks::LIVE_FOLDER))?;
            Backlog::remove(sender_folder)?;
            if sender_folder.path.exists() { sender_folder.discard_capture(&[]) } else { Ok(()) }
        };
        if let Err(refusal) = self.sender_folder(vm).run_locked(remove_files).await {
            tracing::warn!(%vm, %refusal, "failed to remove the checksum indexes left over from a failover");
        }
    }
}

/// Returns true if the error `code` is expected because the VM, failed over at `forked_at`, may still be booting.
fn is_due_to_boot(code: &str, forked_at: Option<UnixMillis>, now: UnixMillis) -> bool {
    code == codes::VM_BUSY && forked_at.is_some_and(|at| now.0.saturating_sub(at.0) < BOOT_GRACE_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_busy_error_is_tolerated_only_shortly_after_failover_while_the_vm_boots() {
        let forked_at = Some(UnixMillis(0));
        assert!(is_due_to_boot(codes::VM_BUSY, forked_at, UnixMillis(30_000)));
        assert!(!is_due_to_boot(codes::VM_BUSY, forked_at, UnixMillis(600_000)));
        assert!(!is_due_to_boot(codes::POINTS_STOPPED, forked_at, UnixMillis(30_000)), "other errors count at once");
    }
}
