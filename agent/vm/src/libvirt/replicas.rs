//! Replicas in libvirt: registered, failed over, made this node's own, set aside, and kept from being started.
//!
//! | the replica | its domain |
//! |---|---|
//! | only receives | defined, with disks in a folder that does not exist: nobody can start it (`replica_xml`) |
//! | is tested | as above, and beside it one with a UUID of its own that is on no network |
//! | is failed over | its UUID and name, derived from the definition in the recovery point ([`definition`]) |
//! | is this node's own | the same without the role |
//!
//! Defining the domain is the last step of each registration, and its role says which images it was made for: what a
//! crash cut off is done again, and what is done is left alone, with all that people have changed in it since.

pub(super) mod addresses;
mod archive;
pub mod boot_disk;
pub mod definition;
pub(super) mod domains;
mod guest_state;
mod homecoming;
pub(super) mod hook;
pub mod host;
mod huge_pages;
pub mod machine_disk;
pub mod networks;
pub mod offers;
pub(super) mod origin;
pub(super) mod processor;
mod rehearsal;
mod replica_xml;
pub mod role;
mod run;
pub(super) mod run_files;
mod snapshots;
#[cfg(test)]
mod test_node;
pub(super) mod trial;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::PromotionId;

use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{folder_of, remove};
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{sleep, timeout};

use self::definition::tree::Element;
use self::domains::{Domain, Domains};
use self::hook::{Conditions, Hook};
use self::host::Host;
use self::origin::Origin;
use self::rehearsal::Rehearsed;
use self::role::ROLE;
use self::run_files::closed_folder;
use super::daemon::virsh::{ASK, CHANGE, Virsh};
use crate::aside::blocking;
use crate::codes;
use crate::instant::Note;
use crate::libvirt::daemon::phrases::Phrase;
use crate::service::{Registration, Terms, VmRole};
#[doc(hidden)]
pub use crate::{launching, retired::retired_definition};

/// The folder of the locks, within that of the service.
const LOCKS: &str = "locked";
/// How long a failed-over VM may take to shut down before it is switched off: its caller waits for 30 s.
const SHUTDOWN: Duration = Duration::from_secs(15);

/// The remedy if libvirt cannot open as many files as a disk has.
const TOO_MANY_FILES: &str = "this libvirt cannot open a backing chain with so many recovery points. Landfall merges their files if the \
     storage has free space and every host of this site runs version 0.4.0 or newer. Otherwise, cancel this test \
     or failover, and choose an older recovery point with --point";
/// How often it is asked whether it is off.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the hook is looked at. If libvirt may no longer run it, no VM of this host starts.
const HOOK_CHECK: Duration = Duration::from_secs(2);

/// The replicas of a node whose VMs run in libvirt.
#[derive(Debug)]
pub struct Replicas {
    domains: Domains,
    folder: PathBuf,
    networks: BTreeMap<String, String>,
    root: PathBuf,
    hook: Hook,
    /// Under what the hook was last proven to work, since this service runs; or why it must stay away.
    proven: Mutex<Result<Option<Conditions>, Refusal>>,
    usual: OnceCell<Host>,

    rehearsed: parking_lot::Mutex<BTreeMap<VmId, Rehearsed>>,
    trials: trial::Trials,
    huge_pages: huge_pages::Claims,
    /// How long a failed-over VM may take to shut down.
    patience: Duration,
}

impl Replicas {
    /// `folder` is the service's own: it has the locks, and the descriptions of VMs that were set aside. `networks` gives
    /// the names that the networks of other sites have here.
    pub fn new(virsh: Virsh, folder: PathBuf, networks: BTreeMap<String, String>) -> Self {
        Self::rooted(virsh, folder, networks, PathBuf::from("/"))
    }

    /// As [`Replicas::new`], where libvirt's daemon has the root `root`, as `/proc/PID/root` shows it. It must see
    /// `folder` and the replicas by the same paths.
    pub fn rooted(virsh: Virsh, folder: PathBuf, networks: BTreeMap<String, String>, root: PathBuf) -> Self {
        Self {
            trials: trial::Trials::new(virsh.clone(), folder.join("trial")),
            domains: Domains { virsh, folder: folder.join("descriptions") },
            hook: Hook::new(&root, folder.join(LOCKS)),
            folder,
            networks,
            root,
            proven: Mutex::new(Ok(None)),
            usual: OnceCell::new(),
            rehearsed: parking_lot::Mutex::default(),
            patience: SHUTDOWN,
            huge_pages: huge_pages::Claims::default(),
        }
    }

