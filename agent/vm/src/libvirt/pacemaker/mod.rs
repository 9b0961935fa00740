//! Support for VMs that Pacemaker manages. Pacemaker creates them as transient domains, and restarts a VM that is
//! stopped without its knowledge.
//!
//! | VM | Pacemaker resource | libvirt domain |
//! |---|---|---|
//! | running | started | transient; this host saves a copy of the definition |
//! | off, or stopped under a start block | disabled | defined from that copy, so that it can be read and retired |
//! | at the other site | disabled | a replica |
//! | failed over to its home site | disabled and unmanaged | Landfall's, until Pacemaker takes over the running VM |

mod cluster;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::remove;
use parking_lot::Mutex;
use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout};

use self::cluster::Resource;
pub(super) use self::cluster::is_stopping_storage;
use super::catalog::{Catalog, Entry};
use super::daemon::virsh::{ASK, CHANGE, Trouble};
use super::domain::Domain;
use super::host::Host;
use super::machine::Definitions;
use super::replicas::hook::write_private;
use super::replicas::{domains, is_locked};
use crate::aside::blocking;
use crate::codes;
use crate::instant::Note;
use crate::retired::REPLICAS_FOLDER;
use crate::service::{PACEMAKER, PACEMAKER_GROUP, VmRole};

/// How long Pacemaker may take to detect or start a VM. The agent's call times out after 30 s.
const ACTION_TIMEOUT: Duration = Duration::from_secs(25);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The directory of saved definitions, within the replica directory.
const DEFINITIONS_DIR: &str = "pacemaker";

/// The state of the Pacemaker integration. Inactive on a host without Pacemaker.
#[derive(Debug)]
pub(super) struct Pacemaker {
    host: Arc<Host>,
    /// The VM resources from the last refresh, each with its parsed XML file.
    resources: Mutex<BTreeMap<VmId, (Resource, Domain)>>,
    notes: Mutex<Vec<Note>>,
    /// The start blocks set by the current agent. Older ones may be stale, and must not stop a VM on other hosts.
    confirmed_locks: Mutex<BTreeSet<VmId>>,
    /// Serializes changes, and holds each VM's run number and disks from when its definition was last saved.
    saved_states: tokio::sync::Mutex<SavedStates>,
}

type SavedStates = BTreeMap<VmId, (u64, Vec<super::domain::Disk>)>;

/// Returns true if the VM's disks differ from those in Pacemaker's `file`, so a restart would use old data.
fn has_other_disks(vm: &Domain, file: &Domain) -> bool {
    let sources = |domain: &Domain| -> Vec<_> {
        domain.disks.iter().map(|disk| (disk.target.clone(), disk.source.clone())).collect()
    };
    sources(vm) != sources(file)
}

/// Returns true if Pacemaker managed `vm` when it was retired from this host. Performs blocking I/O.
pub(super) fn was_managed(replicas: &Path, vm: VmId) -> bool {
    replicas.join(DEFINITIONS_DIR).join(format!("{vm}.left")).exists()
}

impl Pacemaker {
    pub(super) fn new(host: Arc<Host>) -> Self {
        let (resources, notes, confirmed_locks, saved_states) = Default::default();
        Self { host, resources, notes, confirmed_locks, saved_states }
    }

    /// Reloads the VM resources from Pacemaker.
    pub(super) async fn refresh(&self) {
        let resources = cluster::query_resources().await;
        *self.resources.lock() = resources;
    }

    /// Returns true if `vm` was a Pacemaker resource at the last refresh.
    pub(super) fn has_resource(&self, vm: VmId) -> bool {
        self.resources.lock().contains_key(&vm)
    }

    fn cached_resource(&self, vm: VmId) -> Option<(Resource, Domain)> {
        self.resources.lock().get(&vm).cloned()
    }

    async fn query_resource(&self, vm: VmId) -> Option<Resource> {
        self.refresh().await;
        self.cached_resource(vm).map(|(resource, _)| resource)
    }

    fn state_file(&self, vm: VmId, extension: &str) -> PathBuf {
        self.host.private_dir.join(REPLICAS_FOLDER).join(DEFINITIONS_DIR).join(format!("{vm}.{extension}"))
    }

