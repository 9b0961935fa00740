//! Checks, starts and stops one VM of the `directory` service.
//!
//! Every operation on a VM locks its [`VmCore`]. Readers use a separately cached report ([`Vm::report`]), so a hung disk
//! blocks only the VM that uses the disk.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::VmId;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Code, Refusal};
use parking_lot::Mutex;

use super::folders::VmFolder;
use super::freeze::{self, PauseMarker};
use super::launch::Job;
use super::ledger::DesiredState;
use super::process_group::{TERM_GRACE_PERIOD, VmProcesses};
use super::vm_core::{PortableCommand, VmCore, not_measured_error};
use super::vm_file::VmFile;
use super::{Inner, instant};
use crate::bars::locked_remedy;
use crate::codes;
use crate::foreign_writers::{self, FileId, FileUsers};
use crate::processes::Processes;
use crate::service::{KnownImage, VmReport, VmRole};

/// The duration after which an unfinished image check is reported as an error.
const SLOW_CHECK_THRESHOLD: Duration = Duration::from_secs(5);

/// A VM of the `directory` service.
pub(super) struct Vm {
    /// The VM's ID. A directory whose ID changes becomes a different VM.
    pub id: VmId,
    /// The mutable state, locked for each operation on the VM.
    pub core: Mutex<VmCore>,
    /// Whether the VM's directory is gone and its processes are being terminated.
    pub is_removing: AtomicBool,
    report: Mutex<Arc<VmReport>>,
    check_started_at: Mutex<Option<Time>>,
}

/// The host's processes and their use of files, as read for one scan.
#[derive(Default)]
pub(super) struct HostSnapshot {
    /// The process table.
    pub processes: Processes,
    /// The processes that have images open for writing.
    pub writers: FileUsers,
    /// The processes that hold file locks.
    pub lockers: FileUsers,
}

impl Vm {
    /// Creates the VM for a newly found directory, and adopts its running processes.
    pub(super) fn from_folder(inner: &Inner, id: VmId, folder: &Path, vm_folder: VmFolder) -> Arc<Self> {
        let VmFolder { file, error: fault, folder_id } = vm_folder;
        let ledger_entry = inner.ledger.get(id).filter(|entry| entry.folder == folder || !entry.folder.exists());
        let mut desired = ledger_entry.as_ref().map_or(DesiredState::Start, |entry| entry.wish);
        let group = ledger_entry.as_ref().and_then(|entry| {
            let processes = Processes::read().ok()?;
            VmProcesses::adopt(entry.session, entry.token.as_deref()?, &processes)
        });
        let was_frozen = PauseMarker::for_vm(&inner.options.path, id).clear();
        match &group {
            Some(group) => {
                // Resume the VM if the service crashed during a freeze, but not if another program paused it.
                if was_frozen {
                    group.session.resume();
                }
                tracing::info!(vm = %id, session = group.session.pid, "VM adopted");
            }
            None if desired == DesiredState::Running => desired = DesiredState::Ended,
            None => {}
        }
        // Replicas are never frozen, so they have no clones. Searching would list the directory of all replicas.
        if file.role != VmRole::Replica {
            instant::remove_stale_clones(id, file.disks.iter().map(|disk| disk.path.clone()));
        }
        let mut core = VmCore {
            id,
            folder: folder.to_owned(),
            file,
            file_error: fault,
            folder_id,
            is_hidden: false,
            duplicate: None,
            processes: group,
            run: 0,
            desired,
            no_reflink: false,
            images: Vec::new(),
            fingerprints: Vec::new(),
            portable: PortableCommand::default(),
            is_stable: false,
        };
        core.advance_run(inner);
        let report = Mutex::new(Arc::new(core.build_report(None, false)));
        Arc::new(Self {
            id,
            core: Mutex::new(core),
            is_removing: AtomicBool::new(false),
            report,
            check_started_at: Mutex::default(),
        })
    }

    /// Returns the VM's cached report.
    pub(super) fn report(&self) -> Arc<VmReport> {
        Arc::clone(&self.report.lock())
    }

    /// Returns the file IDs of the inspected images, or an empty list if the VM is busy.
    pub(super) fn image_files(&self) -> Vec<FileId> {
        let Some(core) = self.core.try_lock() else { return Vec::new() };
        core.fingerprints.iter().flatten().map(|fingerprint| fingerprint.file).collect()
    }

