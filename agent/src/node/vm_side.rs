//! This node's VM service, by its last report.
//!
//! The service reports once a second, and what is new within half of one. A report is believed for [`STATUS_LIFETIME`];
//! after that the service counts as stopped, whatever it said last, and nothing is concluded from the VMs that it
//! listed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{Revision, StorageName, VmId};
use landfall_proto::message::control::LocalVm;
use landfall_proto::seam::{Clock, Time};
use landfall_proto::{Class, Refusal};
use landfall_vm::admission::is_loss;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};

use crate::codes;
use crate::decide::send::sender::Here;
use crate::decide::site::capacity::Offer;
use crate::node::disk_formats::Retained;
use landfall_vm::attach::status::{Condition, VmServiceStatus};
use landfall_vm::instant::{Abilities, Note};
use landfall_vm::service::{StorageReport, VmReport, VmRole, VmService, VmState};

/// How long a report is believed: four of them. Every node's `node list` is to name a service that hangs within six
/// seconds, and gossip takes up to two of them.
pub const STATUS_LIFETIME: Duration = Duration::from_secs(4);

/// How long a start waits for a recovery point that is being read.
const START_PATIENCE: Duration = Duration::from_secs(100);

/// How long the service may take to list its VMs before its last report stands in.
const LIST_PATIENCE: Duration = Duration::from_millis(500);

/// What the service last said.
#[derive(Clone, Debug, Default)]
pub struct Reported {
    at: Option<Time>,
    degraded: Option<String>,
    pub(super) vms: Arc<[VmReport]>,
    storage: Vec<StorageReport>,
    first_seen: BTreeMap<VmId, Time>,
    /// The revision that it has acknowledged.
    pub applied: Revision,
}

/// The state of the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmServiceState {
    /// It reports and can do all it should.
    Running,
    /// It reports that it cannot.
    Degraded(String),
    /// It does not report.
    Stopped(String),
    /// This node has none: a witness.
    Absent,
}

impl VmServiceState {
    /// Why nothing can be placed here, if so.
    pub fn fault(&self) -> Option<String> {
        match self {
            Self::Running => None,
            Self::Degraded(reason) => Some(format!("is degraded: {reason}")),
            Self::Stopped(reason) => Some(format!("is stopped: {reason}")),
            Self::Absent => Some("is not configured".to_owned()),
        }
    }

    /// The word of `node list`, and the reason.
    pub fn words(&self) -> (&'static str, Option<String>) {
        match self {
            Self::Running => ("running", None),
            Self::Degraded(reason) => ("degraded", Some(reason.clone())),
            Self::Stopped(reason) => ("stopped", Some(reason.clone())),
            Self::Absent => ("none", None),
        }
    }
}

/// The VM service of this node.
#[derive(Clone)]
pub struct VmSide {
    service: Option<Arc<dyn VmService>>,
    clock: Arc<dyn Clock>,
    reported: watch::Sender<Arc<Reported>>,
    /// What it knows of the images of replicated VMs.
    pub retained: Retained,
    /// What this node has for the VMs of other sites, as it was last worked out.
    pub offer: Arc<Mutex<Option<Offer>>>,
    /// The findings about marks that keep VMs from starting here.
    pub bars: Arc<Mutex<Vec<Note>>>,
    /// The findings about VMs that are here although the site's records have them elsewhere.
    pub strays: Arc<Mutex<Vec<Note>>>,
    /// Why failed-over VMs of this node get no points.
    pub own_points: Arc<Mutex<Vec<Note>>>,
    /// What is wrong with the trails of this node.
    pub trails: Arc<Mutex<Vec<Note>>>,
    /// What a start on this node would change in the VMs of its replicas.
    pub forecasts: Arc<Mutex<Vec<Note>>>,
    /// The folder of the operator's steps, which it runs.
    pub steps: Option<std::path::PathBuf>,
    abilities: Arc<OnceCell<Abilities>>,
}

impl VmSide {
    /// A node's VM service that has not reported yet; `None` on a witness.
    pub fn new(service: Option<Arc<dyn VmService>>, clock: Arc<dyn Clock>) -> Self {
        let (reported, retained) = (watch::Sender::new(Arc::default()), Retained::default());
        Self {
            service,
            clock,
            reported,
            retained,
            offer: Arc::default(),
            bars: Arc::default(),
            strays: Arc::default(),
            own_points: Arc::default(),
            trails: Arc::default(),
            forecasts: Arc::default(),
            steps: None,
            abilities: Arc::default(),
        }
    }

    /// The same with a folder of steps.
    #[must_use]
    pub fn with_steps(self, steps: Option<std::path::PathBuf>) -> Self {
        Self { steps, ..self }
    }

