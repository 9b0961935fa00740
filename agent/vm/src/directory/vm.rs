//! Checks, starts and stops one VM of the `directory` service.
//!
//! Every operation on a VM locks its [`Core`]. Readers use a separately cached report ([`Vm::shown`]), so a hung disk
//! blocks only the VM that uses the disk.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Code, Refusal};
use parking_lot::Mutex;

use super::folders::Found;
use super::freeze::{self, Mark};
use super::group::{END_GRACE, Group};
use super::launch::Job;
use super::ledger::DesiredState;
use super::vm_core::{Core, Travelling, not_measured};
use super::vm_file::VmFile;
use super::{Inner, instant};
use crate::codes;
use crate::foreign::{self, FileId, Holders};
use crate::processes::Processes;
use crate::service::{KnownImage, VmReport, VmRole};

/// The duration after which an unfinished image check is reported as an error.
const CHECK_SLOW: Duration = Duration::from_secs(5);

/// A VM of the `directory` service.
pub(super) struct Vm {
    /// The VM's ID. A directory whose ID changes becomes a different VM.
    pub id: VmId,
    /// The mutable state, locked for each operation on the VM.
    pub core: Mutex<Core>,
    /// Whether the VM's directory is gone and its processes are being terminated.
    pub retiring: AtomicBool,
    shown: Mutex<Arc<VmReport>>,
    checked_at: Mutex<Option<Time>>,
}

/// The host's processes and their use of files, as read for one scan.
#[derive(Default)]
pub(super) struct MachineView {
    /// The process table.
    pub processes: Processes,
    /// The processes that have images open for writing.
    pub writers: Holders,
    /// The processes that hold file locks.
    pub lockers: Holders,
}

impl Vm {
    /// Creates the VM for a newly found directory, and adopts its running processes.
    pub(super) fn found(inner: &Inner, id: VmId, folder: &Path, found: Found) -> Arc<Self> {
        let Found { file, fault, place } = found;
        let remembered = inner.ledger.get(id).filter(|entry| entry.folder == folder || !entry.folder.exists());
        let mut desired = remembered.as_ref().map_or(DesiredState::Start, |entry| entry.wish);
        let group = remembered.as_ref().and_then(|entry| {
            let processes = Processes::read().ok()?;
            Group::adopt(entry.session, entry.token.as_deref()?, &processes)
        });
        let frozen = Mark::of(&inner.options.path, id).clear();
        match &group {
            Some(group) => {
                // Resume the VM if the service crashed during a freeze, but not if another program paused it.
                if frozen {
                    group.session.go_on();
                }
                tracing::info!(vm = %id, session = group.session.pid, "VM adopted");
            }
            None if desired == DesiredState::Running => desired = DesiredState::Ended,
            None => {}
        }
        // Replicas are never frozen, and searching would list the directory of all replicas.
        if file.role != VmRole::Replica {
            instant::remove_leftovers(id, file.disks.iter().map(|disk| disk.path.clone()));
        }
        let mut core = Core {
            id,
            folder: folder.to_owned(),
            file,
            file_fault: fault,
            place,
            unseen: false,
            twin: None,
            group,
            run: 0,
            desired,
            no_reflink: false,
            images: Vec::new(),
            prints: Vec::new(),
            travelling: Travelling::default(),
            steady: false,
        };
        core.renumber(inner);
        let shown = Mutex::new(Arc::new(core.report(None, false)));
        Arc::new(Self {
            id,
            core: Mutex::new(core),
            retiring: AtomicBool::new(false),
            shown,
            checked_at: Mutex::default(),
        })
    }

    /// Returns the VM's cached report.
    pub(super) fn shown(&self) -> Arc<VmReport> {
        Arc::clone(&self.shown.lock())
    }

    /// Returns the file IDs of the inspected images, or an empty list if the VM is busy.
    pub(super) fn files(&self) -> Vec<FileId> {
        let Some(core) = self.core.try_lock() else { return Vec::new() };
        core.prints.iter().flatten().map(|print| print.file).collect()
    }

