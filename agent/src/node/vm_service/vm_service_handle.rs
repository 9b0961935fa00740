//! The agent's handle to this node's VM service, with a cache of the service's latest report.
//!
//! The service reports once a second, and within half a second of a change. A report is valid for [`STATUS_LIFETIME`].
//! After that, the service counts as stopped and its VM list as unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::{NodeName, Revision, StorageName, VmId};
use landfall_proto::message::control::LocalVm;
use landfall_proto::seam::{Clock, Time};
use landfall_proto::{Class, Refusal};
use landfall_vm::admission::{is_loss, merge_cpu_notes};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};

use crate::codes;
use crate::decide::assessment::RESYNC_NOTES;
use crate::decide::send::sender::VmPresence;
use crate::decide::site::capacity::NodeCapacity;
use crate::latest::Latest;
use crate::node::vm_service::disk_formats::RetainedFormats;
use landfall_vm::attach::status::{Condition, VmServiceStatus};
use landfall_vm::instant::{Abilities, Note};
use landfall_vm::service::{StorageReport, VmReport, VmRole, VmService, VmState};
use landfall_vm::shared_scan::SharedScan;

/// How long a report is valid: four reporting intervals. `node list` on any node must show a hung service within 6 s,
/// of which gossip takes up to 2 s.
pub const STATUS_LIFETIME: Duration = Duration::from_secs(4);

/// How long a power change waits while the VM's disks are being read for a recovery point.
const FROZEN_VM_TIMEOUT: Duration = Duration::from_secs(100);

/// How long the service may take to list its VMs before its last report is used instead.
const LIST_TIMEOUT: Duration = Duration::from_millis(500);

/// The VM service's latest report.
#[derive(Clone, Debug, Default)]
pub struct ServiceReport {
    received_at: Option<Time>,
    degraded: Option<String>,
    pub(in crate::node) vms: Arc<[VmReport]>,
    /// The indexes in `vms` by ID. Several entries can have one ID, such as a VM and its replica.
    indexes: BTreeMap<VmId, Vec<usize>>,
    storage: Vec<StorageReport>,
    first_seen: BTreeMap<VmId, Time>,
    /// The newest settings revision that the service has acknowledged.
    pub applied: Revision,
}

impl ServiceReport {
    fn entries_of(&self, vm: VmId) -> impl Iterator<Item = &VmReport> {
        self.indexes.get(&vm).into_iter().flatten().map(|index| &self.vms[*index])
    }
}

/// The health of the VM service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmServiceState {
    /// The service is reporting and fully functional.
    Running,
    /// The service reports a problem.
    Degraded(String),
    /// The service is not reporting.
    Stopped(String),
    /// This node is a witness and has no VM service.
    Absent,
}

impl VmServiceState {
    /// Returns why the service cannot accept replicas, or `None` if it is healthy.
    pub fn problem(&self) -> Option<String> {
        match self {
            Self::Running => None,
            Self::Degraded(reason) => Some(format!("is degraded: {reason}")),
            Self::Stopped(reason) => Some(format!("is stopped: {reason}")),
            Self::Absent => Some("is not configured".to_owned()),
        }
    }

    /// Returns the state's label in `node list`, and the reason if there is one.
    pub fn label_and_reason(&self) -> (&'static str, Option<String>) {
        match self {
            Self::Running => ("running", None),
            Self::Degraded(reason) => ("degraded", Some(reason.clone())),
            Self::Stopped(reason) => ("stopped", Some(reason.clone())),
            Self::Absent => ("none", None),
        }
    }
}

