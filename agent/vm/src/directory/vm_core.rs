//! What acting on one VM needs, and what changes together.

use std::fs::File;
use std::path::PathBuf;

use landfall_proto::id::{DiskTarget, VmId, VmName};
use landfall_proto::model::{DiskSpec, Launch, LaunchImage, VmSpec};
use landfall_proto::{Class, Code, Refusal};

use super::Inner;
use super::disk_image::{self, Print};
use super::folders::Found;
use super::group::{END_GRACE, Group};
use super::launch::LOGS;
use super::ledger::{DesiredState, Entry};
use super::vm_file::{DiskFile, VmFile};
use crate::codes;
use crate::foreign::FileId;
use crate::naming::{self, Named};
use crate::processes::Processes;
use crate::service::{Image, ImageFormat, VmReport, VmRole, VmState};
use crate::vm_path::sight;

/// The longest a VM's standard output or error may grow; then it is set aside once and begins again.
const LOG_MAX: u64 = 4 << 20;
/// Added to a run's number where none can be reserved: beyond any number that is.
const UNRESERVED: u64 = 1 << 52;

/// A VM's command, with each image named as the VM's file names it.
#[derive(Default)]
pub(super) struct Travelling {
    /// What it was made from: the run, the command and the images.
    basis: Option<(u64, Vec<String>, Vec<Named>)>,
    command: Vec<String>,
}

/// The parts of a VM that change together.
pub(super) struct Core {
    /// Its identity: from its file, else remembered, else made from its folder.
    pub id: VmId,
    /// Its folder.
    pub folder: PathBuf,
    /// What the file says; the last good one where it is bad now.
    pub file: VmFile,
    /// What is wrong with the file.
    pub file_fault: Option<Refusal>,
    /// The folder itself, as it was when the file was last read.
    pub place: Option<FileId>,
    /// Whether the folder is not seen, so that nothing in it is looked at.
    pub unseen: bool,
    /// Another folder with the same identity.
    pub twin: Option<PathBuf>,
    /// Its processes.
    pub group: Option<Group>,
    /// [`VmReport::run`].
    pub run: u64,
    /// Whether it should run.
    pub desired: DesiredState,
    /// Whether copies by reference were found not to work.
    pub no_reflink: bool,
    /// Its images as they were last seen.
    pub images: Vec<Image>,
    /// The state of every disk's file then.
    pub prints: Vec<Option<Print>>,
    /// The command as a failover elsewhere gets it.
    pub travelling: Travelling,
    /// Whether nothing had changed since the look before: nobody is still copying the folder here.
    pub steady: bool,
}

impl Core {
    /// Why this VM cannot be used whatever its images are.
    pub(super) fn fault(&self) -> Option<Refusal> {
        if let Some(twin) = &self.twin {
            let message =
                format!("VM {} is defined twice, in {} and in {}", self.id, self.folder.display(), twin.display());
            let remedy = "give the copy a new uuid in its vm.toml; do not change the VM that is running or replicated";
            return Some(Refusal::new(Class::Refused, codes::DUPLICATE_VM, message).field("uuid").remedy(remedy));
        }
        self.file_fault.clone()
    }

    /// Keeps the VM as it was last described, because its folder is not seen.
    pub(super) fn hide(&mut self, fault: Refusal) {
        (self.file_fault, self.unseen) = (Some(fault), true);
    }

    /// Whether what was found in its folder only hides what it runs from.
    pub(super) fn is_covered_by(&self, found: &Found) -> bool {
        let (Some(before), Some(now)) = (self.place, found.place) else { return false };
        self.group.is_some() && sight::covers(&self.folder, before, now)
    }

    /// Notices that its processes have ended; whether they have.
    pub(super) fn detect_end(&mut self, inner: &Inner, processes: &Processes) -> bool {
        let ended = self.group.as_mut().is_some_and(|group| group.has_ended(processes));
        if ended {
            tracing::info!(vm = %self.id, "VM stopped");
            self.group = None;
            self.desired = DesiredState::Ended;
            self.renumber(inner);
            self.remember_ended(inner);
        }
        ended
    }