    /// Checks the VM, starts it if it should run, and updates its report.
    pub(super) fn check(&self, inner: &Inner, snapshot: &HostSnapshot) {
        let now = inner.options.clock.now();
        let Some(mut core) = self.core.try_lock() else { return self.report_slow_check(now) };
        *self.check_started_at.lock() = Some(now);
        core.detect_exit(inner, &snapshot.processes);
        core.stop_if_replica(inner);
        let image_fault = if core.is_hidden { None } else { core.check_images(inner) };
        let vm_session = core.processes.as_ref().map(|group| group.session.pid);
        let (mut writer, mut locker) = (None, None);
        let mut has_external_writer = false;
        if core.file.role != VmRole::Replica {
            for (disk, fingerprint) in core.file.disks.iter().zip(&core.fingerprints) {
                let Some(file) = fingerprint.map(|fingerprint| fingerprint.file) else { continue };
                let find_external = |users| foreign_writers::first_external_user(users, file, vm_session);
                writer = writer.or_else(|| {
                    find_external(&snapshot.writers).map(|user| foreign_writers::writer_error(&disk.path, &user.name))
                });
                has_external_writer |= foreign_writers::has_live_external_user(&snapshot.writers, file, vm_session);
                let find_locker =
                    || foreign_writers::conflicting_locker(&snapshot.lockers, file, vm_session, disk.readonly);
                locker =
                    locker.or_else(|| find_locker().map(|user| foreign_writers::locked_error(&disk.path, &user.name)));
            }
        }
        if has_external_writer && core.processes.is_none() {
            core.advance_run(inner);
        }
        let mut fault = core.definition_error().or(image_fault).or(locker);
        if core.desired == DesiredState::Start
            && core.can_autostart()
            && !inner.ledger.is_locked(core.id)
            && core.is_stable
            && fault.is_none()
            && writer.is_none()
        {
            // The image check is done. Do not report a slow start, which is normal when hundreds of VMs start at once.
            *self.check_started_at.lock() = None;
            fault = self.autostart(inner, &mut core);
        }
        if !core.is_hidden {
            core.rotate_logs();
        }
        self.publish_report(core.build_report(fault, has_external_writer));
        *self.check_started_at.lock() = None;
    }

    /// Reads the process table, and updates the report immediately if the VM has exited.
    pub(super) fn refresh_processes(&self, inner: &Inner, core: &mut VmCore) -> Result<Processes, Refusal> {
        let processes = Processes::read().map_err(|error| super::access_error("/proc", &error))?;
        if core.detect_exit(inner, &processes) {
            self.publish_report(core.build_report(self.report().fault.clone(), false));
        }
        Ok(processes)
    }