    async fn write_state_file(&self, file: PathBuf, text: String) -> Result<(), Refusal> {
        blocking(move || write_private(&file, &text)).await
    }

    /// Saves a copy of the definition of `vm`, and returns it.
    async fn save_definition(&self, vm: VmId) -> Result<String, Refusal> {
        let xml = self.host.virsh.run(ASK, &Definitions::dump_command(&vm.to_string())).await?;
        self.write_state_file(self.state_file(vm, "xml"), xml.clone()).await.map(|()| xml)
    }

    async fn delete_definition(&self, vm: VmId) -> Result<(), Refusal> {
        let file = self.state_file(vm, "xml");
        blocking(move || remove(&file)).await
    }

    /// Records that the current agent has set or cleared the start block of `vm`.
    pub(super) fn confirm_lock(&self, vm: VmId, locked: bool) {
        let mut confirmed = self.confirmed_locks.lock();
        _ = if locked { confirmed.insert(vm) } else { confirmed.remove(&vm) };
    }

    /// Treats all start blocks as unconfirmed, after the agent has disconnected.
    pub(super) fn unconfirm_locks(&self) {
        self.confirmed_locks.lock().clear();
    }

    /// Returns `obstacles` plus the notes on Pacemaker's VMs. A transient VM is no obstacle if Landfall can stop it
    /// through Pacemaker, so that note is dropped.
    pub(super) fn notes(&self, obstacles: Vec<Note>) -> Vec<Note> {
        let resources = self.resources.lock();
        let reworded = |note: Note| {
            let Some((resource, _)) = resources.get(&note.vm).filter(|_| note.code == codes::VM_TRANSIENT) else {
                return Some(note);
            };
            let id = &resource.id;
            let remedy = match resource.unclean_stop {
                Some(name) => format!(
                    "before a planned failover, run `crm_resource -r {id} -d {name}` to remove the option that \
                     prevents Pacemaker from shutting the VM down"
                ),
                None => format!(
                    "before a planned failover, let Pacemaker manage resource {id} again; run `crm_mon -1r` to \
                     see why it is unmanaged"
                ),
            };
            (!resource.is_usable()).then_some(Note { remedy, ..note })
        };
        obstacles.into_iter().filter_map(reworded).chain(self.notes.lock().clone()).collect()
    }

    /// Disables the resource of `vm`, keeping the domain defined. Returns true if Pacemaker will shut the VM down.
    pub(super) async fn stop(&self, vm: VmId) -> Result<bool, Refusal> {
        let Some(resource) = self.query_resource(vm).await.filter(|resource| resource.is_managed) else {
            return Ok(false);
        };
        let _guard = self.saved_states.lock().await;
        let xml = self.save_definition(vm).await?;
        // Pacemaker would not stop the VM cleanly, so make the resource unmanaged and let Landfall shut it down.
        if !resource.is_usable() {
            resource.set_managed(false).await?;
        }
        self.host.define(xml).await?;
        if !resource.is_disabled {
            resource.set_enabled(false).await?;
        }
        Ok(resource.is_usable())
    }

    /// Starts `vm` through Pacemaker, which chooses the host. Returns `None` if libvirt should start it instead.
    pub(super) async fn start(&self, catalog: &Catalog, vm: VmId) -> Option<Result<(), Refusal>> {
        let resource = self.query_resource(vm).await.filter(|resource| resource.is_managed)?;
        catalog.invalidate(vm);
        drop(catalog.poll(&self.host).await);
        match catalog.get(vm).ok()?.domain.role {
            // Pacemaker would stop a running VM whose resource is disabled. An error must not block the failover.
            VmRole::FailedOver => drop(resource.set_managed(false).await),
            VmRole::Primary if !is_locked(&self.host.private_dir.join(REPLICAS_FOLDER), vm) => {
                return Some(self.wait_until_started(vm, &resource).await);
            }
            _ => {}
        }
        None
    }