/// The agent's handle to this node's VM service and its latest report.
#[derive(Clone)]
pub struct VmSide {
    service: Option<Arc<dyn VmService>>,
    clock: Arc<dyn Clock>,
    last_report: watch::Sender<Arc<ServiceReport>>,
    /// The committed image formats that the service has accepted.
    pub retained_formats: RetainedFormats,
    /// The last computed capacity that this node offers for the VMs of other sites.
    pub offer: Arc<Mutex<Option<NodeCapacity>>>,
    /// Findings about blocks on starting this host's VMs (*bars*).
    pub bar_notes: Arc<Mutex<Vec<Note>>>,
    /// Findings about VMs that are on this host although the site's records place them elsewhere.
    pub stray_notes: Arc<Mutex<Vec<Note>>>,
    /// Findings about failed-over VMs on this host that get no new recovery points.
    pub own_point_notes: Arc<Mutex<Vec<Note>>>,
    /// Findings about this host's rewind journals.
    pub journal_notes: Arc<Mutex<Vec<Note>>>,
    /// Notes about the branches on this host that do not expire.
    pub branch_notes: Arc<Mutex<Vec<Note>>>,
    /// Notes about kept points that were recently pruned for lack of disk space.
    pub pruning_notes: Arc<Mutex<Vec<Note>>>,
    /// Notes on how each replica's VM would be altered if it started on this host.
    pub forecast_notes: Arc<Mutex<Vec<Note>>>,
    /// The VMs that have passed a drill without the CPU features that this host lacks.
    pub(crate) cpu_proven: Arc<Mutex<BTreeSet<VmId>>>,
    /// The directory of the operator's hook scripts.
    pub hooks_dir: Option<std::path::PathBuf>,
    abilities: Arc<OnceCell<Abilities>>,
    /// The service only lists the notes of all VMs, and a site's plan asks for those of each.
    service_notes: Arc<SharedScan<Vec<Note>>>,
}

impl VmSide {
    /// Creates a handle with no report yet. `service` is `None` on a witness.
    pub fn new(service: Option<Arc<dyn VmService>>, clock: Arc<dyn Clock>) -> Self {
        let (last_report, retained) = (watch::Sender::new(Arc::default()), RetainedFormats::default());
        Self {
            service,
            clock,
            last_report,
            retained_formats: retained,
            offer: Arc::default(),
            bar_notes: Arc::default(),
            stray_notes: Arc::default(),
            own_point_notes: Arc::default(),
            journal_notes: Arc::default(),
            branch_notes: Arc::default(),
            pruning_notes: Arc::default(),
            forecast_notes: Arc::default(),
            cpu_proven: Arc::default(),
            hooks_dir: None,
            abilities: Arc::default(),
            service_notes: Arc::default(),
        }
    }

    /// Sets the directory of the hook scripts.
    #[must_use]
    pub fn with_hooks_dir(self, hooks_dir: Option<std::path::PathBuf>) -> Self {
        Self { hooks_dir, ..self }
    }

    /// Returns the VM service. Fails on a witness.
    pub fn service(&self) -> Result<&Arc<dyn VmService>, Refusal> {
        self.service.as_ref().ok_or_else(|| {
            Refusal::new(Class::Refused, codes::NO_VM_SERVICE, "this host is a witness and cannot run VMs")
                .remedy("run the command on a host that can run VMs")
        })
    }

    /// Returns the service's optional capabilities. The first successful response is cached.
    pub async fn abilities(&self) -> Result<Abilities, Refusal> {
        let service = self.service()?;
        self.abilities.get_or_try_init(|| service.abilities()).await.copied()
    }

    /// Returns [`Abilities::defines_vms`] for this service.
    pub async fn defines_vms(&self) -> Result<bool, Refusal> {
        Ok(self.abilities().await?.defines_vms)
    }

    /// Fetches the service's capabilities in the background, because it may be busy or stopped when they are needed.
    pub fn prefetch_abilities(&self) {
        if !self.abilities.initialized() {
            let handle = self.clone();
            tokio::spawn(async move { handle.abilities().await });
        }
    }