    /// Registers a replica, or what a failover starts of it. Repeating it is harmless.
    pub async fn register(&self, registration: &Registration, terms: &Terms) -> Result<(), Refusal> {
        let id = registration.vm.id;
        let found = self.domains.find(id).await?;
        if let Some(Domain { name, role: None, .. }) = &found {
            let message = format!(
                "cannot register the replica, because a primary VM with the same UUID, {id} ({name}), exists on \
                 this host"
            );
            return Err(Refusal::new(Class::Refused, codes::VM_EXISTS, message).field("vm").remedy(format!(
                "find out which of the two VMs is a clone (run `virsh dumpxml {id}` to see the one on this \
                 host), and give the clone a new UUID. Do not delete the VM's disks"
            )));
        }
        match &registration.run {
            None => self.register_replica(registration, found).await,
            Some(run) => self.register_run(registration, run, terms, found).await,
        }
    }

    async fn register_replica(&self, wanted: &Registration, found: Option<Domain>) -> Result<(), Refusal> {
        let id = wanted.vm.id;
        let name = self.domains.free_name(wanted.vm.name.as_str(), id).await?;
        let xml = replica_xml::replica(wanted, &name, self.usual().await?);
        if let Some(found) = found {
            let ran = found.role.as_ref().is_some_and(|role| role.part != VmRole::Replica);
            if ran {
                self.domains.refuse_running(id).await?;
                self.forget(id).await?;
                self.forget_origin(id).await?;
            }
            if ran || found.name != name {
                self.domains.undefine(&found).await?;
            }
        }
        self.domains.define(id, xml).await
    }

