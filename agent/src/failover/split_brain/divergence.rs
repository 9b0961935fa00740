//! Detects split brain after an unplanned failover, and applies the operator's resolution.
//!
//! The recovery site keeps notifying the primary site of its *branch*, the diverged version of the VM. The primary site
//! also asks when its change sets are rejected. Once it knows, it stops replicating and locks the VM on every host
//! (`locks`), but leaves a running VM alone.
//!
//! If the operator keeps the recovery site's version, the primary site stops its VM and gives up the right to run it.
//! Otherwise the recovery site ends its failover first, and replication resumes after a resync.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Step;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::model::{Failover, FailoverStep, HandOff, HistoryStep, Rival, Side, UnknownRight};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Code, Refusal};
use landfall_store::State;
use landfall_store::state::ONLY_FROM_AWAY;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::decide::failover::next_task::StartProgress;
use crate::decide::vms::verb::history_command;
use crate::failover::context::{FailoverContext, VmTasks};
use crate::failover::failed_over::{FailedOverVms, takeover};
use crate::failover::hosts::LocalVms;
use crate::node::{Node, network::peers, network::rpc};
use crate::send::senders::Senders;

/// How often the other site is notified of a branch, or asked about one.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(2);

/// Exchanges branches with the other site, and applies the decisions of an operator.
#[derive(Clone)]
pub(in crate::failover) struct SplitBrain {
    node: Node,
    senders: Senders,
    tasks: Arc<VmTasks>,
    local: Arc<LocalVms>,
    failed_over: Arc<FailedOverVms>,
    /// The VMs for which a branch notification or query is in flight.
    branch_requests: Arc<Mutex<BTreeSet<VmId>>>,
}

impl SplitBrain {
    pub(in crate::failover) fn new(
        context: &FailoverContext,
        local: Arc<LocalVms>,
        failed_over: Arc<FailedOverVms>,
    ) -> Arc<Self> {
        let FailoverContext { node, senders, tasks, .. } = context.clone();
        Arc::new(Self { node, senders, tasks, local, failed_over, branch_requests: Default::default() })
    }

    /// Announces the branches that run here, and asks about those at the other site. Does not occupy any VM's task
    /// slot.
    pub(in crate::failover) fn exchange_branches(&self, state: &State) {
        for (vm, failover) in state.failovers().filter_map(|vm| Some((vm.id, vm.failover()?))) {
            let is_local =
                failover.host == self.node.me && failover.is_active_branch() && !planted::is(Bug::BranchNotAnnounced);
            if is_local && self.branch_requests.lock().insert(vm) {
                let (this, failover) = (self.clone(), failover.clone());
                self.node.tasks.spawn(async move { this.notify_of_branch(vm, failover).await });
            }
        }
        for (vm, primary) in state.vms.primaries.iter().filter(|(_, primary)| primary.sender == Some(self.node.me)) {
            let record = state.vm(*vm);
            if record.rival().is_none()
                && record.departure().is_none()
                && self.is_failed_over_remotely(*vm)
                && self.branch_requests.lock().insert(*vm)
            {
                let (this, vm, to) = (self.clone(), *vm, primary.to.clone());
                self.node.tasks.spawn(async move {
                    let guard = NoticeGuard { this, vm };
                    if let Err(refusal) = guard.this.query_remote_branch(vm, &to).await {
                        tracing::debug!(%vm, %refusal, "failed to ask the other site about a branch");
                    }
                    sleep(NOTIFY_INTERVAL).await;
                });
            }
        }
    }

    /// Returns true if the other site rejects the change sets of `vm` because it has failed the VM over.
    fn is_failed_over_remotely(&self, vm: VmId) -> bool {
        let fault = self.senders.peer_sender_status(vm).and_then(|figures| figures.fault);
        fault.as_ref().and_then(Code::of) == Some(Code::FailedOver) && !planted::is(Bug::BranchNotAnnounced)
    }

