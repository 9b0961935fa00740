//! VMs that Pacemaker runs. It creates them as transient domains, and would start again one that is stopped behind its back.
//!
//! | the VM | its resource | its domain |
//! |---|---|---|
//! | runs | started | transient; the host remembers its definition |
//! | is off, or locked and has ended | disabled | defined from that memory, so that it can be read and set aside |
//! | is away | disabled | a replica |
//! | is failed over to its home | disabled and not managed | Landfall's, until Pacemaker takes it over as it runs |

mod cluster;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{folder_of, remove};
use parking_lot::Mutex;
use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout};

use self::cluster::Resource;
pub(super) use self::cluster::stops_storage;
use super::catalog::{Catalog, Entry};
use super::daemon::virsh::{ASK, CHANGE, Trouble};
use super::domain::Domain;
use super::host::Host;
use super::machine::Description;
use super::replicas::hook::{create_folder, write};
use super::replicas::{domains, is_locked};
use crate::aside::blocking;
use crate::codes;
use crate::instant::Note;
use crate::retired::REPLICAS;
use crate::service::{PACEMAKER, PACEMAKER_GROUP, VmRole};

/// How long Pacemaker may take to find or to start a VM: the agent waits for 30 s.
const PATIENCE: Duration = Duration::from_secs(25);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The folder of the remembered definitions, within that of the replicas.
const FOLDER: &str = "pacemaker";

/// The Pacemaker of this host, if it has one.
#[derive(Debug)]
pub(super) struct Pacemaker {
    host: Arc<Host>,
    /// Its VMs as they were last seen, each as its file describes it.
    known: Mutex<BTreeMap<VmId, (Resource, Domain)>>,
    notes: Mutex<Vec<Note>>,
    /// The locks that the present agent has set. An older one may be outdated, and must not stop a VM on other hosts.
    confirmed: Mutex<BTreeSet<VmId>>,
    /// Held while anything is changed. It has the state of each VM of which the definition was last remembered.
    turn: tokio::sync::Mutex<Remembered>,
}

type Remembered = BTreeMap<VmId, (u64, Vec<super::domain::Disk>)>;

/// Whether the VM lacks a disk of its `file`, or has it in another place. Pacemaker's next start would use old data.
fn has_other_disks(vm: &Domain, file: &Domain) -> bool {
    let places = |domain: &Domain| -> Vec<_> {
        domain.disks.iter().map(|disk| (disk.target.clone(), disk.source.clone())).collect()
    };
    places(vm) != places(file)
}

/// Whether Pacemaker's VM has left this host, whose service has the folder `replicas`. Blocks.
pub(super) fn has_had(replicas: &Path, vm: VmId) -> bool {
    replicas.join(FOLDER).join(format!("{vm}.left")).exists()
}

impl Pacemaker {
    pub(super) fn new(host: Arc<Host>) -> Self {
        let (known, notes, confirmed, turn) = Default::default();
        Self { host, known, notes, confirmed, turn }
    }

    /// Asks Pacemaker for its VMs.
    pub(super) async fn look(&self) {
        let found = cluster::resources().await;
        *self.known.lock() = found;
    }

    /// Whether `vm` was Pacemaker's at the last look.
    pub(super) fn has(&self, vm: VmId) -> bool {
        self.known.lock().contains_key(&vm)
    }

    fn last_seen(&self, vm: VmId) -> Option<(Resource, Domain)> {
        self.known.lock().get(&vm).cloned()
    }

    async fn resource(&self, vm: VmId) -> Option<Resource> {
        self.look().await;
        self.last_seen(vm).map(|(resource, _)| resource)
    }

    fn file(&self, vm: VmId, extension: &str) -> PathBuf {
        self.host.private.join(REPLICAS).join(FOLDER).join(format!("{vm}.{extension}"))
    }

    async fn keep(&self, file: PathBuf, text: String) -> Result<(), Refusal> {
        blocking(move || create_folder(folder_of(&file)).and_then(|()| write(&file, &text, 0o600))).await
    }

    /// Remembers the definition of `vm`, and gives it.
    async fn remember(&self, vm: VmId) -> Result<String, Refusal> {
        let xml = self.host.virsh.run(ASK, &Description::question(&vm.to_string())).await?;
        self.keep(self.file(vm, "xml"), xml.clone()).await.map(|()| xml)
    }

    async fn forget(&self, vm: VmId) -> Result<(), Refusal> {
        let file = self.file(vm, "xml");
        blocking(move || remove(&file)).await
    }