    /// Forgets a replica, or what a failover has registered of it; its files stay. No error where there is none.
    pub async fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        if let Some(found) = self.domains.find(vm).await?.filter(|found| found.role.is_some()) {
            self.domains.switch_off(vm).await?;
            self.domains.undefine(&found).await?;
            self.forget_origin(vm).await?;
        }
        self.forget(vm).await
    }

    /// Starts what a failover has registered.
    pub async fn start(&self, vm: VmId) -> Result<(), Refusal> {
        self.start_with(vm, &self.domains.virsh, &[]).await
    }

    /// The same through `virsh`, with these `options` of `virsh start`.
    pub(super) async fn start_with(&self, vm: VmId, virsh: &Virsh, options: &[&str]) -> Result<(), Refusal> {
        let found = self.domains.found(vm).await?;
        let refused = |code, why: &str, remedy: &str| {
            Err(Refusal::new(Class::Refused, code, format!("VM {vm} ({}) {why}", found.name))
                .field("vm")
                .remedy(remedy))
        };
        if found.role.as_ref().is_some_and(|role| role.part == VmRole::Replica) {
            let remedy = "use `landfall failover test`, `planned` or `unplanned` to run it";
            return refused(
                codes::VM_IS_REPLICA,
                "is a replica on this host, so it cannot be started directly",
                remedy,
            );
        }
        if self.domains.is_running(vm).await? {
            return Ok(());
        }
        if self.hook.is_locked(vm) {
            let remedy = "the VM may be running at the other site; see `landfall failover status`";
            return refused(codes::VM_LOCKED, "is blocked from starting on this host", remedy);
        }
        let id = vm.to_string();
        let _allocating = self.huge_pages.redeem(vm).await;
        let start = [&["start", &id], options].concat();
        let mut started = virsh.run(CHANGE, &start).await;
        if let Some(role) = found.role.as_ref().filter(|_| started.is_err()) {
            let (root, images) = (self.root.clone(), PathBuf::from(&role.folder));
            if blocking(move || run_files::give_tpm_state(&root, &images)).await? {
                started = virsh.run(CHANGE, &start).await;
            }
        }
        let Err(failure) = started else { return Ok(()) };
        if self.domains.is_running(vm).await? || (found.role.is_some() && self.start_adapted(&found).await?) {
            return Ok(());
        }
        // These words are json-c's, and are not translated.
        if Phrase::ChainTooLong.is_in(&failure.said) {
            return Err(Refusal::from(failure).field("vm").remedy(TOO_MANY_FILES));
        }
        let (refusal, user) = (Refusal::from(failure).field("vm"), self.usual().await?.user);
        let closed = found.role.and_then(|role| closed_folder(Path::new(&role.folder), user));
        Err(match closed {
            Some(folder) => refusal.remedy(run_files::how_to_open(&folder, user)),
            None => refusal,
        })
    }

    /// Stops what a failover runs. A test is switched off. A failed-over VM may shut down before that, and what it is at
    /// its end stays beside its images, of which a branch may be kept.
    pub async fn stop(&self, vm: VmId) -> Result<(), Refusal> {
        let found = self.domains.found(vm).await?;
        let Some(role) = found.role.filter(|role| role.part == VmRole::FailedOver) else {
            return self.domains.switch_off(vm).await;
        };
        if self.domains.is_running(vm).await? {
            // A guest that does not listen is switched off anyway.
            drop(self.domains.virsh.run(ASK, &["shutdown", &vm.to_string()]).await);
            let off = async {
                while self.domains.is_running(vm).await? {
                    sleep(CHECK_INTERVAL).await;
                }
                Ok::<(), Refusal>(())
            };
            timeout(self.patience, off).await.unwrap_or(Ok(()))?;
            self.domains.switch_off(vm).await?;
        }
        let (root, xml, origin) = (self.root.clone(), found.xml, self.origin(vm));
        blocking(move || run_files::keep(&root, &xml, &origin, Path::new(&role.folder), role.autostart)).await
    }

    /// Makes a failed-over VM one of this node's own, whether it runs or not.
    pub async fn adopt(&self, vm: VmId) -> Result<(), Refusal> {
        let found = self.domains.found(vm).await?;
        let Some(role) = &found.role else { return Ok(()) };
        if role.part != VmRole::FailedOver {
            let message = format!("VM {vm} is not failed over to this host");
            return Err(Refusal::new(Class::Refused, codes::NOT_FAILED_OVER, message)
                .field("vm")
                .remedy("run `landfall failover status` to see where it is failed over"));
        }
        // Before the role goes, after which this is not done again.
        self.restore_snapshots(&found).await?;
        let id = vm.to_string();
        if role.autostart {
            self.domains.virsh.run(CHANGE, &["autostart", &id]).await?;
        }
        let mut words = vec!["metadata", &id, "--uri", ROLE, "--remove", "--config"];
        if self.domains.is_running(vm).await? {
            words.push("--live");
        }
        self.domains.virsh.run(CHANGE, &words).await?;
        self.forget(vm).await
    }

    /// Forgets a VM of this node that is off, because it runs elsewhere since the promotion `id`. Its images, UEFI
    /// variables and TPM state stay; its description is then `retired/VM.PROMOTION.xml` in the service's folder, for
    /// `virsh define`. Its snapshots wait for its return.
    pub async fn retire(&self, vm: VmId, id: PromotionId) -> Result<(), Refusal> {
        let found = self.domains.find(vm).await?.filter(|found| found.role.is_none());
        let Some(found) = found else { return Ok(()) };
        self.domains.refuse_running(vm).await?;
        let (file, xml) = (crate::retired::file(&self.folder, vm, id), found.xml.clone());
        let stopped = self.hook.stopped_file(vm);
        blocking(move || {
            remove(&stopped)?;
            hook::create_folder(folder_of(&file))?;
            hook::write(&file, &xml, 0o600)
        })
        .await?;
        self.save_snapshots(vm, id).await?;
        self.domains.undefine_keeping_tpm(&found, &self.root).await?;
        self.forget_origin(vm).await
    }

    /// Keeps a VM from being started on this host, whoever asks, or gives it free. Refused while libvirt does not heed it.
    pub async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        self.lock_with(vm, locked, self.start(vm)).await
    }

    /// The same, with another way to `start` a VM that is off only because it was locked.
    pub(super) async fn lock_with(
        &self,
        vm: VmId,
        locked: bool,
        start: impl Future<Output = Result<(), Refusal>>,
    ) -> Result<(), Refusal> {
        if locked {
            self.prove_lock().await?;
        }
        let hook = self.hook.clone();
        blocking(move || hook.lock(vm, locked)).await?;
        let stopped = self.hook.stopped_file(vm);
        if locked || !stopped.exists() {
            return Ok(());
        }
        let is_own = self.domains.find(vm).await?.is_some_and(|found| found.role.is_none());
        let started = if is_own && !self.domains.has_migrated(vm).await? { start.await } else { Ok(()) };
        blocking(move || remove(&stopped)).await.and(started)
    }

    /// Has a VM that is about to be shut down start again when its lock goes, as after a failover that is cancelled.
    pub(super) async fn restart_when_unlocked(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.hook.is_locked(vm) || !self.domains.is_running(vm).await? {
            return Ok(());
        }
        let file = self.hook.stopped_file(vm);
        blocking(move || hook::write(&file, "", 0o644)).await
    }

    /// Installs what [`Replicas::lock`] stands on, and proves that it works; again whenever its conditions have changed.
    pub async fn prove_lock(&self) -> Result<(), Refusal> {
        let (mut proven, hook) = (self.proven.lock().await, self.hook.clone());
        // Each further try would keep the host's own VMs from starting for a moment.
        let was_proven = proven.clone()?;
        let conditions = blocking(move || hook.install().map(|_| hook.conditions())).await?;
        if was_proven.as_ref() == Some(&conditions) {
            return Ok(());
        }
        *proven = Ok(None);
        let proof = self.hook.prove(&self.domains.virsh, self.usual().await?, &self.folder).await;
        *proven = match &proof {
            Err(refusal) if refusal.code == codes::HOOK_FORBIDDEN => Err(refusal.clone()),
            proof => Ok(proof.is_ok().then_some(conditions)),
        };
        proof
    }

    /// Done once the last proof of the hook may no longer hold.
    pub(super) async fn hook_changed(&self) {
        let before = self.hook.conditions();
        while self.hook.conditions() == before {
            sleep(HOOK_CHECK).await;
        }
    }

    /// What a failover has changed in the VMs that it runs here, and would change in the replicas.
    pub async fn notes(&self) -> Result<Vec<Note>, Refusal> {
        let folder = self.folder.clone();
        blocking(move || {
            let files = fs::read_dir(folder.join("notes")).into_iter().flatten().flatten();
            let texts = files.filter_map(|file| fs::read(file.path()).ok());
            let kept = texts.filter_map(|text| serde_json::from_slice::<Vec<Note>>(&text).ok()).flatten();
            Ok(kept.chain(snapshots::notes(&folder)).collect())
        })
        .await
    }

    fn notes_file(&self, vm: VmId) -> PathBuf {
        self.folder.join("notes").join(format!("{vm}.json"))
    }

    async fn set_notes(&self, vm: VmId, notes: Vec<Note>) -> Result<(), Refusal> {
        let file = self.notes_file(vm);
        blocking(move || match serde_json::to_string(&notes) {
            Ok(text) if fs::read(&file).is_ok_and(|known| known == text.as_bytes()) => Ok(()),
            Ok(text) if !notes.is_empty() => {
                hook::create_folder(folder_of(&file))?;
                hook::write(&file, &text, 0o600)
            }
            _ => remove(&file),
        })
        .await
    }

    /// Forgets what is known of a VM as a replica, or as one that is failed over.
    async fn forget(&self, vm: VmId) -> Result<(), Refusal> {
        self.rehearsed().remove(&vm);
        self.huge_pages.release(vm);
        self.set_notes(vm, Vec::new()).await
    }

    fn rehearsed(&self) -> parking_lot::MutexGuard<'_, BTreeMap<VmId, Rehearsed>> {
        self.rehearsed.lock()
    }

    fn origin(&self, vm: VmId) -> Origin {
        Origin::of(&self.folder, vm)
    }

    async fn forget_origin(&self, vm: VmId) -> Result<(), Refusal> {
        let origin = self.origin(vm);
        blocking(move || origin.remove()).await
    }

    /// The user that QEMU runs as.
    pub(super) async fn qemu_user(&self) -> Result<u32, Refusal> {
        Ok(self.usual().await?.user)
    }

    /// What does not change while this service runs: its kinds of domains, and QEMU's user.
    async fn usual(&self) -> Result<&Host, Refusal> {
        let any = Element::default();
        self.usual.get_or_try_init(|| Host::read(&self.domains.virsh, &self.root, &self.networks, &any)).await
    }
}

/// Whether `vm` is locked by the service whose folder of replicas is `folder`.
pub(super) fn is_locked(folder: &Path, vm: VmId) -> bool {
    Hook::new(Path::new("/"), folder.join(LOCKS)).is_locked(vm)
}

/// Whether that service has shut `vm` down for its lock.
pub(super) fn is_stopped_for_lock(folder: &Path, vm: VmId) -> bool {
    Hook::new(Path::new("/"), folder.join(LOCKS)).stopped_file(vm).exists()
}

#[cfg(test)]
mod tests;