    /// Checks the VM, starts it if it should run, and updates its report.
    pub(super) fn check(&self, inner: &Inner, view: &MachineView) {
        let now = inner.options.clock.now();
        let Some(mut core) = self.core.try_lock() else { return self.report_wait(now) };
        *self.checked_at.lock() = Some(now);
        core.detect_end(inner, &view.processes);
        core.end_replica(inner);
        let image_fault = if core.unseen { None } else { core.check_images(inner) };
        let own = core.group.as_ref().map(|group| group.session.pid);
        let (mut writer, mut locker) = (None, None);
        let mut is_written = false;
        if core.file.role != VmRole::Replica {
            for (disk, print) in core.file.disks.iter().zip(&core.prints) {
                let Some(file) = print.map(|print| print.file) else { continue };
                let stranger = |holders| foreign::stranger(holders, file, own);
                writer =
                    writer.or_else(|| stranger(&view.writers).map(|holder| foreign::written(&disk.path, &holder.name)));
                is_written |= foreign::still_held(&view.writers, file, own);
                let found = || foreign::locker(&view.lockers, file, own, disk.readonly);
                locker = locker.or_else(|| found().map(|holder| foreign::locked(&disk.path, &holder.name)));
            }
        }
        if is_written && core.group.is_none() {
            core.renumber(inner);
        }
        let mut fault = core.fault().or(image_fault).or(locker);
        if core.desired == DesiredState::Start
            && core.may_run()
            && !inner.ledger.is_locked(core.id)
            && core.steady
            && fault.is_none()
            && writer.is_none()
        {
            // The image check is done. Do not report a slow start, which is normal when hundreds of VMs start at once.
            *self.checked_at.lock() = None;
            fault = self.start_found(inner, &mut core);
        }
        if !core.unseen {
            core.bound_logs();
        }
        self.show(core.report(fault, is_written));
        *self.checked_at.lock() = None;
    }

    /// Reads the process table, and updates the report immediately if the VM has exited.
    pub(super) fn refresh(&self, inner: &Inner, core: &mut Core) -> Result<Processes, Refusal> {
        let processes = Processes::read().map_err(|error| super::unreadable("/proc", &error))?;
        if core.detect_end(inner, &processes) {
            self.show(core.report(self.shown().fault.clone(), false));
        }
        Ok(processes)
    }

    /// Starts a newly found VM. If its images are locked, returns the error, and the next scan retries.
    fn start_found(&self, inner: &Inner, core: &mut Core) -> Option<Refusal> {
        if inner.freezes.of(self).is_some() {
            return None;
        }
        let refusal = self.launch(inner, core).err()?;
        if Code::of(&refusal) == Some(Code::ImageLocked) {
            return Some(refusal);
        }
        tracing::warn!(vm = %core.id, err = %refusal, "a newly found VM failed to start");
        core.desired = DesiredState::Ended;
        None
    }

    /// Starts the VM's command.
    pub(super) fn start(&self, inner: &Inner) -> Result<(), Refusal> {
        let mut core = self.core.lock();
        self.refresh(inner, &mut core)?;
        let refused = |code, why: &str, remedy: &str| {
            Refusal::new(Class::Refused, code, format!("VM {} {why}", core.id)).field("vm").remedy(remedy)
        };
        if core.file.role == VmRole::Replica {
            return Err(refused(
                codes::VM_IS_REPLICA,
                "is a replica on this host, so it cannot be started directly",
                "use `landfall failover test`, `planned` or `unplanned` to run it",
            ));
        }
        if core.group.is_some() {
            return Ok(());
        }
        if inner.ledger.is_locked(core.id) {
            let remedy = "the VM may be running at the other site; see `landfall failover status`";
            return Err(refused(codes::VM_LOCKED, "is blocked from starting on this host", remedy));
        }
        if let Some(fault) = core.fault() {
            return Err(fault);
        }
        if core.file.command.is_empty() {
            return Err(refused(codes::NO_COMMAND, "has no start command", "add command = [...] to its vm.toml"));
        }
        if inner.freezes.of(self).is_some() {
            return Err(freeze::frozen(self));
        }
        if let Some(fault) = core.check_images(inner) {
            return Err(fault);
        }
        let files = core.prints.iter().flatten().map(|print| print.file).collect();
        let writers = foreign::writers(&files);
        for (disk, print) in core.file.disks.iter().zip(core.prints.iter().flatten()) {
            if let Some(holder) = foreign::stranger(&writers, print.file, None) {
                return Err(foreign::written(&disk.path, &holder.name));
            }
        }
        self.launch(inner, &mut core)?;
        self.show(core.report(None, false));
        Ok(())
    }

    /// Stops the VM and disables its autostart, unless the VM is locked. `was_running` means that the guest was running
    /// until the caller shut it down.
    pub(super) fn stop(&self, inner: &Inner, was_asked: bool) -> Result<(), Refusal> {
        inner.home.check()?;
        let mut core = self.core.lock();
        let ran = was_asked || core.group.is_some();
        self.end_processes(inner, &mut core)?;
        if core.file.role != VmRole::Replica {
            core.desired = match (inner.ledger.is_locked(core.id), ran, core.desired) {
                (false, ..) => DesiredState::Stopped,
                // The VM is stopped only for its lock, so restart it once it is unlocked.
                (true, true, _) => DesiredState::Start,
                (true, false, desired) => desired,
            };
            core.remember(inner, None)?;
        }
        self.show(core.report(self.shown().fault.clone(), false));
        Ok(())
    }

