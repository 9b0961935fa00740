//! Runs the preflight check for a VM that this host may have to start.
//!
//! The result, a *verdict*, is cached for `doctor` and for unplanned failovers, which do not wait for a new check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::admission::{Demand, Freshness, Verdict};
use landfall_proto::message::reading::Note;
use landfall_proto::model::Replica;
use landfall_store::State;
use landfall_vm::admission::{self, Candidate};
use landfall_vm::service::VmState;
use parking_lot::Mutex;

use super::Start;
use crate::codes;
use crate::decide::failover::admission::reserve_memory;
use crate::decide::site::capacity;
use crate::decide::site::run::cpu_proof;
use crate::failover::admission::Admissions;
use crate::failover::context::{SERVICE_DEADLINE, call_within};

/// The latest preflight result of each VM, as reported by the VM service.
pub(in crate::failover) type VerdictCache = Arc<Mutex<BTreeMap<VmId, Verdict>>>;

pub(super) type Arrivals = Arc<Mutex<BTreeMap<VmId, Arrival>>>;

/// What a failback to this host has announced about its VM.
#[derive(Default)]
pub(in crate::failover) struct Arrival {
    /// Whether the failback will start the VM on this host, so that its memory counts as reserved.
    pub(in crate::failover) will_start: bool,
    /// The fetched VM definition, which preflight checks use when this site has no replica.
    pub(in crate::failover) candidate: Option<Candidate>,
}

impl Admissions {
    pub(in crate::failover) fn update_arrival<T>(&self, vm: VmId, change: impl FnOnce(&mut Arrival) -> T) -> T {
        change(self.arrivals.lock().entry(vm).or_default())
    }

    pub(in crate::failover) fn retain_arrivals(&self, keep: impl Fn(&VmId) -> bool) {
        self.arrivals.lock().retain(|vm, _| keep(vm));
    }

