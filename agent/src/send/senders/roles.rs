//! Claims and releases this node's role as the sender of a VM.

use landfall_api::events::Happening;
use landfall_proto::Code;
use landfall_proto::model::{Command, Primary};
use landfall_store::state::State;

use super::{CHECK_INTERVAL, Senders};
use crate::decide::send::sender;
use crate::decide::send::sender::Step;
use crate::latest::Latest;
use crate::node::vm_service::vm_locations;

impl Senders {
    /// Commits changes to this node's sender roles. Each VM gets its own task, as a commit may take as long as a
    /// failover.
    pub(super) fn reconcile_roles(&self, state: &State) {
        let now = self.node().outside.clock.now();
        let view = self.node().view.latest();
        for primary in state.vms.primaries.values() {
            let vm = primary.vm.id;
            let Some(presence) = self.node().vms.presence(vm) else { continue };
            // The host that writes the VM's disks in a failback remains the sender, even while it redefines the VM.
            if state.vm(vm).inbound().is_some()
                && primary.sender == Some(self.node().me)
                && state.vm(vm).inbound_host() == primary.sender
            {
                continue;
            }
            // This is only a hint. The leader decides for itself whether the sender is down before it commits.
            let is_sender_down = primary.sender.is_some_and(|sender| !view.get(&sender).is_some_and(|seen| seen.live));
            let Some(step) = sender::next_step(primary, self.node().me, presence, is_sender_down, now) else {
                continue;
            };
            if !self.try_begin_commit(vm) {
                continue;
            }
            let down_after = state.resolved_settings().node_down_after;
            let fallback = sender::next_step_if_overruled(primary, self.node().me, presence, down_after, now)
                .filter(|_| is_sender_down);
            let (this, primary) = (self.clone(), primary.clone());
            self.node().tasks.spawn(async move {
                this.reconcile_role(&primary, step, fallback).await;
                this.end_commit(vm);
            });
        }
    }

    /// Commits the role change `step`, or `fallback` if the leader does not consider the current sender down.
    async fn reconcile_role(&self, primary: &Primary, step: Step, fallback: Option<Step>) {
        let (vm, name) = (primary.vm.id, &primary.vm.name);
        if step == Step::Release && self.should_keep_role(primary).await {
            return;
        }
        let commit = |step| {
            let command = match step {
                Step::Acquire { down } => {
                    Command::AcquireSender { vm, member: self.node().me, epoch: primary.sender_epoch, down }
                }
                Step::Release => Command::ReleaseSender { vm, member: self.node().me },
            };
            self.node().proposer.commit(command)
        };
        let committed = match (commit(step).await, fallback) {
            (Err(refusal), Some(fallback)) if Code::of(&refusal) == Some(Code::SenderNotDown) => commit(fallback).await,
            (committed, _) => committed,
        };
        match committed {
            Ok(_) => {
                let is_sender =
                    self.node().state().vm(vm).primary().is_some_and(|current| current.sender == Some(self.node().me));
                let message = match step {
                    Step::Acquire { .. } if is_sender => format!("{name} is now replicated from this host"),
                    Step::Acquire { .. } => {
                        format!("{name} exists on this host, but also on another host that is replicating it")
                    }
                    Step::Release => format!("{name} is no longer on this host, so this host stopped replicating it"),
                };
                self.node().events.record(Happening::info("sender_role", message).vm(vm).node(&self.node().name));
            }
            Err(refusal) => tracing::info!(%vm, ?step, %refusal, "failed to record a change of the VM's source host"),
        }
    }

    /// Returns true if this node should remain the sender of a VM that is defined here but not running.
    ///
    /// The node yields only to a rival (another host that claims the VM) that runs it: for 0.3 agents, a claim needs
    /// only a definition. It never yields after the VM was released to another site, since any instance running here
    /// is then an old copy.
    async fn should_keep_role(&self, primary: &Primary) -> bool {
        let vm = primary.vm.id;
        if primary.sender != Some(self.node().me) || self.node().vms.presence(vm) == Some(None) {
            return false;
        }
        let runs_on = vm_locations::recent_survey(self.node(), CHECK_INTERVAL).await.locate(vm).runs_on;
        self.node().state().vm(vm).is_released() || !runs_on.iter().any(|host| primary.rivals.contains(host))
    }
}
