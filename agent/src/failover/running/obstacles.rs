//! Checks what keeps a replica here from running, both in advance and after a failover.
//!
//! The program that a VM is started with comes with its description, from the other cluster. Whether it is on this node
//! shows only here, and must be known before the VM is stopped there.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::shapes::words::Step;
use landfall_proto::id::VmId;
use landfall_proto::message::control::RunFigures;
use landfall_proto::model::Replica;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use tokio::time::timeout;

use super::runs::silent;
use crate::decide::failover::not_running;
use crate::failover::{Failover, SERVICE_DEADLINE};
use crate::node::workers::Wake;
use landfall_api::events::Happening;

/// How often a failed-over VM or a missing program is checked, so that an installation is noticed quickly.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a program that was found counts as there: programs go with updates of a node, which take longer than this.
const FOUND_FOR: Duration = Duration::from_secs(30);

impl Failover {
    /// Checks each replica of this node repeatedly.
    pub(in crate::failover) fn start_finding_obstacles(&self) {
        self.node.start_worker("obstacles", Wake::every(CHECK_INTERVAL), self, |this, found| {
            Box::pin(this.look_for_obstacles(found))
        });
    }

    async fn look_for_obstacles(&self, found: &mut BTreeMap<VmId, Time>) {
        let state = self.node.state();
        let kept = |vm: VmId| state.replicas.get(&vm).is_some_and(|replica| replica.is_kept_at(self.node.me));
        self.replicas.obstacles.retain(kept);
        let now = self.node.outside.clock.now();
        found.retain(|vm, at| kept(*vm) && now.since(*at) < FOUND_FOR);
        for replica in state.replicas.values().filter(|replica| kept(replica.vm.id)) {
            let vm = replica.vm.id;
            let was_found = found.contains_key(&vm);
            if state.vm(vm).is_failed_over() {
                found.remove(&vm);
                self.note(replica, self.why_not_running(&state, replica), "failover_not_running");
            } else if !was_found {
                // The VM may have left before the cluster could commit its definition.
                drop(self.share_definition(vm).await);
                // If the VM service does not answer, the next round asks again.
                let Ok(obstacle) = self.look_for_program(replica).await else { break };
                if obstacle.is_none() {
                    found.insert(vm, now);
                }
                self.note(replica, obstacle, "replica_not_startable");
            }
        }
    }

    /// As [`Failover::figures`]. Obstacles are checked afresh: a VM may just have come, or its program may just have
    /// been installed, and a VM's release depends on this answer.
    pub async fn figures_now(&self, vm: VmId) -> Option<RunFigures> {
        let state = self.node.state();
        let replica = state.replicas.get(&vm).filter(|replica| replica.is_kept_at(self.node.me));
        // A VM that is failed over to another node may be about to move here.
        let runs_elsewhere = state.vm(vm).promotion.is_some_and(|promotion| promotion.holder != self.node.me);
        let at_rest = !state.vm(vm).is_pinned() || runs_elsewhere;
        let Some(replica) = replica.filter(|_| at_rest) else { return self.figures(vm) };
        // Why a test does not start.
        let of_test = self
            .node
            .runs
            .lock()
            .get(&vm)
            .filter(|run| run.fault.is_some() && Step::of(&run.step).is_some_and(Step::is_starting))
            .cloned();
        if of_test.is_some() && state.vm(vm).test.is_some() {
            return of_test;
        }
        match self.look_for_program(replica).await {
            Ok(Some(fault)) => Some(RunFigures { fault: Some(fault), ..self.figures(vm).unwrap_or_default() }),
            Ok(None) => self.figures(vm).filter(|figures| figures.fault.is_none()),
            Err(_) => self.figures(vm),
        }
    }

    fn why_not_running(&self, state: &State, replica: &Replica) -> Option<Refusal> {
        let promotion = state.vm(replica.vm.id).promotion.filter(|promotion| promotion.holder == self.node.me)?;
        not_running(replica, promotion, self.node.runs.lock().get(&replica.vm.id)?)
            .filter(|_| !state.stays_off(replica.vm.id))
    }

    /// Why the VM's program cannot be started here; `Err` if the VM service does not answer.
    pub(in crate::failover) async fn look_for_program(&self, replica: &Replica) -> Result<Option<Refusal>, Refusal> {
        let (service, command) = (self.node.vms.service()?, &replica.vm.launch.command);
        if command.is_empty() {
            return Ok(None);
        }
        let terms = self.terms(replica).await?;
        match timeout(SERVICE_DEADLINE, service.can_run_with(replica.vm.id, command, &terms)).await {
            Ok(Ok(())) => Ok(None),
            Ok(Err(refusal)) if refusal.class == Class::Refused => Ok(Some(refusal)),
            Ok(Err(refusal)) => Err(refusal),
            Err(_) => Err(silent("say whether a VM can be started")),
        }
    }

    fn note(&self, replica: &Replica, obstacle: Option<Refusal>, kind: &'static str) {
        let (vm, message) = (replica.vm.id, obstacle.as_ref().map(ToString::to_string));
        if self.replicas.obstacles.note(vm, obstacle) {
            let message = format!("{} cannot run here: {}", replica.vm.name, message.unwrap_or_default());
            self.node.events.record(Happening::critical(kind, message).vm(vm).node(&self.node.name));
        }
    }
}