    fn remember_ended(&self, inner: &Inner) {
        if let Err(refusal) = self.remember(inner, None) {
            tracing::warn!(vm = %self.id, err = %refusal, "cannot write .landfall/vms.json under vm_service.path");
        }
    }

    /// A VM that has become a replica runs no longer.
    pub(super) fn end_replica(&mut self, inner: &Inner) {
        if self.file.role == VmRole::Replica
            && self.file_fault.is_none()
            && let Some(group) = &mut self.group
        {
            if let Err(refusal) = group.end(&*inner.options.clock, END_GRACE) {
                tracing::error!(vm = %self.id, err = %refusal, "a replica is running, although only a failover may start it");
                return;
            }
            (self.group, self.desired) = (None, DesiredState::Ended);
            self.renumber(inner);
            self.remember_ended(inner);
        }
    }

    /// Whether there is something to be started.
    pub(super) fn may_run(&self) -> bool {
        self.group.is_none() && self.file.role == VmRole::Primary && !self.file.command.is_empty()
    }

    /// Looks at every image; the first fault.
    pub(super) fn check_images(&mut self, inner: &Inner) -> Option<Refusal> {
        if self.file.role == VmRole::Replica {
            (self.images, self.prints) = (Vec::new(), Vec::new());
            return None;
        }
        let (mut fault, mut images, mut prints) = (None, Vec::new(), Vec::new());
        for (place, disk) in self.file.disks.iter().enumerate() {
            match disk_image::look(&inner.ledger, self.id, disk) {
                Ok((image, print)) => {
                    images.push(image);
                    prints.push(Some(print));
                }
                Err(refusal) => {
                    // A VM that runs still has the image that it was started with.
                    let last = self.images.iter().find(|image| self.group.is_some() && image.target == disk.target);
                    prints.push(last.and_then(|_| self.prints.get(place).copied().flatten()));
                    images.extend(last.cloned());
                    fault.get_or_insert(refusal);
                }
            }
        }
        self.steady = !self.take_in(inner, images, prints) && fault.is_none();
        if fault.is_none() {
            self.respell();
        }
        fault
    }

    /// Takes in what a look at the images showed; whether that was news. Of a VM that is off it means another run:
    /// somebody has written.
    pub(super) fn take_in(&mut self, inner: &Inner, images: Vec<Image>, prints: Vec<Option<Print>>) -> bool {
        let is_news = prints != self.prints;
        if is_news && self.group.is_none() {
            self.renumber(inner);
        }
        (self.images, self.prints) = (images, prints);
        is_news
    }

    /// Gives the run another number.
    pub(super) fn renumber(&mut self, inner: &Inner) {
        let number = inner.home.check().and_then(|()| inner.ledger.number());
        self.run = number.unwrap_or(self.run.wrapping_add(UNRESERVED));
    }

    /// Keeps what must be known after this process: the mark of the VM's processes where it has any.
    pub(super) fn remember(&self, inner: &Inner, token: Option<String>) -> Result<(), Refusal> {
        let session = self.group.as_ref().map(|group| group.session);
        inner.home.check()?;
        inner.ledger.set(self.id, Some(Entry { folder: self.folder.clone(), wish: self.desired, token, session }))
    }

    /// Keeps what the VM prints from filling the disk. It appends, so it goes on at the new end.
    pub(super) fn bound_logs(&self) {
        for name in LOGS {
            let path = self.folder.join(name);
            if path.metadata().is_ok_and(|metadata| metadata.len() > LOG_MAX) {
                let aside = std::fs::copy(&path, path.with_extension("log.1"));
                let cut = aside.and_then(|_| File::options().write(true).open(&path)?.set_len(0));
                if let Err(error) = cut {
                    tracing::warn!(file = %path.display(), %error, "cannot rotate a VM's log file");
                }
            }
        }
    }