    /// Returns this host's notes about `vm`, or all findings if `vm` is `None`. Truncated to fit into a response.
    pub async fn notes(&self, vm: Option<VmId>) -> Vec<Note> {
        let Some(service) = self.service.as_ref().filter(|_| self.valid_report().is_some()) else { return Vec::new() };
        let agent_notes =
            [self.stray_notes.lock().clone(), self.bar_notes.lock().clone(), self.own_point_notes.lock().clone()]
                .concat();
        let journals = [self.journal_notes.lock().clone(), self.pruning_notes.lock().clone()].concat();
        let service_notes = self.service_notes.run(async { service.notes().await.unwrap_or_default() }).await;
        let notes = agent_notes.into_iter().chain(service_notes).chain(journals);
        let mut forecasts = self.forecast_notes.lock().clone();
        if vm.is_none() {
            let proven = self.cpu_proven.lock();
            forecasts.retain(|note| note.code != codes::CPU_FEATURES || !proven.contains(&note.vm));
            forecasts = merge_cpu_notes(forecasts);
        }
        let notes = notes.chain(forecasts).chain(self.branch_notes.lock().clone());
        let is_advice = |note: &Note| RESYNC_NOTES.contains(&note.code.as_str());
        let is_finding = |note: &Note| {
            note.is_finding()
                || is_advice(note)
                || is_loss(note)
                || crate::decide::site::readiness::affects_verdict(note)
                || [codes::REPLICA_NOT_STARTABLE, codes::BRANCH_KEPT].contains(&note.code.as_str())
        };
        let mut bytes = 0;
        let fits = |note: &Note| {
            bytes += size_of::<Note>() + note.code.len() + note.message.len() + note.remedy.len();
            bytes < landfall_proto::limits::CONTROL_FRAME_MAX / 2
        };
        let mut notes: Vec<Note> =
            notes.filter(|note| vm.map_or_else(|| is_finding(note), |vm| note.vm == vm)).collect();
        // Advice on many VMs must not push a fault out of the message.
        notes.sort_by_key(is_advice);
        notes.into_iter().take_while(fits).collect()
    }

