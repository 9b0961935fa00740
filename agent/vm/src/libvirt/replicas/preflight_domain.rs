//! Tests a definition with a *preflight* start: a paused, transient domain that is destroyed immediately. Its disks
//! are empty, but have the same layout and storage as those of a real failover. See invariant R19 in ARCHITECTURE.md.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::folder::chain;
use landfall_replica::folder::layout::Layout;
use landfall_replica::image::{ImageFormat, durable};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::definition::Layer;
use super::definition::tree::Element;
use super::hook::{create_folder, helper_id, write_private};
use super::host::Host;
use super::machine_disk::{tpm_folder, under_root};
use super::{qemu_access, run_files, uefi_variables};
use crate::admission::Freshness;
use crate::aside::blocking;
use crate::libvirt::daemon::phrases::Phrase;
use crate::libvirt::daemon::virsh::{CHANGE, Failure, Trouble, Virsh};
use crate::vm_path::privacy;

/// The name of the preflight domain and of its directory. Only one preflight start runs at a time.
pub(super) const NAME: &str = "landfall-trial";
/// How long a successful result is cached.
const SUCCESS_TTL: Duration = Duration::from_secs(24 * 3600);
/// The initial retry delay, which doubles up to the maximum. A failed attempt starts QEMU twice and grows its log.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(16 * 60);
/// How long a failure is cached for interactive commands, since the operator may have just fixed its cause.
const INTERACTIVE_FAILURE_TTL: Duration = Duration::from_secs(5);
/// How long a caller waits for the result. After that the preflight start continues, and a later call gets the result.
const WAIT_TIMEOUT: Duration = Duration::from_secs(8);
/// The size of each preflight disk.
const DISK_BYTES: u64 = 1 << 20;
/// The backing file that stands in for a recovery point.
const BASE_IMAGE: &str = "base.qcow2";

/// Returns the preflight domain's UUID. It has the prefix of helper domains, so the domain is never listed as a VM.
pub(in crate::libvirt) fn domain_id() -> VmId {
    helper_id(u64::MAX)
}

/// Returns the backing chain of the preflight disk `number` in `folder`.
pub(super) fn disk_layers(folder: &Path, number: usize) -> Vec<Layer> {
    [&format!("disk-{number}.qcow2"), BASE_IMAGE]
        .map(|name| Layer { path: folder.join(name), format: ImageFormat::Qcow2 })
        .into()
}

/// Returns the directory in which libvirt keeps the preflight domain's TPM state. `root` is the libvirt daemon's root.
fn tpm_dir(root: &Path) -> PathBuf {
    root.join("var/lib/libvirt/swtpm").join(domain_id().to_string())
}

/// The result of a preflight start. The strings are error messages from libvirt or the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Starts,
    Fails(String),
    /// Memory or disk space is short right now, which may not be the case in a real failover.
    Short(String),
    /// libvirt was unreachable or busy.
    Unanswered(String),
    /// Even a minimal domain fails to start on this host, so the VM could not be tested.
    Untried(String),
}

/// The domain and files for one preflight start.
pub(super) struct Preflight {
    pub(super) xml: String,
    /// The temporary directory for the preflight start's files.
    pub(super) folder: PathBuf,
    /// An ancestor directory that QEMU's user appears unable to traverse.
    pub(super) inaccessible_dir: Option<PathBuf>,
    pub(super) disks: BTreeMap<String, Vec<Layer>>,
    /// The flash content of the initial UEFI variables, if any.
    pub(super) variables: Option<Vec<u8>>,
    /// The VM that is checked.
    pub(super) vm: VmId,
    /// The recovery point's TPM state files, by name.
    pub(super) tpm: BTreeMap<String, Vec<u8>>,
    /// The libvirt daemon's file system root.
    pub(super) root: PathBuf,
}

impl Preflight {
    /// Returns the cache key. Preflight starts with equal keys have the same result.
    fn cache_key(&self, host: &Host) -> [u8; 32] {
        let variables_bytes = self.variables.as_ref().map(Vec::len);
        // The TPM state itself is not in the key, or each of the guest's writes to its TPM would cause a preflight
        // start.
        let tpm_owner = (!self.tpm.is_empty()).then_some(self.vm);
        let key =
            format!("{} {} {:?} {variables_bytes:?} {tpm_owner:?}", self.xml, host.software, self.inaccessible_dir);
        blake3::hash(key.as_bytes()).into()
    }