    async fn wait_until_started(&self, vm: VmId, resource: &Resource) -> Result<(), Refusal> {
        let started = async {
            while let Some(current) =
                self.query_resource(vm).await.filter(|current| current.is_disabled || !current.is_active())
            {
                // Repeat this, because a host that still had a start block can disable the resource again.
                if current.is_disabled {
                    current.set_enabled(true).await?;
                }
                sleep(CHECK_INTERVAL).await;
            }
            Ok(())
        };
        timeout(ACTION_TIMEOUT, started).await.unwrap_or_else(|_| Err(timeout_error(resource, "started")))
    }

    /// Prepares for undefining `vm`, and deletes its saved definition. The returned guard blocks other changes.
    pub(super) async fn retire(&self, vm: VmId) -> Result<MutexGuard<'_, SavedStates>, Refusal> {
        let guard = self.saved_states.lock().await;
        // If Pacemaker runs the VM on another host, this one has only a definition that was left behind.
        if let Some(resource) = self.query_resource(vm).await.filter(|resource| !resource.is_elsewhere) {
            if !resource.is_disabled {
                resource.set_enabled(false).await?;
            }
            self.write_state_file(self.state_file(vm, "left"), String::new()).await?;
        }
        self.delete_definition(vm).await.map(|()| guard)
    }

    /// Lets Pacemaker manage a VM again after its failback, without a restart. The resource stays unmanaged if the VM's
    /// disks or name differ from those in Pacemaker's XML file.
    pub(super) async fn hand_over(&self, vm: VmId) -> Result<(), Refusal> {
        self.refresh().await;
        let Some((resource, file)) = self.cached_resource(vm) else { return Ok(()) };
        let _guard = self.saved_states.lock().await;
        let domain = Domain::parse(&self.host.virsh.run(ASK, &["dumpxml", &vm.to_string()]).await?)?;
        if domain.role != VmRole::FailedOver {
            return Ok(());
        }
        if has_other_disks(&domain, &file) || domain.name != file.name {
            return resource.set_managed(false).await;
        }
        if domain.run.is_some() {
            if !resource.is_here {
                resource.set_managed(false).await?;
                resource.refresh().await?;
            }
            // If enabled before it has detected the VM here, Pacemaker would start a second instance.
            let detection = async {
                while !self.query_resource(vm).await.is_some_and(|current| current.is_here) {
                    sleep(CHECK_INTERVAL).await;
                }
            };
            timeout(ACTION_TIMEOUT, detection).await.map_err(|_| timeout_error(&resource, "found"))?;
            resource.set_enabled(true).await?;
        }
        // An empty saved definition tells `reconcile` to undefine the domain and save it, once the VM is a primary.
        self.write_state_file(self.state_file(vm, "xml"), String::new()).await?;
        resource.set_managed(true).await
    }

    /// Brings resources, domains and saved definitions in line with the table in the module documentation.
    pub(super) async fn reconcile(&self, catalog: &Catalog) {
        let mut saved_states = self.saved_states.lock().await;
        self.refresh().await;
        let (resources, mut notes) = (self.resources.lock().clone(), Vec::new());
        saved_states.retain(|vm, _| resources.contains_key(vm));
        for (vm, (resource, file)) in resources {
            let entry = catalog.get(vm).ok();
            let primary = entry.as_ref().filter(|entry| entry.domain.role == VmRole::Primary);
            notes.extend(primary.map(|primary| resource_note(&primary.domain, &resource, &file)));
            notes.extend(primary.and_then(|_| group_note(vm, &resource)));
            let result = match primary.filter(|primary| primary.domain.run.is_some()) {
                _ if !resource.is_managed => Ok(()),
                Some(running) => self.reconcile_running(running, &resource, &mut saved_states).await,
                None => self.reconcile_inactive(catalog, vm, &resource, entry.as_deref()).await,
            };
            if let Err(refusal) = result {
                tracing::info!(%vm, %refusal, "cannot update a VM that Pacemaker manages; retrying");
            }
        }
        *self.notes.lock() = notes;
    }

    async fn reconcile_running(
        &self,
        entry: &Entry,
        resource: &Resource,
        saved_states: &mut SavedStates,
    ) -> Result<(), Refusal> {
        let (vm, state) = (entry.domain.id, (entry.run, entry.domain.disks.clone()));
        let is_handed_over = fs::metadata(self.state_file(vm, "xml")).is_ok_and(|file| file.len() == 0);
        let needs_saved_copy =
            is_handed_over || !entry.domain.marks.is_empty() || self.confirmed_locks.lock().contains(&vm);
        if !needs_saved_copy || (saved_states.get(&vm) == Some(&state) && !is_handed_over) {
            return Ok(());
        }
        if is_handed_over && !resource.is_disabled {
            // Make the domain transient again, so that a migration leaves no definition behind.
            drop(self.host.virsh.run(CHANGE, &["undefine", &vm.to_string(), "--keep-nvram"]).await);
        }
        self.save_definition(vm).await?;
        saved_states.insert(vm, state);
        Ok(())
    }

    /// Reconciles a VM that is not running as a primary on this host.
    async fn reconcile_inactive(
        &self,
        catalog: &Catalog,
        vm: VmId,
        resource: &Resource,
        entry: Option<&Entry>,
    ) -> Result<(), Refusal> {
        let (id, saved_xml) = (vm.to_string(), fs::read_to_string(self.state_file(vm, "xml")).ok());
        let is_locked = self.confirmed_locks.lock().contains(&vm);
        if is_locked && !resource.is_disabled && !resource.is_active() {
            // Landfall's libvirt hook would reject every start.
            resource.set_enabled(false).await?;
            resource.refresh().await?;
        }
        let Some(saved_xml) = saved_xml.filter(|_| entry.is_none_or(|entry| entry.domain.role == VmRole::Primary))
        else {
            return Ok(());
        };
        let domain_id = self.host.virsh.run(ASK, &["domid", &id]).await;
        match domain_id.as_ref().map(|text| text.trim()).map_err(|failure| failure.trouble) {
            Ok("-") if resource.has_moved_away() => {
                // Keep the TPM state, which the other host may share.
                domains::undefine_keeping_files(&self.host.virsh, vm).await?;
                self.delete_definition(vm).await?;
            }
            Err(Trouble::NoDomain) if resource.has_moved_away() => self.delete_definition(vm).await?,
            Err(Trouble::NoDomain) if !resource.is_active() && (resource.is_disabled || is_locked) => {
                self.host.define(saved_xml).await?;
            }
            _ => return Ok(()),
        }
        catalog.invalidate(vm);
        Ok(())
    }
}

