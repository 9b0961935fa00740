//! Keeps the replicas registered with the VM service in sync with the committed state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::{StorageName, VmId, VmName};
use landfall_proto::model::Replica;
use landfall_replica::folder;
use landfall_store::State;
use landfall_vm::service::{Registration, VmRole, VmService};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::space::Space;
use super::stores::{REGISTER_DEADLINE, SharedStore, Stores};
use crate::latest::Latest;
use crate::node::Node;
use crate::node::workers::blocking::blocking;
use crate::node::workers::changes::{Changed, Changes};

/// How often all registrations are checked, even if the committed state has not changed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the VMs whose replica or failover differs between the earlier state `before` and `state`.
fn changed_since(state: &State, before: &State) -> BTreeSet<VmId> {
    let mut changed = state.vms.replicas.changed_since(&before.vms.replicas);
    changed.extend(state.runs_changed_since(before));
    changed
}

/// The worker that registers and unregisters replicas.
#[derive(Clone)]
struct Registrar {
    node: Node,
    stores: Arc<Stores>,
    space: Space,
    listed_by_service: Arc<Mutex<BTreeSet<VmId>>>,
    /// Replicas that are unregistered but may still be in an outdated list of the VM service.
    unregistered: Arc<Mutex<BTreeSet<VmId>>>,
}

pub(super) fn start(stores: Arc<Stores>, space: Space) {
    let (listed_by_service, unregistered) = Default::default();
    let registrar = Registrar { node: stores.node.clone(), stores, space, listed_by_service, unregistered };
    registrar.node.start_loop("registrations", &registrar, Registrar::run_registration_loop);
}

impl Registrar {
    async fn run_registration_loop(self) {
        let mut changes = Changes::subscribe(&self.node, CHECK_INTERVAL);
        let mut names = BTreeMap::new();
        while let Some(changed) = changes.next().await {
            let state = self.node.state();
            match changed {
                Changed::Anything => self.sync_registrations(&state, &mut names, |_| true).await,
                Changed::Committed(before) => {
                    let changed_vms = changed_since(&state, &before);
                    if !changed_vms.is_empty() {
                        self.sync_registrations(&state, &mut names, |vm| changed_vms.contains(vm)).await;
                    }
                }
            }
        }
    }

    /// Registers or unregisters the replicas that match `filter`, according to `state`.
    ///
    /// `names` tracks the registered names and storage locations. A renamed VM is registered again, so that another VM
    /// can use its old name. So is a moved replica, because the registration names its folder.
    async fn sync_registrations(
        &self,
        state: &State,
        names: &mut BTreeMap<VmId, (VmName, StorageName)>,
        filter: impl Fn(&VmId) -> bool,
    ) {
        let Ok(service) = self.node.vms.service() else { return };
        let Some(listed) = self.node.vms.vms() else { return };
        let replicas = listed.iter().filter(|report| report.role == VmRole::Replica).map(|report| report.vm.id);
        let replicas: BTreeSet<VmId> = replicas.filter(&filter).collect();
        let failed_over = listed.iter().filter(|report| report.role == VmRole::FailedOver).map(|report| report.vm.id);
        let failed_over: BTreeSet<VmId> = failed_over.collect();
        let selected_replicas = state.vms.replicas.iter().filter(|(vm, _)| filter(vm)).map(|(_, replica)| replica);
        for replica in selected_replicas.filter(|replica| replica.receiver() == self.node.me) {
            let vm = replica.vm.id;
            if state.vm(vm).is_pinned() || failed_over.contains(&vm) {
                // The task that runs the VM, cancels its failover or imports its disks handles the registration.
                continue;
            }
            let registered = self.node.registered.latest().get(&vm) == Some(&replica.epoch);
            let is_listed = replicas.contains(&vm);
            // The service's list may predate the registration. A missing VM counts as lost only if it was listed
            // before.
            let is_lost = !is_listed && self.listed_by_service.lock().remove(&vm);
            if is_listed {
                self.listed_by_service.lock().insert(vm);
            }
            self.space.probe_if_due(replica).await;
            let current = (replica.vm.name.clone(), self.stores.locations.location(&replica.storage, vm));
            let has_changed = names.get(&vm).is_some_and(|before| *before != current);
            if self.stores.still_fails_to_open(replica).await || (registered && !is_lost && !has_changed) {
                continue;
            }
            match timeout(REGISTER_DEADLINE, self.register(service.as_ref(), replica)).await {
                Ok(Ok(())) => {
                    self.unregistered.lock().remove(&vm);
                    names.insert(vm, current);
                    let epoch = replica.epoch;
                    self.node.registered.send_modify(|registered| {
                        Arc::make_mut(registered).insert(vm, epoch);
                    });
                }
                Ok(Err(refusal)) => tracing::warn!(%vm, %refusal, "failed to register a replica with the VM service"),
                Err(_) => tracing::warn!(%vm, "timed out registering a replica with the VM service"),
            }
        }
        names.retain(|vm, _| state.vms.replicas.contains(vm));
        self.close_unassigned(state, &filter).await;
        let registered = self.node.registered.latest();
        self.unregistered.lock().retain(|vm| listed.iter().any(|report| report.vm.id == *vm));
        let is_hosted_here =
            |vm: &VmId| state.vms.replicas.get(vm).is_some_and(|replica| replica.receiver() == self.node.me);
        let obsolete: BTreeSet<VmId> =
            replicas.into_iter().filter(|vm| !is_hosted_here(vm) && !self.unregistered.lock().contains(vm)).collect();
        if !obsolete.is_empty() && self.node.consensus.status().leader.is_some() {
            self.unregister_all(service.as_ref(), &obsolete).await;
        }
        for vm in registered.keys().filter(|vm| filter(vm) && !is_hosted_here(vm)) {
            self.node.registered.send_modify(|registered| {
                Arc::make_mut(registered).remove(vm);
            });
        }
    }