    /// Returns the replica of `vm` if this host stores a copy of it and the VM is not already failed over here.
    pub(super) fn standby_replica<'a>(&self, state: &'a State, vm: VmId) -> Option<&'a Replica> {
        let runs_here = state.vm(vm).failover().is_some_and(|failover| failover.host == self.node.me);
        state.vm(vm).replica().filter(|replica| replica.is_kept_at(self.node.me) && !runs_here)
    }

    /// Checks whether `vm` would start on this host, allowing for the memory of other VMs that are about to start.
    /// `command_age` is how long ago the command began to check its VMs, or zero if that is unknown.
    pub async fn check_local_start(&self, vm: VmId, freshness: Freshness, command_age: Duration) -> Verdict {
        let state = self.node.state();
        let mut verdict = match self.standby_replica(&state, vm) {
            Some(_) if freshness == Freshness::Recent => self.verdicts.lock().get(&vm).cloned().unwrap_or_default(),
            Some(replica) => self
                .check_replica(replica, freshness, command_age)
                .await
                .unwrap_or_else(|why| Verdict::pending(why.message)),
            None if state.vm(vm).replica().is_some_and(|replica| !replica.is_kept_at(self.node.me)) => {
                Verdict::pending("the host has no replica of the VM")
            }
            None => self.check_without_replica(vm).await,
        };
        verdict.obstacle = verdict.obstacle.take().or_else(|| self.failing_test(&state, vm)?.fault);
        let mut verdict = self.with_known_memory(Start::on(self.node.me, vm), verdict);
        if self.is_running_here(vm) {
            verdict.demand = Demand::default();
        }
        for other_vm in self.starting_vms(&state).iter().filter(|other_vm| **other_vm != vm) {
            let known_demand = self
                .verdicts
                .lock()
                .get(other_vm)
                .map(|cached_verdict| cached_verdict.demand)
                .filter(|demand| demand.bytes > 0);
            reserve_memory(
                &mut verdict.supply,
                known_demand.unwrap_or(Demand { bytes: capacity::vm_memory(&state, *other_vm), page_kib: None }),
            );
        }
        verdict
    }

    /// Checks the VM definition that a failback has fetched. Until there is one, only reports what the VM's old copy on
    /// this host is missing.
    async fn check_without_replica(&self, vm: VmId) -> Verdict {
        let fetched_definition = self.arrivals.lock().get(&vm).and_then(|arrival| arrival.candidate.clone());
        if let Some(candidate) = fetched_definition {
            return self.check_candidate(vm, &candidate).await.unwrap_or_else(|why| Verdict::pending(why.message));
        }
        let mut verdict = Verdict::default();
        verdict.notes.extend(self.node.vms.notes(Some(vm)).await.into_iter().filter(admission::is_loss));
        verdict
    }

    /// Returns true if `vm` or its old copy is running here, so the host's reported capacity already accounts for it.
    fn is_running_here(&self, vm: VmId) -> bool {
        self.node.vms.vm(vm).is_some_and(|report| report.state == VmState::Running)
    }

    /// Returns the VMs that a failback or a planned restart is about to start on this host.
    fn starting_vms(&self, state: &State) -> BTreeSet<VmId> {
        let is_restarted =
            |vm: &VmId| state.vm(*vm).planned_restart().is_some_and(|planned| planned.to == self.node.me);
        let mut vms: BTreeSet<VmId> = state.vms.planned_restarts.keys().copied().filter(is_restarted).collect();
        vms.extend(self.arrivals.lock().iter().filter(|(_, arrival)| arrival.will_start).map(|(vm, _)| *vm));
        vms.retain(|vm| {
            (state.vms.replicas.contains(vm) || state.vms.inbound.contains(vm)) && !self.is_running_here(*vm)
        });
        vms
    }

    async fn check_candidate(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        call_within(SERVICE_DEADLINE, "check whether a VM can start", self.node.vms.service()?.admit(vm, candidate))
            .await
    }

    /// Asks the VM service to check `replica`, and caches the result. Fails if the service does not respond.
    pub(super) async fn check_replica(
        &self,
        replica: &Replica,
        freshness: Freshness,
        command_age: Duration,
    ) -> Result<Verdict, Refusal> {
        let vm = replica.vm.id;
        let command = replica.vm.launch.command.clone();
        let verdict = if command.is_empty() {
            // A VM without a launch command is started manually.
            Verdict::default()
        } else {
            let folder = self.replicas.folder(&replica.storage, vm)?;
            let mut candidate = Candidate::new(command, self.local.start_terms(replica).await?, folder, freshness);
            candidate.command_age = command_age;
            self.check_candidate(vm, &candidate).await?
        };
        // Do not cache the note that the service cannot run checks: it belongs in a plan, not in `doctor`.
        if freshness == Freshness::Recent || !verdict.notes.iter().any(|note| note.code == codes::NOT_TRIED) {
            self.verdicts.lock().insert(vm, verdict.clone());
        }
        Ok(verdict)
    }

    /// Publishes the cached results to `vm show` and `doctor`, dropping those of VMs that have left or started here.
    pub(super) fn publish_verdicts(&self) {
        let state = self.node.state();
        let mut notes = Vec::new();
        self.verdicts.lock().retain(|vm, verdict| {
            let Some(replica) = self.standby_replica(&state, *vm) else { return false };
            // Report only for a second copy. An obstacle on the replica host is already part of the VM's health.
            notes.extend(admission::refusal(verdict).filter(|_| replica.host != self.node.me).map(|why| Note {
                vm: *vm,
                code: codes::REPLICA_NOT_STARTABLE.to_owned(),
                message: format!("the VM could not be started from the replica's second copy: {}", why.message),
                remedy: why.remedy.unwrap_or_default(),
            }));
            notes.extend(admission::forecast(verdict));
            true
        });
        *self.node.vms.cpu_proven.lock() = cpu_proof::proven_vms(state.runs.values(), &notes);
        *self.node.vms.forecast_notes.lock() = notes;
    }
}