fn timeout_error(resource: &Resource, action: &str) -> Refusal {
    let message = format!(
        "Pacemaker has not {action} its resource {} within {}",
        resource.id,
        format_duration(ACTION_TIMEOUT.as_secs())
    );
    Refusal::new(Class::Failed, codes::PACEMAKER_FAILED, message).remedy("run `crm_mon -1rf` to find the cause")
}

fn group_note(vm: VmId, resource: &Resource) -> Option<Note> {
    (!resource.later_members.is_empty()).then(|| Note {
        vm,
        code: PACEMAKER_GROUP.to_owned(),
        message: format!(
            "when the VM is stopped, Pacemaker also stops these members of its resource group: {}",
            resource.later_members.join(", ")
        ),
        remedy: format!("to keep them running, move {} to the end of the group", resource.id),
    })
}

fn resource_note(vm: &Domain, resource: &Resource, file: &Domain) -> Note {
    let (id, path) = (&resource.id, quoted(&resource.file));
    let (code, message, remedy) = match resource.is_disabled && !resource.is_managed && has_other_disks(vm, file) {
        true => (
            codes::PACEMAKER_FILE_OUTDATED,
            format!("Pacemaker will not start the VM, because the disks in {path} differ from the VM's current disks"),
            format!(
                "save the output of `virsh dumpxml --inactive --security-info {}` to that file on each host; \
                 then run `crm_resource -r {id} --refresh`, `crm_resource -r {id} -m -p target-role -v Started` \
                 and `crm_resource -r {id} -m -d is-managed`",
                vm.id
            ),
        ),
        false => (
            PACEMAKER,
            format!("Pacemaker manages the VM as resource {id}, defined in {path}"),
            "no action is needed; Landfall stops and starts the VM through Pacemaker".to_owned(),
        ),
    };
    Note { vm: vm.id, code: code.to_owned(), message, remedy }
}
