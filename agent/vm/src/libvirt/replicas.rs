//! Manages the libvirt domains of replicas and failovers, and the *locks* (start blocks) that keep a VM from starting.
//!
//! | state | libvirt domain |
//! |---|---|
//! | receiving | a placeholder whose disks do not exist, so it cannot be started (`replica_xml`) |
//! | test failover | the placeholder, plus an isolated domain with its own UUID |
//! | failed over | the VM's UUID and name, derived from the definition in the recovery point ([`definition`]) |
//! | adopted as a primary | the failed-over domain without its role metadata |
//! | restored as a new VM | a domain like that of a test, with new MAC addresses and without role metadata |
//!
//! Defining the domain is the last step of a registration, and its role metadata names the images that it is for. So an
//! interrupted registration is repeated, while a completed one is left alone, including any later edits.

pub(super) mod addresses;
mod archive;
pub mod boot_disk;
pub(super) mod cpu_features;
pub mod definition;
pub(super) mod domains;
mod guest_state;
pub(super) mod hook;
pub mod host;
mod huge_pages;
mod image_reservation;
pub mod machine_disk;
pub(super) mod origin;
mod preflight;
pub(super) mod preflight_domain;
pub(super) mod qemu_access;
mod replica_xml;
pub mod role;
mod run;
pub(super) mod run_files;
mod snapshots;
#[cfg(test)]
mod test_node;
pub(super) mod uefi_variables;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::FailoverId;

use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::remove;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{sleep, timeout};

use self::definition::tree::Element;
use self::domains::{Domain, Domains};
use self::hook::{Conditions, Hook};
use self::host::Host;
use self::origin::Origin;
use self::preflight::CachedPreflight;
use self::qemu_access::{inaccessible_dir, with_access_remedy};
use self::role::ROLE;
use super::daemon::virsh::{ASK, CHANGE, Virsh};
use crate::aside::blocking;
use crate::bars::{LOCKS_DIR, locked_remedy};
use crate::codes;
use crate::instant::Note;
use crate::libvirt::daemon::phrases::Phrase;
use crate::service::{Registration, Terms, VmRole};
use crate::shared_scan::SharedScans;

/// How long a failed-over VM may take to shut down before it is forced off. The caller times out after 30 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// The remedy for a backing chain that is too long for libvirt.
const LONG_CHAIN_REMEDY: &str = "this libvirt cannot open a backing chain with so many recovery points. Landfall merges their files if the \
     storage has free space and every host of this site runs version 0.4.0 or newer. Otherwise, cancel this test \
     or failover, and choose an older recovery point with --point";