    /// What is shown: `written` where somebody else may be writing its images.
    pub(super) fn report(&self, fault: Option<Refusal>, written: bool) -> VmReport {
        let size = |target: &DiskTarget| {
            self.images.iter().find(|image| image.target == *target).map_or(0, |image| image.bytes)
        };
        let disks = self.file.disks.iter().map(|disk| DiskSpec {
            target: disk.target.clone(),
            bytes: disk.bytes.unwrap_or_else(|| size(&disk.target)),
        });
        let vm = VmSpec {
            id: self.id,
            name: self.name(),
            disks: disks.collect(),
            adapters: self.file.adapters.clone(),
            launch: self.launch(),
        };
        let runs = self.group.is_some() || self.desired == DesiredState::Running || written;
        let primary = self.file.role == VmRole::Primary;
        VmReport {
            vm,
            role: self.file.role,
            state: if runs { VmState::Running } else { VmState::Stopped },
            run: self.run,
            stopped_only: primary && (self.file.command.is_empty() || written),
            images: self.images.clone(),
            fault: fault.or_else(|| self.fault()).or_else(|| self.unmeasured()),
        }
    }

    /// What a failover of it would start elsewhere; nothing where it is too large to travel, or an image is not known.
    fn launch(&self) -> Launch {
        if self.file.role != VmRole::Primary || self.file.command.is_empty() {
            return Launch::default();
        }
        let image = |disk: &DiskFile| {
            let found = self.images.iter().find(|image| image.target == disk.target)?;
            let raw = found.format == ImageFormat::Raw;
            Some(LaunchImage { target: disk.target.clone(), path: disk.written.clone(), raw })
        };
        let Some(images) = self.file.disks.iter().map(image).collect::<Option<Vec<_>>>() else {
            return Launch::default();
        };
        let is_current = self.travelling.basis.as_ref().is_some_and(|(_, command, _)| *command == self.file.command);
        let command = if is_current { &self.travelling.command } else { &self.file.command };
        let foreign = self.images.iter().map(|image| image.format).filter(|format| format.is_foreign());
        let command = foreign.fold(command.clone(), |command, format| naming::as_qcow2(&command, format.word()));
        let launch = Launch { command, images };
        if launch.fits() { launch } else { Launch::default() }
    }

    /// Names the images in the command as the file does. Done anew for each run: what a name leads to may have changed.
    fn respell(&mut self) {
        let disks = self.file.disks.iter().zip(self.prints.iter().flatten());
        let images = disks
            .map(|(disk, print)| Named { file: (print.file.device, print.file.inode), path: disk.written.clone() });
        let basis = (self.run, self.file.command.clone(), images.collect::<Vec<_>>());
        if self.travelling.basis.as_ref() != Some(&basis) {
            let command = naming::respelled(&self.file.command, &self.folder, &basis.2);
            self.travelling = Travelling { basis: Some(basis), command };
        }
    }

    /// A disk whose image has not been looked at yet has no size, and cannot be replicated until it has.
    fn unmeasured(&self) -> Option<Refusal> {
        let unknown = self
            .file
            .disks
            .iter()
            .find(|disk| disk.bytes.is_none() && !self.images.iter().any(|image| image.target == disk.target))?;
        Some(not_measured(&unknown.target))
    }

    /// Its name; its folder's where the file gives none.
    fn name(&self) -> VmName {
        let folder = self.folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let names = [self.file.name.clone(), folder.parse().ok(), self.id.to_string().parse().ok()];
        names.into_iter().flatten().next().unwrap_or_else(|| unreachable!("a UUID is a valid VM name"))
    }
}

/// The image of that disk has not been looked at as it is now.
pub(super) fn not_measured(disk: &DiskTarget) -> Refusal {
    let message = format!("the image of disk '{disk}' has not been checked yet");
    Refusal::new(Class::Failed, Code::NotMeasured.word(), message).field("disk").remedy("try again in a second")
}