    /// Gives the preflight domain a copy of the TPM state. Writes only to the preflight start's own directory. Performs
    /// blocking I/O.
    fn copy_tpm_state(&self) -> Result<(), Refusal> {
        let own_dir = tpm_dir(&self.root);
        // An interrupted preflight start may have left another VM's state.
        _ = std::fs::remove_dir_all(&own_dir);
        match tpm_folder(&Element::domain(&self.xml)?) {
            Some(folder) if under_root(&self.root, &folder).starts_with(&own_dir) => {
                run_files::write_tpm_state(&self.root, &self.xml, &self.tpm)
            }
            _ => Ok(()),
        }
    }

    /// Creates the preflight start's disks, TPM state and UEFI variable store. Performs blocking I/O.
    fn make_files(&self, user: u32) -> Result<(), Refusal> {
        remove_preflight_dir(&self.folder);
        create_folder(&self.folder)?;
        // The UEFI variables are the guest's. `doctor` reports a file system that refuses this for the replica itself.
        _ = privacy::protect(&self.folder, &qemu_access::find_readers(&self.root, user));
        chain::create_base(&self.folder.join(BASE_IMAGE), DISK_BYTES)?;
        durable::set_read_only(&self.folder.join(BASE_IMAGE), true)?;
        for top in self.disks.values().filter_map(|layers| layers.first()) {
            chain::create_writable(&Layout::new(&self.folder), BASE_IMAGE, "", &top.path, DISK_BYTES)?;
        }
        run_files::chown_overlays(&self.disks, user)?;
        self.copy_tpm_state()?;
        let Some(flash) = &self.variables else { return Ok(()) };
        let file = uefi_variables::encode(flash, uefi_variables::declared_format(&Element::domain(&self.xml)?))?;
        durable::replace_lightly(&run_files::variables_path(&self.folder), &file)
    }
}

/// The cached result of a preflight start.
#[derive(Clone, Debug)]
struct CachedOutcome {
    outcome: Outcome,
    finished_at: Instant,
    /// How long background checks reuse the result.
    ttl: Duration,
}

impl CachedOutcome {
    fn new(previous: Option<&Self>, outcome: Outcome) -> Self {
        let ttl = match previous.filter(|previous| previous.outcome != Outcome::Starts) {
            _ if outcome == Outcome::Starts => SUCCESS_TTL,
            Some(failed) => MAX_RETRY_DELAY.min(2 * failed.ttl),
            None => RETRY_DELAY,
        };
        Self { outcome, finished_at: Instant::now(), ttl }
    }

    fn max_age(&self, freshness: Freshness) -> Duration {
        if freshness == Freshness::Now && self.outcome != Outcome::Starts { INTERACTIVE_FAILURE_TTL } else { self.ttl }
    }
}

/// Runs a host's preflight starts one at a time, and caches their results.
#[derive(Clone, Debug)]
pub(super) struct PreflightStarts {
    virsh: Virsh,
    /// The directory for the XML file that is passed to `virsh`.
    folder: PathBuf,
    outcomes: Arc<parking_lot::Mutex<BTreeMap<[u8; 32], CachedOutcome>>>,
    run_lock: Arc<Mutex<()>>,
}

impl PreflightStarts {
    pub(super) fn new(virsh: Virsh, folder: PathBuf) -> Self {
        Self { virsh, folder, outcomes: Arc::default(), run_lock: Arc::default() }
    }

    /// Returns the result of `preflight`, or `None` while it is pending. VMs with identical preflight starts share a
    /// result.
    pub(super) async fn outcome(&self, preflight: Preflight, host: &Host, freshness: Freshness) -> Option<Outcome> {
        let key = preflight.cache_key(host);
        let lookup = || self.outcomes.lock().get(&key).cloned();
        if lookup().is_none_or(|cached| cached.finished_at.elapsed() >= cached.max_age(freshness)) {
            // Spawn a task, so that a cancelled caller cannot leave the domain running.
            let task = tokio::spawn(self.clone().refresh_outcome(preflight, host.clone(), Instant::now()));
            if timeout(WAIT_TIMEOUT, task).await.is_err() && freshness == Freshness::Now {
                return None;
            }
        }
        lookup().map(|cached| cached.outcome)
    }

    /// Runs `preflight` and caches the result, unless another call has done so since `requested_at`.
    async fn refresh_outcome(self, preflight: Preflight, host: Host, requested_at: Instant) {
        let _guard = self.run_lock.lock().await;
        let key = preflight.cache_key(&host);
        if self.outcomes.lock().get(&key).is_some_and(|cached| cached.finished_at >= requested_at) {
            return;
        }
        let folders = [preflight.folder.clone(), self.folder.clone()];
        let tpm_copy = tpm_dir(&preflight.root);
        let outcome = self.run_and_cache(preflight, &host).await.unwrap_or_else(|error| Outcome::Short(error.message));
        let clean_up = move || {
            for folder in &folders {
                remove_preflight_dir(folder);
            }
            // libvirt deletes the TPM state with the domain, but not if it has rejected the definition.
            _ = std::fs::remove_dir_all(tpm_copy);
        };
        _ = crate::aside::aside(clean_up).await;
        let mut outcomes = self.outcomes.lock();
        let cached = CachedOutcome::new(outcomes.get(&key), outcome);
        outcomes.retain(|_, cached| cached.finished_at.elapsed() < 2 * SUCCESS_TTL);
        outcomes.insert(key, cached);
    }

