//! Has libvirt and QEMU judge a definition on a quiet day (R19): a paused, transient domain with empty disks is ended at once.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::image::durable::{self, fault};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::hook::{create_folder, helper_id, write};
use super::host::Host;
use crate::aside::blocking;
use crate::libvirt::daemon::phrases::Phrase;
use crate::libvirt::daemon::virsh::{CHANGE, Failure, Trouble, Virsh};

/// The name of each trial: one runs at a time.
pub(super) const NAME: &str = "landfall-trial";
/// For how long a trial counts that has passed, and one that has not: the operator may be mending its cause.
const PASSED_FOR: Duration = Duration::from_secs(24 * 3600);
const FAILED_FOR: Duration = Duration::from_secs(30);
/// How long a caller waits for the verdict. The trial goes on, and the next call gets it.
const PATIENCE: Duration = Duration::from_secs(8);
/// The size of its disks.
const DISK_BYTES: u64 = 1 << 20;

/// Its UUID is that of a helper, which nothing takes for a VM.
pub(in crate::libvirt) fn id() -> VmId {
    helper_id(u64::MAX)
}

/// What a host says of a definition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Starts,
    /// It does not, in libvirt's words.
    Fails(String),
    /// No VM could be tried, for this reason.
    Untried(String),
}

/// A domain that is to be tried.
pub(super) struct Trial {
    pub(super) xml: String,
    /// The files that it has as disks.
    pub(super) disks: Vec<PathBuf>,
    /// The content of its UEFI variables, if it begins with some.
    pub(super) variables: Option<Vec<u8>>,
}

/// A verdict, and until when it counts.
#[derive(Clone, Debug)]
struct Judged {
    verdict: Verdict,
    until: Instant,
}

impl Judged {
    fn is_old(&self) -> bool {
        Instant::now() >= self.until
    }
}

/// The trials of a host.
#[derive(Clone, Debug)]
pub(super) struct Trials {
    virsh: Virsh,
    folder: PathBuf,
    /// By the hash of the domain and of the host's software.
    verdicts: Arc<parking_lot::Mutex<BTreeMap<[u8; 32], Judged>>>,
    turn: Arc<Mutex<()>>,
}

impl Trials {
    pub(super) fn new(virsh: Virsh, folder: PathBuf) -> Self {
        Self { virsh, folder, verdicts: Arc::default(), turn: Arc::default() }
    }

    pub(super) fn disk(&self, number: usize) -> PathBuf {
        self.folder.join(format!("disk-{number}.raw"))
    }

    pub(super) fn variables(&self) -> PathBuf {
        self.folder.join("variables")
    }

    /// The verdict on `trial`; `None` while there is none yet. VMs that are alike share one.
    pub(super) async fn verdict(&self, trial: Trial, host: &Host) -> Option<Verdict> {
        let key =
            *blake3::Hasher::new().update(trial.xml.as_bytes()).update(host.software.as_bytes()).finalize().as_bytes();
        let known = || self.verdicts.lock().get(&key).cloned();
        let before = known();
        if before.as_ref().is_none_or(Judged::is_old) {
            // A caller that gives up must not leave the domain behind.
            let tried = tokio::spawn(self.clone().renew(key, trial, control(host, &self.disk(0))));
            // An old verdict counts until the new one is there: to a move, a late answer would mean no obstacle.
            if before.is_none() {
                _ = timeout(PATIENCE, tried).await;
            }
        }
        known().map(|judged| judged.verdict)
    }

    /// Judges `trial` in its turn, unless another call has done so meanwhile.
    async fn renew(self, key: [u8; 32], trial: Trial, control: String) {
        let _turn = self.turn.lock().await;
        if self.verdicts.lock().get(&key).is_some_and(|judged| !judged.is_old()) {
            return;
        }
        let verdict = self.judge(trial, control).await;
        let until = Instant::now() + if verdict == Verdict::Starts { PASSED_FOR } else { FAILED_FOR };
        let mut verdicts = self.verdicts.lock();
        verdicts.retain(|_, judged| judged.until.elapsed() < PASSED_FOR);
        verdicts.insert(key, Judged { verdict, until });
    }

    async fn judge(&self, trial: Trial, control: String) -> Verdict {
        let failure = match self.run(trial).await {
            Ok(Ok(())) => return Verdict::Starts,
            Ok(Err(failure)) => failure,
            Err(refusal) => return Verdict::Untried(refusal.message),
        };
        // What is free at this moment says nothing of the night.
        let is_of_now = Phrase::OutOfMemory.is_in(&failure.said);
        if is_of_now || !matches!(failure.trouble, Trouble::Other | Trouble::MachineType) {
            return Verdict::Untried(failure.said);
        }
        match self.run(Trial { xml: control, disks: vec![self.disk(0)], variables: None }).await {
            Ok(Ok(())) => Verdict::Fails(
                failure.said.replace(&self.folder.join("domain.xml").display().to_string(), "its definition"),
            ),
            Ok(Err(failure)) => Verdict::Untried(failure.said),
            Err(refusal) => Verdict::Untried(refusal.message),
        }
    }

    async fn run(&self, trial: Trial) -> Result<Result<(), Failure>, Refusal> {
        let (folder, variables) = (self.folder.clone(), self.variables());
        let file = folder.join("domain.xml");
        let shown = file.to_string_lossy().into_owned();
        blocking(move || {
            clear(&folder)?;
            create_folder(&folder)?;
            for disk in &trial.disks {
                File::create(disk)
                    .and_then(|empty| empty.set_len(DISK_BYTES))
                    .map_err(|error| fault("create", disk, &error))?;
            }
            if let Some(bytes) = &trial.variables {
                durable::replace_lightly(&variables, bytes)?;
            }
            write(&file, &trial.xml, 0o600)
        })
        .await?;
        // It ends with the connection, also if libvirt starts it only after this call has been given up.
        let started = self.virsh.run(CHANGE, &["create", &shown, "--paused", "--autodestroy"]).await;
        _ = self.virsh.each_undiagnosed(CHANGE, &[&["destroy", &id().to_string()]]).await;
        let folder = self.folder.clone();
        blocking(move || clear(&folder)).await.map(|()| started.map(drop))
    }
}

fn clear(folder: &Path) -> Result<(), Refusal> {
    std::fs::read_dir(folder).into_iter().flatten().flatten().try_for_each(|file| durable::remove(&file.path()))
}

/// The least domain with a disk. If that does not start either, the fault is not the VM's.
fn control(host: &Host, disk: &Path) -> String {
    let (kind, architecture, id) = (host.kind(), &host.architecture, id());
    let disk = crate::xml::escaped(&disk.to_string_lossy());
    format!(
        "<domain type='{kind}'><name>{NAME}</name><uuid>{id}</uuid><memory unit='MiB'>16</memory>\
         <os><type arch='{architecture}'>hvm</type></os><devices><disk type='file'><driver type='raw'/>\
         <source file='{disk}'/><target dev='vda' bus='virtio'/></disk><memballoon model='none'/></devices></domain>"
    )
}