    /// Closes the stores of replicas that are no longer assigned to this node, so their files can be deleted or
    /// replaced.
    async fn close_unassigned(&self, state: &State, filter: impl Fn(&VmId) -> bool) {
        let is_assigned = |vm: &VmId| {
            let me = self.node.me;
            // During a reversal, the new replica host may be copying retained points from this node.
            state.vm(*vm).returning().is_some()
                || state
                    .vms
                    .replicas
                    .get(vm)
                    .is_some_and(|replica| replica.is_kept_at(me) || replica.copying_since(me).is_some())
        };
        // A former replica is opened on demand, and stays open while it is in use.
        let is_used = |vm: &VmId, store: &SharedStore| {
            let is_wanted =
                self.stores.has_readers(*vm) || state.vm(*vm).test().is_some() || Arc::strong_count(store) > 1;
            is_wanted && !state.vms.replicas.contains(vm) && self.stores.locations.is_former(*vm)
        };
        let should_close = |(vm, store): &(&VmId, &SharedStore)| filter(vm) && !is_assigned(vm) && !is_used(vm, store);
        let to_close: Vec<VmId> =
            self.stores.open.lock().await.iter().filter(should_close).map(|(vm, _)| *vm).collect();
        for vm in to_close {
            self.stores.close(vm).await;
        }
    }

    async fn register(&self, service: &dyn VmService, replica: &Replica) -> Result<(), Refusal> {
        let folder = self.stores.folder(&replica.storage, replica.vm.id)?;
        let (path, acknowledged) = (folder.clone(), self.stores.has_acknowledged(replica));
        let prepare_folder = blocking(move || match acknowledged {
            true => folder::check_acknowledged(&path),
            false => folder::make_folder(&path),
        });
        let registration = Registration {
            vm: replica.vm.clone(),
            primary: replica.primary.clone(),
            epoch: replica.epoch,
            folder,
            run: None,
        };
        // Run both concurrently, because a `Place` request waits for both. If the folder is unavailable, the replica is
        // registered again later, or placed elsewhere and unregistered here.
        let prepare_folder = async {
            let Err(why) = prepare_folder.await else { return Ok(()) };
            let why = self.stores.locations.with_found_files(replica, why).await;
            self.stores.statistics.record_open_error(replica.vm.id, &why);
            Err(why)
        };
        tokio::try_join!(prepare_folder, service.register(&registration))?;
        let message =
            format!("the replica of {} was registered on this host; it stays off until a failover", replica.vm.name);
        self.node.events.record(Happening::info("replica_registered", message).vm(replica.vm.id).node(&self.node.name));
        Ok(())
    }

    /// Unregisters the VMs in `obsolete` that are still replicas. Queries the VM service first, because its cached
    /// report may predate a failover and reversal.
    async fn unregister_all(&self, service: &dyn VmService, obsolete: &BTreeSet<VmId>) {
        let Ok(Ok(listed)) = timeout(REGISTER_DEADLINE, service.list()).await else {
            return tracing::warn!(
                "cannot get the list of VMs from the VM service, so old replicas stay registered for now"
            );
        };
        for report in listed.iter().filter(|report| report.role == VmRole::Replica && obsolete.contains(&report.vm.id))
        {
            if self.unregister(service, report.vm.id).await {
                self.unregistered.lock().insert(report.vm.id);
            }
        }
    }

    /// Unregisters a replica from the VM service. Returns true on success.
    async fn unregister(&self, service: &dyn VmService, vm: VmId) -> bool {
        match timeout(REGISTER_DEADLINE, service.unregister(vm)).await {
            Ok(Ok(())) => {
                let message =
                    "a replica that no longer belongs to this host was unregistered; its files are kept for at \
                     least a day"
                        .to_owned();
                self.node.events.record(Happening::info("replica_unregistered", message).vm(vm).node(&self.node.name));
                return true;
            }
            Ok(Err(refusal)) => tracing::warn!(%vm, %refusal, "failed to unregister a replica from the VM service"),
            Err(_) => tracing::warn!(%vm, "timed out unregistering a replica from the VM service"),
        }
        false
    }
}
