//! Monitors for *obstacles*: problems that keep a VM from running on this host, before or after a failover.
//!
//! Every host with a copy of the replica checks periodically, even while the VM is failed over to another host.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Step;
use landfall_proto::id::VmId;
use landfall_proto::message::control::InstanceFigures;
use landfall_proto::model::Replica;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::admission::{Freshness, refusal};

use crate::decide::failover::not_running_error;
use crate::failover::admission::Admissions;
use crate::node::workers::Wake;

/// How often failed-over VMs and failing replicas are checked, so that a fix is noticed quickly.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a passed check remains valid. Programs disappear only in host upgrades, which take longer than this.
const PASSED_CHECK_TTL: Duration = Duration::from_secs(30);

impl Admissions {
    /// Starts the worker that periodically checks each replica on this host.
    pub(in crate::failover) fn start_obstacle_worker(&self) {
        self.node.start_worker("obstacles", Wake::every(CHECK_INTERVAL), self, |this, passed_at| {
            Box::pin(this.check_obstacles(passed_at))
        });
    }

    async fn check_obstacles(&self, passed_at: &mut BTreeMap<VmId, Time>) {
        let state = self.node.state();
        let is_local = |vm: VmId| state.vm(vm).replica().is_some_and(|replica| replica.is_kept_at(self.node.me));
        self.replicas.statistics.obstacles.retain(is_local);
        let now = self.node.outside.clock.now();
        passed_at.retain(|vm, at| is_local(*vm) && now.since(*at) < PASSED_CHECK_TTL);
        for replica in state.vms.replicas.values().filter(|replica| is_local(replica.vm.id)) {
            let vm = replica.vm.id;
            let has_passed = passed_at.contains_key(&vm);
            if self.standby_replica(&state, vm).is_none() {
                passed_at.remove(&vm);
                self.record_obstacle(replica, self.why_not_running(&state, replica), "failover_not_running");
            } else if !has_passed {
                // The VM may have left before the cluster could commit its definition.
                drop(self.local.share_definition(vm).await);
                // If the VM service does not answer, the next round asks again.
                let verdict = match self.check_replica(replica, Freshness::Recent, Duration::ZERO).await {
                    Ok(verdict) => verdict,
                    Err(why) if why.class == Class::Unreachable => break,
                    Err(_) => continue,
                };
                let obstacle = refusal(&verdict);
                if obstacle.is_none() && verdict.pending.is_none() {
                    passed_at.insert(vm, now);
                }
                self.record_obstacle(replica, obstacle, "replica_not_startable");
            }
        }
        self.publish_verdicts();
    }

    /// Like [`Self::run_status`], but checks for obstacles again. The replica may be new or a missing program just
    /// installed, and the VM's handover depends on the result.
    pub async fn fresh_run_status(&self, vm: VmId) -> Option<InstanceFigures> {
        let state = self.node.state();
        let replica = state.vm(vm).replica().filter(|replica| replica.is_kept_at(self.node.me));
        // A VM that is failed over to another node may be about to move here.
        let runs_elsewhere = state.vm(vm).failover().is_some_and(|failover| failover.host != self.node.me);
        let is_standby = !state.vm(vm).is_pinned() || runs_elsewhere;
        let Some(replica) = replica.filter(|_| is_standby) else { return self.run_status(vm) };
        if let Some(test_status) = self.failing_test(&state, vm) {
            return Some(test_status);
        }
        match self.check_replica(replica, Freshness::Recent, Duration::ZERO).await.map(|verdict| refusal(&verdict)) {
            Ok(Some(fault)) => Some(InstanceFigures { fault: Some(fault), ..self.run_status(vm).unwrap_or_default() }),
            Ok(None) => self.run_status(vm).filter(|figures| figures.fault.is_none()),
            Err(_) => self.run_status(vm),
        }
    }

    fn why_not_running(&self, state: &State, replica: &Replica) -> Option<Refusal> {
        let failover = state.vm(replica.vm.id).failover().filter(|failover| failover.host == self.node.me)?;
        not_running_error(replica, failover, self.node.failover_progress.lock().get(&replica.vm.id)?)
            .filter(|_| !state.vm(replica.vm.id).stays_off())
    }

    /// Returns the status of a test failover of `vm` that is failing to start on this host.
    pub(super) fn failing_test(&self, state: &State, vm: VmId) -> Option<InstanceFigures> {
        state.vm(vm).test()?;
        let is_failing =
            |run: &&InstanceFigures| run.fault.is_some() && Step::of(&run.step).is_some_and(Step::is_starting);
        self.node.failover_progress.lock().get(&vm).filter(is_failing).cloned()
    }

    fn record_obstacle(&self, replica: &Replica, obstacle: Option<Refusal>, kind: &'static str) {
        let (vm, message) = (replica.vm.id, obstacle.as_ref().map(ToString::to_string));
        if self.replicas.statistics.obstacles.update(vm, obstacle) {
            let message = format!("{} cannot run on this host: {}", replica.vm.name, message.unwrap_or_default());
            self.node.events.record(Happening::critical(kind, message).vm(vm).node(&self.node.name));
        }
    }

    /// Returns this host's status in the failover of `vm`. Without a failover, reports any obstacle to running the VM.
    pub fn run_status(&self, vm: VmId) -> Option<InstanceFigures> {
        let obstacle = || {
            Some(InstanceFigures {
                fault: Some(self.replicas.statistics.obstacles.get(vm)?),
                ..InstanceFigures::default()
            })
        };
        self.node.failover_progress.lock().get(&vm).cloned().or_else(obstacle)
    }
}