    /// Starts a newly found VM. If its images are locked, returns the error, and the next scan retries.
    fn autostart(&self, inner: &Inner, core: &mut VmCore) -> Option<Refusal> {
        if inner.freezes.for_vm(self).is_some() {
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
        self.refresh_processes(inner, &mut core)?;
        let start_error = |code, why: &str, remedy: &str| {
            Refusal::new(Class::Refused, code, format!("VM {} {why}", core.id)).field("vm").remedy(remedy)
        };
        if core.file.role == VmRole::Replica {
            return Err(start_error(
                codes::VM_IS_REPLICA,
                "is a replica on this host, so it cannot be started directly",
                "use `landfall failover test`, `planned` or `unplanned` to run it",
            ));
        }
        if core.processes.is_some() {
            return Ok(());
        }
        if inner.ledger.is_locked(core.id) {
            return Err(start_error(
                codes::VM_LOCKED,
                "is blocked from starting on this host",
                &locked_remedy(core.id),
            ));
        }
        if let Some(fault) = core.definition_error() {
            return Err(fault);
        }
        if core.file.command.is_empty() {
            return Err(start_error(codes::NO_COMMAND, "has no start command", "add command = [...] to its vm.toml"));
        }
        if inner.freezes.for_vm(self).is_some() {
            return Err(freeze::frozen_error(self));
        }
        if let Some(fault) = core.check_images(inner) {
            return Err(fault);
        }
        let files = core.fingerprints.iter().flatten().map(|fingerprint| fingerprint.file).collect();
        let writers = foreign_writers::find_writers(&files);
        for (disk, fingerprint) in core.file.disks.iter().zip(core.fingerprints.iter().flatten()) {
            if let Some(writer) = foreign_writers::first_external_user(&writers, fingerprint.file, None) {
                return Err(foreign_writers::writer_error(&disk.path, &writer.name));
            }
        }
        self.launch(inner, &mut core)?;
        self.publish_report(core.build_report(None, false));
        Ok(())
    }

    /// Stops the VM and disables its autostart, unless the VM is locked. `was_running` means that the guest was running
    /// until the caller shut it down.
    pub(super) fn stop(&self, inner: &Inner, was_running: bool) -> Result<(), Refusal> {
        inner.root.check_unchanged()?;
        let mut core = self.core.lock();
        let was_active = was_running || core.processes.is_some();
        self.terminate_processes(inner, &mut core)?;
        if core.file.role != VmRole::Replica {
            core.desired = match (inner.ledger.is_locked(core.id), was_active, core.desired) {
                (false, ..) => DesiredState::Stopped,
                // The VM is stopped only because it is locked (blocked from starting), so restart it once unlocked.
                (true, true, _) => DesiredState::Start,
                (true, false, desired) => desired,
            };
            core.save_to_ledger(inner, None)?;
        }
        self.publish_report(core.build_report(self.report().fault.clone(), false));
        Ok(())
    }

    /// Terminates a VM whose directory is gone, and removes its ledger entry.
    pub(super) fn stop_and_forget(&self, inner: &Inner) -> Result<(), Refusal> {
        inner.root.check_unchanged()?;
        let mut core = self.core.lock();
        self.terminate_processes(inner, &mut core)?;
        // After a failback, the entry belongs to another directory and must be kept.
        if core.duplicate.is_none() && inner.ledger.get(core.id).is_some_and(|entry| entry.folder == core.folder) {
            inner.ledger.set(core.id, None)?;
        }
        tracing::info!(vm = %core.id, folder = %core.folder.display(), "a VM's directory was removed");
        Ok(())
    }

    fn terminate_processes(&self, inner: &Inner, core: &mut VmCore) -> Result<(), Refusal> {
        if let Some(freeze) = inner.freezes.for_vm(self) {
            freeze.end(&*inner.options.clock);
        }
        if let Some(group) = &mut core.processes {
            group.terminate(&*inner.options.clock, TERM_GRACE_PERIOD)?;
            core.end_run(inner);
        }
        Ok(())
    }

    fn launch(&self, inner: &Inner, core: &mut VmCore) -> Result<(), Refusal> {
        inner.check_not_reserved(&core.file)?;
        let previous_desired = core.desired;
        core.advance_run(inner);
        // Publish the new run number before the VM can write, so that readers know that the disks may change.
        self.publish_report(core.build_report(None, false));
        let token = format!("{}-{}", core.id, core.run);
        core.desired = DesiredState::Running;
        core.save_to_ledger(inner, Some(token.clone())).inspect_err(|_| core.desired = previous_desired)?;
        let job = Job {
            folder: core.folder.clone(),
            command: core.file.command.clone(),
            images: core.file.disks.iter().map(|disk| (disk.path.clone(), disk.lock_purpose())).collect(),
            environment: command_environment(&core.file),
        };
        match inner.options.launcher.start(&job, &token) {
            Ok(group) => {
                tracing::info!(vm = %core.id, session = group.session.pid, "VM started");
                core.processes = Some(group);
                // Not fatal: the token saved above is enough to find the processes. The session only speeds that up.
                if let Err(refusal) = core.save_to_ledger(inner, Some(token)) {
                    tracing::warn!(vm = %core.id, err = %refusal, "cannot write .landfall/vms.json under vm_service.path");
                }
                Ok(())
            }
            Err(refusal) => {
                core.desired = previous_desired;
                core.save_to_ledger(inner, None)?;
                Err(refusal)
            }
        }
    }

    pub(super) fn publish_report(&self, report: VmReport) {
        *self.report.lock() = Arc::new(report);
    }

    /// Reports the VM as unchecked until the next scan, if an image's reported format differs from that in `images`,
    /// the formats that the site has recorded.
    pub(super) fn invalidate_formats(&self, images: &[KnownImage]) {
        // Wait for a running check, which could publish a report based on the old formats.
        let _core = self.core.lock();
        let mut report = self.report.lock();
        let has_other_format = |committed: &KnownImage| {
            report.images.iter().any(|image| image.target == committed.target && image.format != committed.format)
        };
        if let Some(committed) = images.iter().find(|committed| has_other_format(committed)) {
            let fault = not_measured_error(&committed.target);
            Arc::make_mut(&mut report).fault.get_or_insert(fault);
        }
    }

    /// Reports an error if a check of this VM has been blocked on its images for too long.
    fn report_slow_check(&self, now: Time) {
        let blocked_for =
            self.check_started_at.lock().map(|since| now.since(since)).filter(|age| *age > SLOW_CHECK_THRESHOLD);
        if let Some(age) = blocked_for {
            let mut report = self.report.lock();
            let message = format!(
                "the disk images of VM {} have not responded for {}",
                report.vm.name,
                format_duration(age.as_secs())
            );
            let fault = Refusal::new(Class::Failed, codes::IMAGE_UNUSABLE, message)
                .field("disk.path")
                .remedy("check the storage that holds the images");
            Arc::make_mut(&mut report).fault.get_or_insert(fault);
        }
    }
}

/// The environment variable with the kind of failover, `test` or `real`. In a test, the command must not connect
/// adapters.
const FAILOVER_VARIABLE: &str = "LANDFALL_FAILOVER";

/// The environment variable with the path of the cloud-init seed image, which the command attaches as a read-only disk.
const SEED_VARIABLE: &str = "LANDFALL_SEED";

fn command_environment(file: &VmFile) -> Vec<(String, String)> {
    let kind = match file.role {
        VmRole::Test => Some("test"),
        VmRole::FailedOver => Some("real"),
        VmRole::Primary | VmRole::Replica => None,
    };
    let kind = kind.map(|kind| (FAILOVER_VARIABLE.to_owned(), kind.to_owned()));
    let seed = file.seed.as_ref().map(|seed| (SEED_VARIABLE.to_owned(), seed.to_string_lossy().into_owned()));
    kind.into_iter().chain(seed).collect()
}