    /// Terminates a VM whose directory is gone, and removes its ledger entry.
    pub(super) fn retire(&self, inner: &Inner) -> Result<(), Refusal> {
        inner.home.check()?;
        let mut core = self.core.lock();
        self.end_processes(inner, &mut core)?;
        // After a failback, the entry belongs to another directory and must be kept.
        if core.twin.is_none() && inner.ledger.get(core.id).is_some_and(|entry| entry.folder == core.folder) {
            inner.ledger.set(core.id, None)?;
        }
        tracing::info!(vm = %core.id, folder = %core.folder.display(), "a VM's directory was removed");
        Ok(())
    }

    fn end_processes(&self, inner: &Inner, core: &mut Core) -> Result<(), Refusal> {
        if let Some(frozen) = inner.freezes.of(self) {
            frozen.end(&*inner.options.clock);
        }
        if let Some(group) = &mut core.group {
            group.end(&*inner.options.clock, END_GRACE)?;
            core.group = None;
            core.renumber(inner);
        }
        Ok(())
    }

    fn launch(&self, inner: &Inner, core: &mut Core) -> Result<(), Refusal> {
        inner.refuse_reserved(&core.file)?;
        let before = core.desired;
        core.renumber(inner);
        // Publish the new run number before the VM can write, so that readers know that the disks may change.
        self.show(core.report(None, false));
        let token = format!("{}-{}", core.id, core.run);
        core.desired = DesiredState::Running;
        core.remember(inner, Some(token.clone())).inspect_err(|_| core.desired = before)?;
        let job = Job {
            folder: core.folder.clone(),
            command: core.file.command.clone(),
            images: core.file.disks.iter().map(|disk| (disk.path.clone(), disk.purpose())).collect(),
            environment: environment(&core.file),
        };
        match inner.options.launcher.start(&job, &token) {
            Ok(group) => {
                tracing::info!(vm = %core.id, session = group.session.pid, "VM started");
                core.group = Some(group);
                // Not fatal: the saved token is enough to find the processes, and the session is only faster.
                if let Err(refusal) = core.remember(inner, Some(token)) {
                    tracing::warn!(vm = %core.id, err = %refusal, "cannot write .landfall/vms.json under vm_service.path");
                }
                Ok(())
            }
            Err(refusal) => {
                core.desired = before;
                core.remember(inner, None)?;
                Err(refusal)
            }
        }
    }

    pub(super) fn show(&self, report: VmReport) {
        *self.shown.lock() = Arc::new(report);
    }

    /// Marks the VM as unchecked until the next scan, if a reported format differs from the committed `images`.
    pub(super) fn doubt(&self, images: &[KnownImage]) {
        // Wait for a running check, which could publish a report based on the old formats.
        let _core = self.core.lock();
        let mut shown = self.shown.lock();
        let is_other = |known: &KnownImage| {
            shown.images.iter().any(|image| image.target == known.target && image.format != known.format)
        };
        if let Some(known) = images.iter().find(|known| is_other(known)) {
            let fault = not_measured(&known.target);
            Arc::make_mut(&mut shown).fault.get_or_insert(fault);
        }
    }

    /// Reports an error if a check of this VM has been blocked on its images for too long.
    fn report_wait(&self, now: Time) {
        let waiting = self.checked_at.lock().map(|since| now.since(since)).filter(|age| *age > CHECK_SLOW);
        if let Some(age) = waiting {
            let mut shown = self.shown.lock();
            let message = format!("the disk images of VM {} have not responded for {} s", shown.vm.name, age.as_secs());
            let fault = Refusal::new(Class::Failed, codes::IMAGE_UNUSABLE, message)
                .field("disk.path")
                .remedy("check the storage that holds the images");
            Arc::make_mut(&mut shown).fault.get_or_insert(fault);
        }
    }
}

/// The environment variable with the kind of failover, `test` or `real`. In a test, the command must not connect
/// adapters.
const RUN_KIND: &str = "LANDFALL_FAILOVER";

/// The environment variable with the path of the cloud-init seed image, which the command attaches as a read-only disk.
const SEED: &str = "LANDFALL_SEED";

fn environment(file: &VmFile) -> Vec<(String, String)> {
    let kind = match file.role {
        VmRole::Test => Some("test"),
        VmRole::FailedOver => Some("real"),
        VmRole::Primary | VmRole::Replica => None,
    };
    let kind = kind.map(|kind| (RUN_KIND.to_owned(), kind.to_owned()));
    let seed = file.seed.as_ref().map(|seed| (SEED.to_owned(), seed.to_string_lossy().into_owned()));
    kind.into_iter().chain(seed).collect()
}