    /// Sends one notification to the other site. Aborts if the branch ends first, because a late notice would be wrong.
    async fn notify_of_branch(&self, vm: VmId, failover: Failover) {
        let guard = NoticeGuard { this: self.clone(), vm };
        let (state, mut states) = (self.node.state(), self.node.consensus.watch_state());
        let mut is_answered = false;
        let peer = state.vm(vm).replica().and_then(|replica| state.peers.get(&replica.primary));
        if let Some(peer) = peer {
            let Failover { id, parent, point, .. } = failover;
            let branch = rpc::branch(vm, id, parent, point);
            let is_over = |state: &Arc<State>| {
                !state.vm(vm).failover().is_some_and(|current| current.id == id && current.is_active_branch())
            };
            tokio::select! {
                answer = peers::ask_peer(&guard.this.node, peer, &branch) => {
                    is_answered = answer.is_ok();
                    if let Ok(Err(refusal)) = answer {
                        tracing::debug!(%vm, %refusal, "the other site has no such branch");
                    }
                }
                _ = states.wait_for(is_over) => {}
            }
        }
        // Ask about a takeover only once the VM is up, so that a failover that was just requested starts first.
        let is_up = self
            .failed_over
            .desired_failover(&state, &state.vm(vm))
            .is_some_and(|run| self.failed_over.run_progress(&run) > StartProgress::Down);
        if is_answered
            && is_up
            && let Err(refusal) = takeover::query_home_site(&self.node, vm).await
        {
            tracing::debug!(%vm, %refusal, "could not record yet whether the home site has taken over the VM");
        }
        sleep(NOTIFY_INTERVAL).await;
    }

    async fn query_remote_branch(&self, vm: VmId, to: &Fqdn) -> Result<(), Refusal> {
        let state = self.node.state();
        let Some(peer) = state.peers.get(to) else { return Ok(()) };
        if let Ok(ControlAnswer::Branch(Some((id, parent, point)))) =
            peers::ask_peer(&self.node, peer, &rpc::branches(vm)).await?
        {
            self.tasks.commit_step(vm, FailoverStep::Branch(Box::new(Rival::new(to, id, parent, point)))).await?;
        }
        Ok(())
    }

    /// Applies the operator's resolution of a split brain at the primary site, or polls the other site until there is
    /// one.
    pub(in crate::failover) async fn apply_resolution(&self, vm: VmId, rival: Rival) -> Result<(), Refusal> {
        if self.node.state().vm(vm).is_locked() {
            self.local.lock(vm, true).await?;
        }
        self.tasks.set_step(vm, if rival.yielded { Step::Yielded } else { Step::Branched }, None);
        if rival.keep == Some(Side::There) && !rival.yielded {
            if !planted::is(Bug::OldCopyNotStopped) {
                self.local.stop_primary(vm).await?;
                self.local.wait_until_stopped(vm).await?;
            }
            self.tasks.commit_step(vm, FailoverStep::Yielded { id: rival.id }).await?;
            let message = format!(
                "split brain of VM {vm} resolved: the copy at this site was stopped, and the copy at {} is kept; \
                 run `landfall status` for the next step",
                rival.from
            );
            self.node.events.record(Happening::warning("failover_yielded", message).vm(vm).node(&self.node.name));
            return Ok(());
        }
        let query_only = rival.keep != Some(Side::Here);
        let state = self.node.state();
        let peer = state.peers.get(&rival.from).ok_or_else(|| Refusal::not_found("peer", rival.from.as_str()))?;
        let answer = peers::ask_peer(&self.node, peer, &rpc::abandon(vm, rival.id, query_only)).await?;
        if answer.as_ref().is_err_and(|refusal| refusal.code == ONLY_FROM_AWAY) {
            // Reopen the decision. Otherwise it would remain forever and block a failback.
            self.node.proposer.commit(history_command(vm, HistoryStep::Reopen(rival.id))).await?;
        }
        match answer? {
            HandOff::Declined => {
                self.tasks.commit_step(vm, FailoverStep::Merged { id: rival.id }).await?;
                let message = format!(
                    "split brain of VM {vm} resolved: the copy at {} was stopped, and the copy at this site is kept",
                    rival.from
                );
                self.node.events.record(Happening::info("failover_merged", message).vm(vm).node(&self.node.name));
            }
            _ => sleep(NOTIFY_INTERVAL).await,
        }
        Ok(())
    }

    /// Stops a VM that an operator has assigned to the other cluster.
    pub(in crate::failover) async fn stop_reassigned_vm(
        &self,
        vm: VmId,
        unknown_right: UnknownRight,
    ) -> Result<(), Refusal> {
        self.local.lock(vm, true).await?;
        if self.node.state().vm(vm).unknown_right() == Some(&unknown_right) {
            self.local.stop_primary(vm).await
        } else {
            Ok(())
        }
    }
}

/// Commits a step that the other site requested. Fails if that site is marked suspect and the step would end the VM
/// here.
pub(crate) async fn commit_peer_step(node: &Node, vm: VmId, step: FailoverStep) -> Result<(), Refusal> {
    node.proposer.commit(history_command(vm, HistoryStep::Obey(Box::new(step)))).await.map(drop)
}

/// Removes `vm` from the branch requests in flight when it is dropped.
struct NoticeGuard {
    this: SplitBrain,
    vm: VmId,
}

impl Drop for NoticeGuard {
    fn drop(&mut self) {
        self.this.branch_requests.lock().remove(&self.vm);
    }
}
