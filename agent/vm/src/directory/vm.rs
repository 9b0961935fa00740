//! One VM of the service: what its folder says, what its processes do, what is shown of it.
//!
//! Whoever does something to a VM holds its [`Core`]; what everybody sees is a copy apart from it ([`Vm::shown`]), so
//! that a hung disk under one VM holds up that VM alone.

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

/// How long a VM's images may keep a look at them waiting before that is a fault.
const CHECK_SLOW: Duration = Duration::from_secs(5);

/// One VM.
pub(super) struct Vm {
    /// Its identity: a folder that gets another one is another VM.
    pub id: VmId,
    /// What acting on it needs.
    pub core: Mutex<Core>,
    /// Whether its folder is gone and its processes are being ended.
    pub retiring: AtomicBool,
    shown: Mutex<Arc<VmReport>>,
    checked_at: Mutex<Option<Time>>,
}

/// What one look at the machine showed.
#[derive(Default)]
pub(super) struct MachineView {
    /// Its processes.
    pub processes: Processes,
    /// Who has images open for writing.
    pub writers: Holders,
    /// Who has files locked.
    pub lockers: Holders,
}

impl Vm {
    /// A VM that was just found: its processes are adopted where it has any.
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
                // An earlier life has died in the middle of a freeze. What anybody else has stopped stays as it is.
                if frozen {
                    group.session.go_on();
                }
                tracing::info!(vm = %id, session = group.session.pid, "VM adopted");
            }
            None if desired == DesiredState::Running => desired = DesiredState::Ended,
            None => {}
        }
        // A replica is never frozen, and beside it are all the others.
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

    /// The report that callers get.
    pub(super) fn shown(&self) -> Arc<VmReport> {
        Arc::clone(&self.shown.lock())
    }

    /// The files of its images, as far as they are known.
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
            // The images have answered. A start is slow when hundreds of VMs start at once, and that is no fault.
            *self.checked_at.lock() = None;
            fault = self.start_found(inner, &mut core);
        }
        if !core.unseen {
            core.bound_logs();
        }
        self.show(core.report(fault, is_written));
        *self.checked_at.lock() = None;
    }

    /// Reads the table of processes, and shows at once where the VM has ended.
    pub(super) fn refresh(&self, inner: &Inner, core: &mut Core) -> Result<Processes, Refusal> {
        let processes = Processes::read().map_err(|error| super::unreadable("/proc", &error))?;
        if core.detect_end(inner, &processes) {
            self.show(core.report(self.shown().fault.clone(), false));
        }
        Ok(processes)
    }

    /// Starts a VM because it was found. One whose images are locked is tried again at the next look.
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

    /// Stops the VM for good: it is not started again because it is found. With `was_asked` its guest ran until it was
    /// asked to shut down.
    pub(super) fn stop(&self, inner: &Inner, was_asked: bool) -> Result<(), Refusal> {
        inner.home.check()?;
        let mut core = self.core.lock();
        let ran = was_asked || core.group.is_some();
        self.end_processes(inner, &mut core)?;
        if core.file.role != VmRole::Replica {
            core.desired = match (inner.ledger.is_locked(core.id), ran, core.desired) {
                (false, ..) => DesiredState::Stopped,
                // Stopped only because it is locked: it goes on once it is given free.
                (true, true, _) => DesiredState::Start,
                (true, false, desired) => desired,
            };
            core.remember(inner, None)?;
        }
        self.show(core.report(self.shown().fault.clone(), false));
        Ok(())
    }

    /// Ends the processes of a VM whose folder is gone, and forgets it.
    pub(super) fn retire(&self, inner: &Inner) -> Result<(), Refusal> {
        inner.home.check()?;
        let mut core = self.core.lock();
        self.end_processes(inner, &mut core)?;
        // A VM that has come home is in another folder by now.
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
        // Before anything can write: whoever has read the disks learns that they may change.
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
                // The mark alone finds its processes again; the session only does so faster.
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

    /// Reports no image that was read as another than it is known to be, until it is looked at again.
    pub(super) fn doubt(&self, images: &[KnownImage]) {
        // A look under way ends first: what it shows may be by the old knowledge.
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

    /// Reports that a check of this VM has been waiting for its images.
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

/// Tells a command that it runs for a failover, so that it connects no adapter in a test.
const RUN_KIND: &str = "LANDFALL_FAILOVER";

/// Tells a command where the seed image of its guest is, which it attaches as a disk of its own, read-only.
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