    /// The service, to be called; refused on a witness.
    pub fn service(&self) -> Result<&Arc<dyn VmService>, Refusal> {
        self.service.as_ref().ok_or_else(|| {
            Refusal::new(Class::Refused, codes::NO_VM_SERVICE, "this host is a witness and cannot run VMs")
                .remedy("run the command on a host that can run VMs")
        })
    }

    /// What the service can do beside what every one can. It is asked once, and again if it does not answer.
    pub async fn abilities(&self) -> Result<Abilities, Refusal> {
        let service = self.service()?;
        self.abilities.get_or_try_init(|| service.abilities()).await.copied()
    }

    /// [`Abilities::defines_vms`].
    pub async fn defines_vms(&self) -> Result<bool, Refusal> {
        Ok(self.abilities().await?.defines_vms)
    }

    /// Asks what the service can do as soon as it attaches: when that is needed, it may be busy or stopped.
    pub fn learn_abilities(&self) {
        if !self.abilities.initialized() {
            let side = self.clone();
            tokio::spawn(async move { side.abilities().await });
        }
    }

    /// What the service notes of `vm`; without one, all its findings. As many as fit into an answer.
    pub async fn notes(&self, vm: Option<VmId>) -> Vec<Note> {
        let Some(service) = self.service.as_ref().filter(|_| self.fresh().is_some()) else { return Vec::new() };
        let bars = [self.strays.lock().clone(), self.bars.lock().clone(), self.own_points.lock().clone()].concat();
        let trails = self.trails.lock().clone();
        let notes = bars.into_iter().chain(service.notes().await.unwrap_or_default()).chain(trails);
        let notes = notes.chain(self.forecasts.lock().clone());
        let is_finding = |note: &Note| note.is_finding() || is_loss(note) || note.code == codes::REPLICA_NOT_STARTABLE;
        let mut bytes = 0;
        let fits = |note: &Note| {
            bytes += size_of::<Note>() + note.code.len() + note.message.len() + note.remedy.len();
            bytes < landfall_proto::limits::CONTROL_FRAME_MAX / 2
        };
        notes.filter(|note| vm.map_or_else(|| is_finding(note), |vm| note.vm == vm)).take_while(fits).collect()
    }

