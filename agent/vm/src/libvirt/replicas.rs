//! Manages the libvirt domains of replicas and failovers, and the *locks* (start blocks) that keep a VM from starting.
//!
//! | state | libvirt domain |
//! |---|---|
//! | receiving | a placeholder whose disks do not exist, so it cannot be started (`replica_xml`) |
//! | test failover | the placeholder, plus an isolated domain with its own UUID |
//! | failed over | the VM's UUID and name, derived from the definition in the recovery point ([`definition`]) |
//! | adopted as a primary | the failed-over domain without its role metadata |
//!
//! Defining the domain is the last step of a registration, and its role metadata names the images that it is for. So an
//! interrupted registration is repeated, while a completed one is left alone, including any later edits.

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

/// The directory of start block files, within the replica directory.
const LOCKS: &str = "locked";
/// How long a failed-over VM may take to shut down before it is forced off. The caller times out after 30 s.
const SHUTDOWN: Duration = Duration::from_secs(15);

/// The remedy for a backing chain that is too long for libvirt.
const TOO_MANY_FILES: &str = "this libvirt cannot open a backing chain with so many recovery points. Landfall merges their files if the \
     storage has free space and every host of this site runs version 0.4.0 or newer. Otherwise, cancel this test \
     or failover, and choose an older recovery point with --point";
/// How often a VM's state is polled during its shutdown.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the hook is checked for changes. If libvirt cannot execute it, no VM on this host can start.
const HOOK_CHECK: Duration = Duration::from_secs(2);

/// Manages the replicas and failed-over VMs of a libvirt host.
#[derive(Debug)]
pub struct Replicas {
    domains: Domains,
    folder: PathBuf,
    networks: BTreeMap<String, String>,
    root: PathBuf,
    hook: Hook,
    /// The conditions under which this process last verified the hook, or the reason not to reinstall it.
    proven: Mutex<Result<Option<Conditions>, Refusal>>,
    usual: OnceCell<Host>,

    rehearsed: parking_lot::Mutex<BTreeMap<VmId, Rehearsed>>,
    trials: trial::Trials,
    huge_pages: huge_pages::Claims,
    /// How long a failed-over VM may take to shut down.
    patience: Duration,
}

impl Replicas {
    /// Creates the manager. `folder` stores the start blocks and the definitions of retired VMs. `networks` maps the
    /// network names of other sites to local names.
    pub fn new(virsh: Virsh, folder: PathBuf, networks: BTreeMap<String, String>) -> Self {
        Self::rooted(virsh, folder, networks, PathBuf::from("/"))
    }

    /// Like [`Replicas::new`], for a libvirt daemon whose file system root is `root`, such as `/proc/PID/root`. The
    /// daemon must see `folder` and the replicas at the same paths as this process.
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

    /// Defines the domain for a replica, a test or a failover. Idempotent.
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

    /// Forces off and undefines the domain of a replica, test or failover, if any. Its images remain.
    pub async fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        if let Some(found) = self.domains.find(vm).await?.filter(|found| found.role.is_some()) {
            self.domains.switch_off(vm).await?;
            self.domains.undefine(&found).await?;
            self.forget_origin(vm).await?;
        }
        self.forget(vm).await
    }

    /// Starts `vm`. Fails if it is a replica or has a start block.
    pub async fn start(&self, vm: VmId) -> Result<(), Refusal> {
        self.start_with(vm, &self.domains.virsh, &[]).await
    }

    /// Starts `vm` through the given `virsh`, passing `options` to `virsh start`.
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
        // This message comes from json-c, so it is never translated.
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

    /// Stops a test or failed-over VM. A test is forced off. A failed-over VM first gets time to shut down, and its
    /// final definition and firmware state are saved next to its images, which may be kept as a branch.
    pub async fn stop(&self, vm: VmId) -> Result<(), Refusal> {
        let found = self.domains.found(vm).await?;
        let Some(role) = found.role.filter(|role| role.part == VmRole::FailedOver) else {
            return self.domains.switch_off(vm).await;
        };
        if self.domains.is_running(vm).await? {
            // Ignore errors: an unresponsive guest is forced off below.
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

    /// Turns a failed-over VM, running or not, into a primary VM of this host.
    pub async fn adopt(&self, vm: VmId) -> Result<(), Refusal> {
        let found = self.domains.found(vm).await?;
        let Some(role) = &found.role else { return Ok(()) };
        if role.part != VmRole::FailedOver {
            let message = format!("VM {vm} is not failed over to this host");
            return Err(Refusal::new(Class::Refused, codes::NOT_FAILED_OVER, message)
                .field("vm")
                .remedy("run `landfall failover status` to see where it is failed over"));
        }
        // Do this before removing the role, because a retry then returns early.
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

    /// Undefines a stopped primary VM that runs elsewhere since the failover `id`. Its images, UEFI variables and TPM
    /// state remain. Its definition is saved for `virsh define` as `retired/VM.PROMOTION.xml` in the service's
    /// directory, and its snapshot metadata is saved for a failback.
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

    /// Sets or clears the start block of `vm` on this host. Setting it fails if libvirt does not run the hook.
    pub async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        self.lock_with(vm, locked, self.start(vm)).await
    }

    /// Like `lock`, but uses `start` to restart a VM that was stopped only because of its start block.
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

    /// Flags a running, blocked VM for a restart when its block is cleared, as after a cancelled failover.
    pub(super) async fn restart_when_unlocked(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.hook.is_locked(vm) || !self.domains.is_running(vm).await? {
            return Ok(());
        }
        let file = self.hook.stopped_file(vm);
        blocking(move || hook::write(&file, "", 0o644)).await
    }

    /// Installs the libvirt hook that [`Replicas::lock`] relies on, and verifies it unless nothing has changed.
    pub async fn prove_lock(&self) -> Result<(), Refusal> {
        let (mut proven, hook) = (self.proven.lock().await, self.hook.clone());
        // Do not retry a forbidden hook: each attempt would briefly keep all VMs on the host from starting.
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

    /// Waits until the hook file or the SELinux state changes, which invalidates the last verification.
    pub(super) async fn hook_changed(&self) {
        let before = self.hook.conditions();
        while self.hook.conditions() == before {
            sleep(HOOK_CHECK).await;
        }
    }

    /// Returns notes on what a failover has changed, or would change, in the definitions of this host's VMs.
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

    /// Drops the cached preflight result, the huge page claim and the notes of `vm`.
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

    /// Returns the UID that QEMU runs as.
    pub(super) async fn qemu_user(&self) -> Result<u32, Refusal> {
        Ok(self.usual().await?.user)
    }

    /// Returns host capabilities that are read once. Use only the stable ones, such as domain types and QEMU's user.
    async fn usual(&self) -> Result<&Host, Refusal> {
        let any = Element::default();
        self.usual.get_or_try_init(|| Host::read(&self.domains.virsh, &self.root, &self.networks, &any)).await
    }
}

/// Returns true if `vm` has a start block. `folder` is the service's replica directory.
pub(super) fn is_locked(folder: &Path, vm: VmId) -> bool {
    Hook::new(Path::new("/"), folder.join(LOCKS)).is_locked(vm)
}

/// Returns true if the service has shut `vm` down because of its start block.
pub(super) fn is_stopped_for_lock(folder: &Path, vm: VmId) -> bool {
    Hook::new(Path::new("/"), folder.join(LOCKS)).stopped_file(vm).exists()
}

#[cfg(test)]
mod tests;
