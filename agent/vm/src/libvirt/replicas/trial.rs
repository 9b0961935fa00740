//! Tests a definition with a *trial* start (R19): a paused, transient domain that is destroyed immediately. Its disks
//! are empty, but have the same layout and storage as those of a real failover.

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
use super::hook::{create_folder, helper_id, write};
use super::host::Host;
use super::run_files;
use crate::admission::Freshness;
use crate::aside::blocking;
use crate::libvirt::daemon::phrases::Phrase;
use crate::libvirt::daemon::virsh::{CHANGE, Failure, Trouble, Virsh};

/// The name of the trial domain and of its directory. Only one trial runs at a time.
pub(super) const NAME: &str = "landfall-trial";
/// How long a successful result is cached.
const PASSED_FOR: Duration = Duration::from_secs(24 * 3600);
/// The initial retry delay, which doubles up to the maximum. A failed attempt starts QEMU twice and grows its log.
const FAILED_FOR: Duration = Duration::from_secs(30);
const FAILED_FOR_MOST: Duration = Duration::from_secs(16 * 60);
/// How long a failure is cached for interactive commands, since the operator may have just fixed its cause.
const JUST_NOW: Duration = Duration::from_secs(5);
/// How long a caller waits for the result. After that the trial continues, and a later call gets the result.
const PATIENCE: Duration = Duration::from_secs(8);
/// The size of each trial disk.
const DISK_BYTES: u64 = 1 << 20;
/// The backing file that stands in for a recovery point.
const BASE: &str = "base.qcow2";

/// Returns the trial domain's UUID. It is in the helper range, so the domain is never listed as a VM.
pub(in crate::libvirt) fn id() -> VmId {
    helper_id(u64::MAX)
}

/// Returns the backing chain of the trial disk `number` in `folder`.
pub(super) fn disk(folder: &Path, number: usize) -> Vec<Layer> {
    [&format!("disk-{number}.qcow2"), BASE]
        .map(|name| Layer { path: folder.join(name), format: ImageFormat::Qcow2 })
        .into()
}

/// The result of a trial start. The strings are error messages from libvirt or the kernel.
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

/// The domain and files for one trial start.
pub(super) struct Trial {
    pub(super) xml: String,
    /// The temporary directory for the trial's files.
    pub(super) folder: PathBuf,
    /// An ancestor directory that QEMU's user appears unable to traverse.
    pub(super) closed: Option<PathBuf>,
    pub(super) disks: BTreeMap<String, Vec<Layer>>,
    /// The initial UEFI variables, if any.
    pub(super) variables: Option<Vec<u8>>,
}

impl Trial {
    /// Returns the cache key. Trials with equal keys have the same result.
    fn key(&self, host: &Host) -> [u8; 32] {
        let flash = self.variables.as_ref().map(Vec::len);
        blake3::hash(format!("{} {} {:?} {flash:?}", self.xml, host.software, self.closed).as_bytes()).into()
    }

    /// Creates the trial's disks and UEFI variable store. Performs blocking I/O.
    fn make_files(&self, user: u32) -> Result<(), Refusal> {
        clear(&self.folder);
        create_folder(&self.folder)?;
        chain::create_base(&self.folder.join(BASE), DISK_BYTES)?;
        durable::set_read_only(&self.folder.join(BASE), true)?;
        for top in self.disks.values().filter_map(|layers| layers.first()) {
            chain::create_writable(&Layout::new(&self.folder), BASE, "", &top.path, DISK_BYTES)?;
        }
        run_files::give_overlays(&self.disks, user)?;
        self.variables.iter().try_for_each(|bytes| durable::replace_lightly(&run_files::variables(&self.folder), bytes))
    }
}

/// The cached result of a trial.
#[derive(Clone, Debug)]
struct Judged {
    outcome: Outcome,
    at: Instant,
    /// How long background checks reuse the result.
    pause: Duration,
}

impl Judged {
    fn after(before: Option<&Self>, outcome: Outcome) -> Self {
        let pause = match before.filter(|before| before.outcome != Outcome::Starts) {
            _ if outcome == Outcome::Starts => PASSED_FOR,
            Some(failed) => FAILED_FOR_MOST.min(2 * failed.pause),
            None => FAILED_FOR,
        };
        Self { outcome, at: Instant::now(), pause }
    }

    fn lasts(&self, freshness: Freshness) -> Duration {
        if freshness == Freshness::Now && self.outcome != Outcome::Starts { JUST_NOW } else { self.pause }
    }
}

/// Runs a host's trial starts one at a time, and caches their results.
#[derive(Clone, Debug)]
pub(super) struct Trials {
    virsh: Virsh,
    /// The directory for the XML file that is passed to `virsh`.
    folder: PathBuf,
    judged: Arc<parking_lot::Mutex<BTreeMap<[u8; 32], Judged>>>,
    turn: Arc<Mutex<()>>,
}