    /// Starts a VM or shuts it down, and returns once the reports show that.
    pub async fn power(&self, vm: VmId, on: bool) -> Result<(), Refusal> {
        let service = self.service()?;
        let began = self.clock.now();
        while let Err(refusal) = if on { service.start(vm).await } else { service.shut_down(vm).await } {
            // A VM is kept off while its disks are read.
            if refusal.code != codes::VM_FROZEN || self.clock.now().since(began) > START_PATIENCE {
                return Err(refusal);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        self.until_reported(vm, on).await;
        Ok(())
    }

    /// Waits until the reports show that a VM is on, or off. Not for long: it may have changed again.
    pub async fn until_reported(&self, vm: VmId, on: bool) {
        let shows = |report: &VmReport| report.vm.id == vm && (report.state == VmState::Running) == on;
        self.until_shown(|reports| reports.iter().any(shows)).await;
    }

    /// The same until `vm` is reported as this host's own.
    pub async fn until_own(&self, vm: VmId) {
        self.until_shown(|reports| has_own(reports, vm)).await;
    }

    /// The same until `vm` is no longer reported as this host's own.
    pub(crate) async fn until_set_aside(&self, vm: VmId) {
        self.until_shown(|reports| !has_own(reports, vm)).await;
    }

    async fn until_shown(&self, shows: impl Fn(&[VmReport]) -> bool) {
        let mut reports = self.watch();
        _ = tokio::time::timeout(STATUS_LIFETIME, reports.wait_for(|reported| shows(&reported.vms))).await;
    }

    /// Records a report.
    pub fn report(&self, status: VmServiceStatus) {
        let now = self.clock.now();
        self.reported.send_modify(|reported| {
            let first_seen = status
                .vms
                .iter()
                .map(|vm| (vm.vm.id, reported.first_seen.get(&vm.vm.id).copied().unwrap_or(now)))
                .collect();
            *reported = Arc::new(Reported {
                at: Some(now),
                degraded: (status.state == Condition::Degraded)
                    .then(|| status.reason.unwrap_or_else(|| "no reason was reported".to_owned())),
                vms: status.vms.into(),
                storage: status.storage,
                first_seen,
                applied: reported.applied,
            });
        });
    }

    /// Records that the service has applied the settings at `revision`.
    pub fn applied(&self, revision: Revision) {
        self.reported.send_modify(|reported| {
            if reported.applied < revision {
                Arc::make_mut(reported).applied = revision;
            }
        });
    }

    /// What it reports, as it changes.
    pub fn watch(&self) -> watch::Receiver<Arc<Reported>> {
        self.reported.subscribe()
    }

    /// Its current state.
    pub fn state(&self) -> VmServiceState {
        if self.service.is_none() {
            return VmServiceState::Absent;
        }
        let reported = self.reported.borrow();
        match reported.at {
            None => VmServiceState::Stopped("it has not reported to this agent yet".to_owned()),
            Some(at) => {
                let silent = self.clock.now().since(at);
                match &reported.degraded {
                    _ if silent >= STATUS_LIFETIME => {
                        VmServiceState::Stopped(format!("no report for {} s", silent.as_secs()))
                    }
                    Some(reason) => VmServiceState::Degraded(reason.clone()),
                    None => VmServiceState::Running,
                }
            }
        }
    }

    /// The VMs here, or `None` if the service does not report and so nothing is known.
    pub fn vms(&self) -> Option<Arc<[VmReport]>> {
        self.fresh().map(|reported| Arc::clone(&reported.vms))
    }

    /// The VMs here as they are reported to other nodes; none while the service does not report.
    pub fn local(&self) -> Vec<LocalVm> {
        self.vms().unwrap_or_default().iter().map(local).collect()
    }

    /// The same as the service has them at this moment: a VM may have come since its last report. `None` if it is silent.
    pub async fn local_now(&self) -> Option<Vec<LocalVm>> {
        let reported = self.vms()?;
        // Only a hypervisor's VMs come at any moment. A new folder is no VM until its service has reported it.
        if !self.abilities.get().is_some_and(|abilities| abilities.defines_vms) {
            return Some(reported.iter().map(local).collect());
        }
        match tokio::time::timeout(LIST_PATIENCE, self.service.as_ref()?.list()).await {
            Ok(listed) => Some(listed.ok()?.iter().map(local).collect()),
            Err(_) => (self.state() == VmServiceState::Running).then(|| reported.iter().map(local).collect()),
        }
    }

    /// One VM, if it is here; also `None` if nothing is known.
    pub fn vm(&self, vm: VmId) -> Option<VmReport> {
        self.fresh()?.vms.iter().find(|report| report.vm.id == vm).cloned()
    }

    /// The VM as the choice of senders sees it, if it is here. The outer `None` means that nothing is known.
    pub fn here(&self, vm: VmId) -> Option<Option<Here>> {
        let reported = self.fresh()?;
        let found = reported.vms.iter().find(|report| report.vm.id == vm && report.role == VmRole::Primary);
        let is_definition = self.abilities.get().is_some_and(|abilities| abilities.defines_vms);
        if found.is_none() && is_definition && reported.degraded.is_some() {
            // A service that cannot ask its hypervisor lists nothing, and the VM may run on.
            return None;
        }
        Some(found.map(|report| Here {
            since: reported.first_seen.get(&vm).copied().unwrap_or_default(),
            running: report.state == VmState::Running,
            is_definition,
        }))
    }

    /// The storage locations, with their room as last reported.
    pub fn storage(&self) -> Vec<StorageReport> {
        self.reported.borrow().storage.clone()
    }

    /// The storage locations in which nothing can be stored just now, and why; none while the service does not report.
    pub fn storage_faults(&self) -> Vec<(StorageName, String)> {
        let reported = self.fresh();
        let storage = reported.iter().flat_map(|reported| &reported.storage);
        storage.filter_map(|location| Some((location.name.clone(), location.fault.clone()?))).collect()
    }

    fn fresh(&self) -> Option<Arc<Reported>> {
        let reported = Arc::clone(&self.reported.borrow());
        let at = reported.at?;
        (self.clock.now().since(at) < STATUS_LIFETIME).then_some(reported)
    }
}

fn has_own(reports: &[VmReport], vm: VmId) -> bool {
    reports.iter().any(|report| report.vm.id == vm && report.role == VmRole::Primary)
}

fn local(report: &VmReport) -> LocalVm {
    LocalVm {
        replica: report.role == VmRole::Replica,
        running: report.state == VmState::Running,
        fault: report.fault.clone().or_else(|| (report.role == VmRole::Test).then(test_vm)),
        vm: report.vm.clone(),
    }
}

/// Why the VM of a test failover is not replicated itself.
fn test_vm() -> Refusal {
    Refusal::new(
        Class::Refused,
        codes::TEST_VM,
        "this VM is a temporary copy for a test failover, and is removed when the test ends",
    )
    .field("vm")
    .remedy("specify the original VM instead")
}