    /// The agent has just locked `vm`, or freed it.
    pub(super) fn confirm_lock(&self, vm: VmId, locked: bool) {
        let mut confirmed = self.confirmed.lock();
        _ = if locked { confirmed.insert(vm) } else { confirmed.remove(&vm) };
    }

    /// The agent is gone.
    pub(super) fn doubt_locks(&self) {
        self.confirmed.lock().clear();
    }

    /// The `obstacles` to planned failovers without those that Pacemaker lifts, and what is to be known of its VMs.
    pub(super) fn notes(&self, obstacles: Vec<Note>) -> Vec<Note> {
        let known = self.known.lock();
        let reworded = |note: Note| {
            let Some((resource, _)) = known.get(&note.vm).filter(|_| note.code == codes::VM_TRANSIENT) else {
                return Some(note);
            };
            let id = &resource.id;
            let remedy = match resource.odd_stop {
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

    /// Has Pacemaker stop `vm`, which stays defined. Whether it is Pacemaker's.
    pub(super) async fn stop(&self, vm: VmId) -> Result<bool, Refusal> {
        let Some(resource) = self.resource(vm).await.filter(|resource| resource.is_managed) else { return Ok(false) };
        let _turn = self.turn.lock().await;
        let xml = self.remember(vm).await?;
        // Whatever its agent would do at a stop, it finds the VM off.
        if !resource.is_usable() {
            resource.manage(false).await?;
        }
        self.host.define(xml).await?;
        if !resource.is_disabled {
            resource.enable(false).await?;
        }
        Ok(resource.is_usable())
    }

    /// Has Pacemaker start `vm` on the host of its choice; `None` if libvirt is to start it.
    pub(super) async fn start(&self, catalog: &Catalog, vm: VmId) -> Option<Result<(), Refusal>> {
        let resource = self.resource(vm).await.filter(|resource| resource.is_managed)?;
        catalog.invalidate(vm);
        drop(catalog.poll(&self.host).await);
        match catalog.get(vm).ok()?.domain.role {
            // It would stop a VM that it finds running while that is disabled. A failover goes on without.
            VmRole::FailedOver => drop(resource.manage(false).await),
            VmRole::Primary if !is_locked(&self.host.private.join(REPLICAS), vm) => {
                return Some(self.until_started(vm, &resource).await);
            }
            _ => {}
        }
        None
    }

    async fn until_started(&self, vm: VmId, resource: &Resource) -> Result<(), Refusal> {
        let started = async {
            while let Some(now) = self.resource(vm).await.filter(|now| now.is_disabled || !now.is_active()) {
                // Again if a host that was still locked has disabled it.
                if now.is_disabled {
                    now.enable(true).await?;
                }
                sleep(CHECK_INTERVAL).await;
            }
            Ok(())
        };
        timeout(PATIENCE, started).await.unwrap_or_else(|_| Err(late(resource, "started")))
    }

    /// `vm` is about to be set aside. It is not defined again, also while what is given lasts.
    pub(super) async fn retire(&self, vm: VmId) -> Result<MutexGuard<'_, Remembered>, Refusal> {
        let turn = self.turn.lock().await;
        // If Pacemaker runs the VM on another host, this one has only a definition that was left behind.
        if let Some(resource) = self.resource(vm).await.filter(|resource| !resource.is_elsewhere) {
            if !resource.is_disabled {
                resource.enable(false).await?;
            }
            self.keep(self.file(vm, "left"), String::new()).await?;
        }
        self.forget(vm).await.map(|()| turn)
    }

    /// Gives Pacemaker a VM that has come home, as it is. Not if its file names other disks.
    pub(super) async fn hand_over(&self, vm: VmId) -> Result<(), Refusal> {
        self.look().await;
        let Some((resource, file)) = self.last_seen(vm) else { return Ok(()) };
        let _turn = self.turn.lock().await;
        let domain = Domain::parse(&self.host.virsh.run(ASK, &["dumpxml", &vm.to_string()]).await?)?;
        if domain.role != VmRole::FailedOver {
            return Ok(());
        }
        if has_other_disks(&domain, &file) || domain.name != file.name {
            return resource.manage(false).await;
        }
        if domain.run.is_some() {
            if !resource.is_here {
                resource.manage(false).await?;
                resource.refresh().await?;
            }
            // Enabled before it has found the VM here, it would start a second one.
            let found = async {
                while !self.resource(vm).await.is_some_and(|now| now.is_here) {
                    sleep(CHECK_INTERVAL).await;
                }
            };
            timeout(PATIENCE, found).await.map_err(|_| late(&resource, "found"))?;
            resource.enable(true).await?;
        }
        // As the sign that the domain is Landfall's to remove. `follow` replaces it once the VM is this site's own.
        self.keep(self.file(vm, "xml"), String::new()).await?;
        resource.manage(true).await
    }

    /// Keeps resources, domains and memory as the table above has them.
    pub(super) async fn follow(&self, catalog: &Catalog) {
        let mut remembered = self.turn.lock().await;
        self.look().await;
        let (all, mut notes) = (self.known.lock().clone(), Vec::new());
        remembered.retain(|vm, _| all.contains_key(vm));
        for (vm, (resource, file)) in all {
            let entry = catalog.get(vm).ok();
            let own = entry.as_ref().filter(|entry| entry.domain.role == VmRole::Primary);
            notes.extend(own.map(|own| note(&own.domain, &resource, &file)));
            notes.extend(own.and_then(|_| group_note(vm, &resource)));
            let followed = match own.filter(|own| own.domain.run.is_some()) {
                _ if !resource.is_managed => Ok(()),
                Some(running) => self.follow_running(running, &resource, &mut remembered).await,
                None => self.follow_other(catalog, vm, &resource, entry.as_deref()).await,
            };
            if let Err(refusal) = followed {
                tracing::info!(%vm, %refusal, "cannot update a VM that Pacemaker manages; retrying");
            }
        }
        *self.notes.lock() = notes;
    }

    async fn follow_running(&self, entry: &Entry, resource: &Resource, known: &mut Remembered) -> Result<(), Refusal> {
        let (vm, state) = (entry.domain.id, (entry.run, entry.domain.disks.clone()));
        let is_handed_over = fs::metadata(self.file(vm, "xml")).is_ok_and(|file| file.len() == 0);
        let is_wanted = is_handed_over || !entry.domain.marks.is_empty() || self.confirmed.lock().contains(&vm);
        if !is_wanted || (known.get(&vm) == Some(&state) && !is_handed_over) {
            return Ok(());
        }
        if is_handed_over && !resource.is_disabled {
            // Transient like the others: a migration must leave no domain behind.
            drop(self.host.virsh.run(CHANGE, &["undefine", &vm.to_string(), "--keep-nvram"]).await);
        }
        self.remember(vm).await?;
        known.insert(vm, state);
        Ok(())
    }

    /// The VM does not run on this host as one of its own.
    async fn follow_other(
        &self,
        catalog: &Catalog,
        vm: VmId,
        resource: &Resource,
        entry: Option<&Entry>,
    ) -> Result<(), Refusal> {
        let (id, memory) = (vm.to_string(), fs::read_to_string(self.file(vm, "xml")).ok());
        let is_locked = self.confirmed.lock().contains(&vm);
        if is_locked && !resource.is_disabled && !resource.is_active() {
            // Each start would fail at the hook.
            resource.enable(false).await?;
            resource.refresh().await?;
        }
        let Some(memory) = memory.filter(|_| entry.is_none_or(|entry| entry.domain.role == VmRole::Primary)) else {
            return Ok(());
        };
        let number = self.host.virsh.run(ASK, &["domid", &id]).await;
        match number.as_ref().map(|number| number.trim()).map_err(|failure| failure.trouble) {
            Ok("-") if resource.is_elsewhere && !resource.is_here => {
                // The other host may share the state of its TPM.
                domains::forget(&self.host.virsh, vm).await?;
                self.forget(vm).await?;
            }
            Err(Trouble::NoDomain) if resource.is_elsewhere && !resource.is_here => self.forget(vm).await?,
            Err(Trouble::NoDomain) if !resource.is_active() && (resource.is_disabled || is_locked) => {
                self.host.define(memory).await?;
            }
            _ => return Ok(()),
        }
        catalog.invalidate(vm);
        Ok(())
    }
}

fn late(resource: &Resource, done: &str) -> Refusal {
    let message = format!("Pacemaker has not {done} its resource {} within {} s", resource.id, PATIENCE.as_secs());
    Refusal::new(Class::Failed, codes::PACEMAKER_FAILED, message).remedy("run `crm_mon -1rf` to find the cause")
}

fn group_note(vm: VmId, resource: &Resource) -> Option<Note> {
    (!resource.later.is_empty()).then(|| Note {
        vm,
        code: PACEMAKER_GROUP.to_owned(),
        message: format!(
            "when the VM is stopped, Pacemaker also stops these members of its resource group: {}",
            resource.later.join(", ")
        ),
        remedy: format!("to keep them running, move {} to the end of the group", resource.id),
    })
}

fn note(vm: &Domain, resource: &Resource, file: &Domain) -> Note {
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