impl Trials {
    pub(super) fn new(virsh: Virsh, folder: PathBuf) -> Self {
        Self { virsh, folder, judged: Arc::default(), turn: Arc::default() }
    }

    /// Returns the result of `trial`, or `None` while it is pending. VMs with identical trials share a result.
    pub(super) async fn outcome(&self, trial: Trial, host: &Host, freshness: Freshness) -> Option<Outcome> {
        let key = trial.key(host);
        let known = || self.judged.lock().get(&key).cloned();
        if known().is_none_or(|judged| judged.at.elapsed() >= judged.lasts(freshness)) {
            // Spawn a task, so that a cancelled caller cannot leave the domain running.
            let tried = tokio::spawn(self.clone().renew(trial, host.clone(), Instant::now()));
            if timeout(PATIENCE, tried).await.is_err() && freshness == Freshness::Now {
                return None;
            }
        }
        known().map(|judged| judged.outcome)
    }

    /// Runs `trial` and caches the result, unless another call has done so since `requested_at`.
    async fn renew(self, trial: Trial, host: Host, asked: Instant) {
        let _turn = self.turn.lock().await;
        let key = trial.key(&host);
        if self.judged.lock().get(&key).is_some_and(|judged| judged.at >= asked) {
            return;
        }
        let folders = [trial.folder.clone(), self.folder.clone()];
        let outcome = self.judge(trial, &host).await.unwrap_or_else(|unwritten| Outcome::Short(unwritten.message));
        _ = crate::aside::aside(move || folders.iter().for_each(|folder| clear(folder))).await;
        let mut all = self.judged.lock();
        let judged = Judged::after(all.get(&key), outcome);
        all.retain(|_, judged| judged.at.elapsed() < 2 * PASSED_FOR);
        all.insert(key, judged);
    }

    async fn judge(&self, trial: Trial, host: &Host) -> Result<Outcome, Refusal> {
        let user = host.user;
        let xml = blocking(move || trial.make_files(user).map(|()| trial.xml)).await?;
        let Err(failure) = self.run(xml).await? else { return Ok(Outcome::Starts) };
        let is_unanswered =
            |failure: &Failure| matches!(failure.trouble, Trouble::Silent | Trouble::NoDaemon | Trouble::Busy);
        if is_unanswered(&failure) {
            return Ok(Outcome::Unanswered(failure.said));
        }
        if Phrase::OutOfMemory.is_in(&failure.said) {
            return Ok(Outcome::Short(failure.said));
        }
        Ok(match self.run(control(host)).await? {
            Ok(()) => Outcome::Fails(failure.said.replace(&*self.file().to_string_lossy(), "the VM's definition")),
            Err(failure) if is_unanswered(&failure) => Outcome::Unanswered(failure.said),
            Err(failure) => Outcome::Untried(failure.said),
        })
    }

    fn file(&self) -> PathBuf {
        self.folder.join("domain.xml")
    }

    async fn run(&self, xml: String) -> Result<Result<(), Failure>, Refusal> {
        let file = self.file();
        blocking(move || create_folder(durable::folder_of(&file)).and_then(|()| write(&file, &xml, 0o600))).await?;
        // `--autodestroy` removes the domain on disconnect, even if libvirt starts it after this call has timed out.
        let started =
            self.virsh.run(CHANGE, &["create", &self.file().to_string_lossy(), "--paused", "--autodestroy"]).await;
        _ = self.virsh.each_undiagnosed(CHANGE, &[&["destroy", &id().to_string()]]).await;
        Ok(started.map(drop))
    }
}

/// Deletes a directory of trial files. Errors are ignored, since the next trial tries again.
fn clear(folder: &Path) {
    for file in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        _ = durable::remove(&file.path());
    }
    _ = std::fs::remove_dir(folder);
}

/// Returns a minimal domain. If this also fails to start, neither the VM nor its storage is the cause.
fn control(host: &Host) -> String {
    format!(
        "<domain type='{}'><name>{NAME}</name><uuid>{}</uuid><memory unit='MiB'>16</memory>\
         <os><type arch='{}'>hvm</type></os><devices><memballoon model='none'/></devices></domain>",
        host.kind(),
        id(),
        host.architecture
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_trial_backs_off_except_for_a_command() {
        let fail = |before: &Judged| Judged::after(Some(before), Outcome::Fails(String::new()));
        let passed = Judged::after(None, Outcome::Starts);
        let failures: Vec<_> = std::iter::successors(Some(fail(&passed)), |last| Some(fail(last))).take(7).collect();
        let pauses: Vec<_> = failures.iter().map(|one| one.lasts(Freshness::Recent).as_secs()).collect();
        assert_eq!(pauses, [30, 60, 120, 240, 480, 960, 960]);
        assert_eq!(failures[6].lasts(Freshness::Now), JUST_NOW);
        assert_eq!(Judged::after(failures.last(), Outcome::Starts).lasts(Freshness::Now), PASSED_FOR);
    }
}