    /// Starts or shuts down a VM, and waits briefly until a report shows the new state.
    pub async fn set_power(&self, vm: VmId, on: bool) -> Result<(), Refusal> {
        let service = self.service()?;
        let started_at = self.clock.now();
        while let Err(refusal) = if on { service.start(vm).await } else { service.shut_down(vm).await } {
            // A VM is kept off while its disks are read.
            if refusal.code != codes::VM_FROZEN || self.clock.now().since(started_at) > FROZEN_VM_TIMEOUT {
                return Err(refusal);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.wait_for_power_state(vm, on).await;
        Ok(())
    }

    /// Waits until a report shows `vm` in the power state `on`. Times out soon, since the state may change again.
    pub async fn wait_for_power_state(&self, vm: VmId, on: bool) {
        let is_expected = |report: &VmReport| report.vm.id == vm && (report.state == VmState::Running) == on;
        self.wait_for_report(|reports| reports.iter().any(is_expected)).await;
    }

    /// Waits briefly until `vm` is reported with the primary role.
    pub async fn wait_until_primary(&self, vm: VmId) {
        self.wait_for_report(|reports| has_primary(reports, vm)).await;
    }

    /// Waits briefly until `vm` is no longer reported with the primary role.
    pub(crate) async fn wait_until_not_primary(&self, vm: VmId) {
        self.wait_for_report(|reports| !has_primary(reports, vm)).await;
    }

    /// Waits briefly until a report has every VM that the service knows now.
    pub(crate) async fn wait_for_new_vms(&self) {
        let listed = self.query_local_vms().await.unwrap_or_default();
        let has_vm = |reports: &[VmReport], vm: VmId| reports.iter().any(|report| report.vm.id == vm);
        self.wait_for_report(|reports| listed.iter().all(|local| has_vm(reports, local.vm.id))).await;
    }

    async fn wait_for_report(&self, is_expected: impl Fn(&[VmReport]) -> bool) {
        let mut reports = self.watch();
        _ = tokio::time::timeout(STATUS_LIFETIME, reports.wait_for(|report| is_expected(&report.vms))).await;
    }

    /// Stores a new report from the service.
    pub fn record_report(&self, status: VmServiceStatus) {
        let now = self.clock.now();
        let mut indexes = BTreeMap::<VmId, Vec<usize>>::new();
        for (index, report) in status.vms.iter().enumerate() {
            indexes.entry(report.vm.id).or_default().push(index);
        }
        self.last_report.send_modify(|report| {
            let first_seen = status
                .vms
                .iter()
                .map(|vm| (vm.vm.id, report.first_seen.get(&vm.vm.id).copied().unwrap_or(now)))
                .collect();
            *report = Arc::new(ServiceReport {
                received_at: Some(now),
                degraded: (status.state == Condition::Degraded)
                    .then(|| status.reason.unwrap_or_else(|| "no reason was reported".to_owned())),
                vms: status.vms.into(),
                indexes,
                storage: status.storage,
                first_seen,
                applied: report.applied,
            });
        });
    }

    /// Records that the service has applied the settings at `revision`.
    pub fn record_applied(&self, revision: Revision) {
        self.last_report.send_modify(|report| {
            if report.applied < revision {
                Arc::make_mut(report).applied = revision;
            }
        });
    }

    /// Subscribes to the service's reports.
    pub fn watch(&self) -> watch::Receiver<Arc<ServiceReport>> {
        self.last_report.subscribe()
    }

    /// Returns the service's current health.
    pub fn state(&self) -> VmServiceState {
        if self.service.is_none() {
            return VmServiceState::Absent;
        }
        let report = self.last_report.latest();
        match report.received_at {
            None => VmServiceState::Stopped("it has not reported to this agent yet".to_owned()),
            Some(at) => {
                let age = self.clock.now().since(at);
                match &report.degraded {
                    _ if age >= STATUS_LIFETIME => {
                        VmServiceState::Stopped(format!("no report for {}", format_duration(age.as_secs())))
                    }
                    Some(reason) => VmServiceState::Degraded(reason.clone()),
                    None => VmServiceState::Running,
                }
            }
        }
    }

    /// Returns this host's VMs, or `None` if they are unknown: there is no valid report, or the service could not list
    /// its hypervisor's VMs.
    pub fn vms(&self) -> Option<Arc<[VmReport]>> {
        let report = self.valid_report()?;
        // A report has no field for a failed listing, which arrives as an error with an empty list.
        let may_have_hypervisor = self.abilities.get().is_none_or(|abilities| abilities.defines_vms);
        let is_unlisted = may_have_hypervisor && report.degraded.is_some() && report.vms.is_empty();
        (!is_unlisted).then(|| Arc::clone(&report.vms))
    }

    /// Returns this host's VMs in the form sent to other nodes. Empty if they are unknown.
    pub fn local(&self) -> Vec<LocalVm> {
        self.vms().unwrap_or_default().iter().map(local).collect()
    }

    /// Queries the service for this host's VMs, since one may have arrived after the last report. Returns `None` if the
    /// service is unavailable.
    pub async fn query_local_vms(&self) -> Option<Vec<LocalVm>> {
        self.valid_report()?;
        let reported_vms = || self.vms().map(|vms| vms.iter().map(local).collect::<Vec<_>>());
        // Only a hypervisor's VMs can appear at any moment. A new directory is not a VM until it has been reported.
        if !self.abilities.get().is_some_and(|abilities| abilities.defines_vms) {
            return reported_vms();
        }
        match tokio::time::timeout(LIST_TIMEOUT, self.service.as_ref()?.list()).await {
            Ok(listed) => Some(listed.ok()?.iter().map(local).collect()),
            Err(_) => reported_vms().filter(|_| self.state() == VmServiceState::Running),
        }
    }

    /// Returns the report for `vm`, or `None` if the VM is not on this host or there is no valid report.
    pub fn vm(&self, vm: VmId) -> Option<VmReport> {
        self.valid_report()?.entries_of(vm).next().cloned()
    }

    /// Returns an error if the service on this `host` has no valid report of its VMs.
    pub fn unreachable_error(&self, host: &NodeName) -> Option<Refusal> {
        self.vms().is_none().then(|| {
            let message = format!("the VM service on {host} is not responding");
            Refusal::new(Class::Unreachable, codes::VM_SERVICE_UNREACHABLE, message)
                .remedy(format!("run `landfall doctor` on {host} to find the cause"))
        })
    }

    /// Returns the VM's presence on this host, for choosing the host that replicates it. Returns `Some(None)` if the VM
    /// is absent, and `None` if that is unknown.
    pub fn presence(&self, vm: VmId) -> Option<Option<VmPresence>> {
        let service_report = self.valid_report()?;
        let vm_report = service_report.entries_of(vm).find(|report| report.role == VmRole::Primary);
        let is_definition = self.abilities.get().is_some_and(|abilities| abilities.defines_vms);
        if vm_report.is_none() && is_definition && service_report.degraded.is_some() {
            // A service that cannot reach its hypervisor lists no VMs, although they may still be running.
            return None;
        }
        Some(vm_report.map(|report| VmPresence {
            since: service_report.first_seen.get(&vm).copied().unwrap_or_default(),
            running: report.state == VmState::Running,
            is_definition,
        }))
    }

    /// Returns the storage locations and their free space, as last reported.
    pub fn storage(&self) -> Vec<StorageReport> {
        self.last_report.latest().storage.clone()
    }

    /// Returns each unusable storage location with its error. Empty if there is no valid report.
    pub fn storage_errors(&self) -> Vec<(StorageName, String)> {
        let report = self.valid_report();
        let storage = report.iter().flat_map(|report| &report.storage);
        storage.filter_map(|location| Some((location.name.clone(), location.fault.clone()?))).collect()
    }

    fn valid_report(&self) -> Option<Arc<ServiceReport>> {
        let report = self.last_report.latest();
        let at = report.received_at?;
        (self.clock.now().since(at) < STATUS_LIFETIME).then_some(report)
    }
}

fn has_primary(reports: &[VmReport], vm: VmId) -> bool {
    reports.iter().any(|report| report.vm.id == vm && report.role == VmRole::Primary)
}

fn local(report: &VmReport) -> LocalVm {
    LocalVm {
        replica: report.role == VmRole::Replica,
        running: report.state == VmState::Running,
        fault: report.fault.clone().or_else(|| (report.role == VmRole::Test).then(test_vm_error)),
        vm: report.vm.clone(),
    }
}

/// Returns the error that explains why a test failover's VM cannot be replicated.
fn test_vm_error() -> Refusal {
    Refusal::new(
        Class::Refused,
        codes::TEST_VM,
        "this VM is a temporary copy for a test failover, and is removed when the test ends",
    )
    .field("vm")
    .remedy("specify the original VM instead")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures_util::future::join_all;
    use landfall_proto::machine::MachineClock;
    use landfall_vm::service::{FreezeId, Frozen, Registration, SettingsView, Thawed};

    use super::*;

    /// A service that counts the requests for its notes.
    #[derive(Debug, Default)]
    struct Counting(AtomicU32);

    #[async_trait::async_trait]
    impl VmService for Counting {
        async fn notes(&self) -> Result<Vec<Note>, Refusal> {
            self.0.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(10)).await;
            Ok(Vec::new())
        }
        async fn probe(&self) -> Result<(), Refusal> {
            unreachable!()
        }
        async fn list(&self) -> Result<Vec<VmReport>, Refusal> {
            unreachable!()
        }
        async fn apply_settings(&self, _: &SettingsView) -> Result<(), Refusal> {
            unreachable!()
        }
        async fn register(&self, _: &Registration) -> Result<(), Refusal> {
            unreachable!()
        }
        async fn unregister(&self, _: VmId) -> Result<(), Refusal> {
            unreachable!()
        }
        async fn start(&self, _: VmId) -> Result<(), Refusal> {
            unreachable!()
        }
        async fn stop(&self, _: VmId) -> Result<(), Refusal> {
            unreachable!()
        }
        async fn freeze(&self, _: VmId, _: Duration) -> Result<Frozen, Refusal> {
            unreachable!()
        }
        async fn thaw(&self, _: FreezeId) -> Result<Thawed, Refusal> {
            unreachable!()
        }
        async fn storage(&self) -> Result<Vec<StorageReport>, Refusal> {
            unreachable!()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_for_the_notes_of_many_vms_share_the_list_of_the_service() {
        let service = Arc::new(Counting::default());
        let side = VmSide::new(Some(service.clone()), Arc::new(MachineClock));
        let (vms, storage) = (Vec::new(), Vec::new());
        side.record_report(VmServiceStatus { state: Condition::Running, reason: None, vms, storage, pid: 1 });
        join_all((0..20).map(|number| side.notes(Some(VmId(uuid::Uuid::from_u128(number)))))).await;
        assert_eq!(service.0.load(Ordering::Relaxed), 2);
    }
}