/// How often a VM's state is polled during its shutdown.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the hook is checked for changes. If libvirt cannot execute it, no VM on this host can start.
const HOOK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Manages the replicas and failed-over VMs of a libvirt host.
#[derive(Debug)]
pub struct Replicas {
    domains: Domains,
    folder: PathBuf,
    networks: BTreeMap<String, String>,
    root: PathBuf,
    hook: Hook,
    /// The hook's ctime and the SELinux status when it was last verified, or the error that forbids reinstalling it.
    verified: Mutex<Result<Option<Conditions>, Refusal>>,
    cached_host: OnceCell<Host>,
    /// The recent reads of the host's capabilities and inactive networks. A site's plan needs one for every VM.
    host_reads: SharedScans<Result<(Host, BTreeSet<String>), Refusal>>,
    preflights: parking_lot::Mutex<BTreeMap<VmId, CachedPreflight>>,
    preflight_starts: preflight_domain::PreflightStarts,
    huge_pages: huge_pages::Reservations,
    /// The host's default huge page size in KiB.
    default_page_kib: u64,
    /// How long a failed-over VM may take to shut down.
    shutdown_timeout: Duration,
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
            preflight_starts: preflight_domain::PreflightStarts::new(virsh.clone(), folder.join("trial")),
            domains: Domains::new(virsh, folder.join("descriptions")),
            hook: Hook::new(&root, folder.join(LOCKS_DIR)),
            default_page_kib: host::default_huge_page_kib(&root),
            folder,
            networks,
            root,
            verified: Mutex::new(Ok(None)),
            cached_host: OnceCell::new(),
            host_reads: SharedScans::default(),
            preflights: parking_lot::Mutex::default(),
            shutdown_timeout: SHUTDOWN_TIMEOUT,
            huge_pages: huge_pages::Reservations::default(),
        }
    }

    /// Lets the hook run `program` to open and close the write maps.
    pub(super) fn with_write_map(mut self, program: Option<PathBuf>) -> Self {
        self.hook.write_map = program;
        self
    }

    /// Defines the domain for a replica, a test or a failover. Idempotent.
    pub async fn register(&self, registration: &Registration, terms: &Terms) -> Result<(), Refusal> {
        let id = registration.vm.id;
        let domain = self.domains.find(id).await?;
        if let Some(Domain { name, role: None, .. }) = &domain {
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
            None => self.register_replica(registration, domain).await,
            Some(run) => self.register_instance(registration, run, terms, domain).await,
        }
    }

    async fn register_replica(&self, registration: &Registration, domain: Option<Domain>) -> Result<(), Refusal> {
        let id = registration.vm.id;
        let (name, _naming) = self.domains.unique_name(registration.vm.name.as_str(), id).await?;
        let xml = replica_xml::placeholder_xml(registration, &name, self.cached_host().await?);
        if let Some(domain) = domain {
            let was_runnable = domain.role.as_ref().is_some_and(|role| role.part != VmRole::Replica);
            if was_runnable {
                self.domains.check_stopped(id).await?;
                self.clear_vm_state(id).await?;
                self.remove_origin(id).await?;
            }
            if was_runnable || domain.name != name {
                self.domains.undefine(&domain).await?;
            }
        }
        self.domains.define(id, xml).await
    }

    /// Forces off and undefines the domain of a replica, test or failover, if any. Its images remain.
    pub async fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        if let Some(domain) = self.domains.find(vm).await?.filter(|domain| domain.role.is_some()) {
            self.domains.force_off(vm).await?;
            self.domains.undefine(&domain).await?;
            self.remove_origin(vm).await?;
        }
        self.clear_vm_state(vm).await
    }

    /// Starts `vm`. Fails if it is a replica or has a start block.
    pub async fn start(&self, vm: VmId) -> Result<(), Refusal> {
        self.start_with(vm, &self.domains.virsh, &[]).await
    }

    /// Starts `vm` through the given `virsh`, passing `options` to `virsh start`.
    pub(super) async fn start_with(&self, vm: VmId, virsh: &Virsh, options: &[&str]) -> Result<(), Refusal> {
        let domain = self.domains.require(vm).await?;
        let refused = |code, why: &str, remedy: &str| {
            Err(Refusal::new(Class::Refused, code, format!("VM {vm} ({}) {why}", domain.name))
                .field("vm")
                .remedy(remedy))
        };
        if domain.role.as_ref().is_some_and(|role| role.part == VmRole::Replica) {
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
            return refused(codes::VM_LOCKED, "is blocked from starting on this host", &locked_remedy(vm));
        }
        if let Some(role) = &domain.role {
            self.admit_qemu(Path::new(&role.folder)).await;
        }
        let id = vm.to_string();
        let _allocating = self.huge_pages.begin_allocation(vm).await;
        let start = [&["start", &id], options].concat();
        let mut started = virsh.run(CHANGE, &start).await;
        if let Some(role) = domain.role.as_ref().filter(|_| started.is_err()) {
            let (root, images) = (self.root.clone(), PathBuf::from(&role.folder));
            if blocking(move || run_files::chown_tpm_state(&root, &images)).await? {
                // swtpm's user may have been unknown before this attempt.
                self.admit_qemu(Path::new(&role.folder)).await;
                started = virsh.run(CHANGE, &start).await;
            }
        }
        let Err(failure) = started else { return Ok(()) };
        if self.domains.is_running(vm).await? || (domain.role.is_some() && self.start_adapted(&domain).await?) {
            return Ok(());
        }
        // This message comes from json-c, so it is never translated.
        if Phrase::ChainTooLong.is_in(&failure.said) {
            return Err(Refusal::from(failure).field("vm").remedy(LONG_CHAIN_REMEDY));
        }
        let (refusal, user) = (Refusal::from(failure).field("vm"), self.cached_host().await?.user);
        let blocked_dir = domain.role.and_then(|role| inaccessible_dir(&self.root, Path::new(&role.folder), user));
        Err(with_access_remedy(refusal, blocked_dir.as_deref(), user))
    }

    /// Stops a test or failed-over VM. A test is forced off. A failed-over VM first gets time to shut down, and its
    /// final definition and firmware state are saved next to its images, which may be kept as a branch.
    pub async fn stop(&self, vm: VmId) -> Result<(), Refusal> {
        let domain = self.domains.require(vm).await?;
        let Some(role) = domain.role.filter(|role| role.part == VmRole::FailedOver) else {
            return self.domains.force_off(vm).await;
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
            timeout(self.shutdown_timeout, off).await.unwrap_or(Ok(()))?;
            self.domains.force_off(vm).await?;
        }
        let (root, xml, origin) = (self.root.clone(), domain.xml, self.origin(vm));
        blocking(move || run_files::save_final_state(&root, &xml, &origin, Path::new(&role.folder), role.autostart))
            .await
    }

    /// Turns a failed-over VM, running or not, into a primary VM of this host.
    pub async fn adopt(&self, vm: VmId) -> Result<(), Refusal> {
        let domain = self.domains.require(vm).await?;
        let Some(role) = &domain.role else { return Ok(()) };
        if role.part != VmRole::FailedOver {
            let message = format!("VM {vm} is not failed over to this host");
            return Err(Refusal::new(Class::Refused, codes::NOT_FAILED_OVER, message)
                .field("vm")
                .remedy("run `landfall failover status` to see where it is failed over"));
        }
        // Do this before removing the role, because a retry then returns early.
        self.restore_snapshots(&domain).await?;
        let id = vm.to_string();
        if role.autostart {
            self.domains.virsh.run(CHANGE, &["autostart", &id]).await?;
        }
        let mut words = vec!["metadata", &id, "--uri", ROLE, "--remove", "--config"];
        if self.domains.is_running(vm).await? {
            words.push("--live");
        }
        self.domains.virsh.run(CHANGE, &words).await?;
        self.clear_vm_state(vm).await
    }

    /// Undefines a stopped primary VM that runs elsewhere since the failover `id`. Its images, UEFI variables and TPM
    /// state remain. Its definition is saved for `virsh define` as `retired/VM.FAILOVER.xml` in the service's
    /// directory, and its snapshot metadata is saved for a failback.
    pub async fn retire(&self, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
        let domain = self.domains.find(vm).await?.filter(|domain| domain.role.is_none());
        let Some(domain) = domain else { return Ok(()) };
        self.domains.check_stopped(vm).await?;
        let (file, xml) = (crate::retired::definition_path(&self.folder, vm, id), domain.xml.clone());
        let stopped_marker = self.hook.stopped_file(vm);
        blocking(move || {
            remove(&stopped_marker)?;
            hook::write_private(&file, &xml)
        })
        .await?;
        self.save_snapshots(vm, id).await?;
        self.domains.undefine_keeping_tpm(&domain, &self.root).await?;
        self.remove_origin(vm).await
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
        let stopped_marker = self.hook.stopped_file(vm);
        if locked || !stopped_marker.exists() {
            return Ok(());
        }
        let is_primary = self.domains.find(vm).await?.is_some_and(|domain| domain.role.is_none());
        let started = if is_primary && !self.domains.has_migrated(vm).await? { start.await } else { Ok(()) };
        blocking(move || remove(&stopped_marker)).await.and(started)
    }

    /// Flags a running, blocked VM for a restart when its block is cleared, as after a cancelled failover.
    pub(super) async fn restart_when_unlocked(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.hook.is_locked(vm) || !self.domains.is_running(vm).await? {
            return Ok(());
        }
        let file = self.hook.stopped_file(vm);
        blocking(move || hook::write_atomic(&file, "", 0o644)).await
    }

    /// Installs the libvirt hook that [`Replicas::lock`] relies on, and verifies it unless nothing has changed.
    pub async fn prove_lock(&self) -> Result<(), Refusal> {
        let (mut verified, hook) = (self.verified.lock().await, self.hook.clone());
        // Do not reinstall a hook that libvirt may not execute: each attempt would briefly block all VM starts.
        let last_verified = verified.clone()?;
        let conditions = blocking(move || hook.install().map(|_| hook.conditions())).await?;
        if last_verified.as_ref() == Some(&conditions) {
            return Ok(());
        }
        *verified = Ok(None);
        let result = self.hook.verify(&self.domains.virsh, self.cached_host().await?, &self.folder).await;
        *verified = match &result {
            Err(refusal) if refusal.code == codes::HOOK_FORBIDDEN => Err(refusal.clone()),
            result => Ok(result.is_ok().then_some(conditions)),
        };
        result
    }

    /// Waits until the hook file or the SELinux state changes, which invalidates the last verification.
    pub(super) async fn wait_for_hook_change(&self) {
        let before = self.hook.conditions();
        while self.hook.conditions() == before {
            sleep(HOOK_CHECK_INTERVAL).await;
        }
    }

    /// Returns notes on what a failover has changed, or would change, in the definitions of this host's VMs.
    pub async fn notes(&self) -> Result<Vec<Note>, Refusal> {
        let folder = self.folder.clone();
        blocking(move || {
            let files = fs::read_dir(folder.join("notes")).into_iter().flatten().flatten();
            let texts = files.filter_map(|file| fs::read(file.path()).ok());
            let saved_notes = texts.filter_map(|text| serde_json::from_slice::<Vec<Note>>(&text).ok()).flatten();
            Ok(saved_notes.chain(snapshots::notes(&folder)).collect())
        })
        .await
    }

    fn notes_file(&self, vm: VmId) -> PathBuf {
        self.folder.join("notes").join(format!("{vm}.json"))
    }

    async fn set_notes(&self, vm: VmId, notes: Vec<Note>) -> Result<(), Refusal> {
        let file = self.notes_file(vm);
        blocking(move || match serde_json::to_string(&notes) {
            Ok(text) if fs::read(&file).is_ok_and(|saved| saved == text.as_bytes()) => Ok(()),
            Ok(text) if !notes.is_empty() => hook::write_private(&file, &text),
            _ => remove(&file),
        })
        .await
    }

    /// Drops the cached preflight result, the huge page claim and the notes of `vm`.
    async fn clear_vm_state(&self, vm: VmId) -> Result<(), Refusal> {
        self.preflights.lock().remove(&vm);
        self.huge_pages.release(vm);
        self.set_notes(vm, Vec::new()).await
    }

    fn origin(&self, vm: VmId) -> Origin {
        Origin::new(&self.folder, vm)
    }

    async fn remove_origin(&self, vm: VmId) -> Result<(), Refusal> {
        let origin = self.origin(vm);
        blocking(move || origin.remove()).await
    }

    /// Returns the UID that QEMU runs as.
    pub(super) async fn qemu_user(&self) -> Result<u32, Refusal> {
        Ok(self.cached_host().await?.user)
    }

    /// Returns host capabilities that are read once. Use only the stable ones, such as domain types and QEMU's user.
    async fn cached_host(&self) -> Result<&Host, Refusal> {
        let empty_domain = Element::default();
        self.cached_host
            .get_or_try_init(|| Host::read(&self.domains.virsh, &self.root, &self.networks, &empty_domain))
            .await
    }
}

/// Writes a start block for `vm` into `locks`, for the hook that is already installed. Performs blocking I/O.
pub(crate) fn add_lock(locks: PathBuf, vm: VmId) -> Result<(), Refusal> {
    Hook::new(Path::new("/"), locks).lock(vm, true)
}

/// Returns true if `vm` has a start block. `folder` is the service's replica directory.
pub(super) fn is_locked(folder: &Path, vm: VmId) -> bool {
    Hook::new(Path::new("/"), folder.join(LOCKS_DIR)).is_locked(vm)
}

/// Returns true if the service has shut `vm` down because of its start block.
pub(super) fn is_stopped_for_lock(folder: &Path, vm: VmId) -> bool {
    Hook::new(Path::new("/"), folder.join(LOCKS_DIR)).stopped_file(vm).exists()
}

#[cfg(test)]
mod tests;