    async fn run_and_cache(&self, preflight: Preflight, host: &Host) -> Result<Outcome, Refusal> {
        let user = host.user;
        let xml = blocking(move || preflight.make_files(user).map(|()| preflight.xml)).await?;
        let Err(failure) = self.try_start(xml).await? else { return Ok(Outcome::Starts) };
        let is_unanswered =
            |failure: &Failure| matches!(failure.trouble, Trouble::Silent | Trouble::NoDaemon | Trouble::Busy);
        if is_unanswered(&failure) {
            return Ok(Outcome::Unanswered(failure.said));
        }
        if Phrase::OutOfMemory.is_in(&failure.said) {
            return Ok(Outcome::Short(failure.said));
        }
        // If a minimal domain also fails to start, neither the VM nor its storage is the cause.
        Ok(match self.try_start(host.minimal_domain_xml(NAME, domain_id())).await? {
            Ok(()) => Outcome::Fails(failure.said.replace(&*self.xml_path().to_string_lossy(), "the VM's definition")),
            Err(failure) if is_unanswered(&failure) => Outcome::Unanswered(failure.said),
            Err(failure) => Outcome::Untried(failure.said),
        })
    }

    fn xml_path(&self) -> PathBuf {
        self.folder.join("domain.xml")
    }

    async fn try_start(&self, xml: String) -> Result<Result<(), Failure>, Refusal> {
        let file = self.xml_path();
        blocking(move || write_private(&file, &xml)).await?;
        // `--autodestroy` removes the domain on disconnect, even if libvirt starts it after this call has timed out.
        let started =
            self.virsh.run(CHANGE, &["create", &self.xml_path().to_string_lossy(), "--paused", "--autodestroy"]).await;
        _ = self.virsh.each_undiagnosed(CHANGE, &[&["destroy", &domain_id().to_string()]]).await;
        Ok(started.map(drop))
    }
}

/// Deletes a directory of preflight files. Errors are ignored, since the next preflight start tries again.
fn remove_preflight_dir(folder: &Path) {
    for file in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        _ = durable::remove(&file.path());
    }
    _ = std::fs::remove_dir(folder);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_vm_boot_check_is_retried_with_backoff_except_for_interactive_commands() {
        let fail = |before: &CachedOutcome| CachedOutcome::new(Some(before), Outcome::Fails(String::new()));
        let passed = CachedOutcome::new(None, Outcome::Starts);
        let failures: Vec<_> = std::iter::successors(Some(fail(&passed)), |last| Some(fail(last))).take(7).collect();
        let pauses: Vec<_> = failures.iter().map(|one| one.max_age(Freshness::Recent).as_secs()).collect();
        assert_eq!(pauses, [30, 60, 120, 240, 480, 960, 960]);
        assert_eq!(failures[6].max_age(Freshness::Now), INTERACTIVE_FAILURE_TTL);
        assert_eq!(CachedOutcome::new(failures.last(), Outcome::Starts).max_age(Freshness::Now), SUCCESS_TTL);
    }

    #[test]
    fn preflight_boot_check_copies_tpm_state_without_touching_real_vms_tpm_directory() {
        let root = tempfile::tempdir().unwrap();
        let tpm = "<devices><tpm><backend type='emulator' version='2.0'/></tpm></devices>";
        let preflight = |uuid: VmId, vm: u128| Preflight {
            xml: format!("<domain><uuid>{uuid}</uuid>{tpm}</domain>"),
            folder: root.path().join(NAME),
            inaccessible_dir: None,
            disks: BTreeMap::new(),
            variables: None,
            vm: VmId(uuid::Uuid::from_u128(vm)),
            tpm: [("tpm2-00.permall".to_owned(), b"keys".to_vec())].into(),
            root: root.path().to_owned(),
        };
        let own = preflight(domain_id(), 1);
        own.copy_tpm_state().unwrap();
        assert_eq!(std::fs::read(tpm_dir(root.path()).join("tpm2/tpm2-00.permall")).unwrap(), b"keys");
        assert_ne!(own.cache_key(&Host::default()), preflight(domain_id(), 2).cache_key(&Host::default()));

        preflight(own.vm, 1).copy_tpm_state().unwrap();
        assert_eq!(std::fs::read_dir(root.path().join("var/lib/libvirt/swtpm")).unwrap().count(), 0);
    }
}
