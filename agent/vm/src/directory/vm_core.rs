//! The mutable state of one VM of the `directory` service, and the report that is derived from this state.

use std::fs::File;
use std::path::PathBuf;

use landfall_proto::id::{DiskTarget, VmId, VmName};
use landfall_proto::model::{DiskSpec, Launch, LaunchImage, VmSpec};
use landfall_proto::{Class, Code, Refusal};

use super::Inner;
use super::disk_image::{self, Fingerprint};
use super::folders::VmFolder;
use super::launch::LOG_FILES;
use super::ledger::{DesiredState, Entry};
use super::process_group::{TERM_GRACE_PERIOD, VmProcesses};
use super::vm_file::{DiskFile, VmFile};
use crate::codes;
use crate::foreign_writers::FileId;
use crate::naming::{self, ImagePath};
use crate::processes::Processes;
use crate::service::{Image, ImageFormat, VmReport, VmRole, VmState};
use crate::vm_path::folder_visibility;

/// The size above which a VM's output log is rotated. One old log is kept.
const LOG_BYTES_MAX: u64 = 4 << 20;
/// The offset added to the run number if the ledger cannot allocate one. Larger than any allocated number.
const FALLBACK_RUN_OFFSET: u64 = 1 << 52;

/// A VM's command with each image path spelled as in `vm.toml`, so that a failover can substitute the paths.
#[derive(Default)]
pub(super) struct PortableCommand {
    /// The inputs from which the command was computed: the run number, the original command and the images.
    inputs: Option<(u64, Vec<String>, Vec<ImagePath>)>,
    command: Vec<String>,
}

/// The state of a VM that is protected by one lock.
pub(super) struct VmCore {
    /// The VM's ID, taken from `vm.toml` or the ledger, or derived from the directory's path.
    pub id: VmId,
    /// The VM's directory.
    pub folder: PathBuf,
    /// The last valid content of `vm.toml`.
    pub file: VmFile,
    /// The error from the last attempt to read `vm.toml`.
    pub file_error: Option<Refusal>,
    /// The directory's device and inode when `vm.toml` was last read.
    pub folder_id: Option<FileId>,
    /// Whether the directory is hidden by a mount or inaccessible. Its files are then not inspected.
    pub is_hidden: bool,
    /// Another directory that defines the same VM ID.
    pub duplicate: Option<PathBuf>,
    /// The VM's processes, if it is running.
    pub processes: Option<VmProcesses>,
    /// The run number, which changes whenever the disks may have been written. See [`VmReport::run`].
    pub run: u64,
    /// Whether the VM should run.
    pub desired: DesiredState,
    /// Whether reflinks have turned out to be unsupported.
    pub no_reflink: bool,
    /// The images as of the last inspection.
    pub images: Vec<Image>,
    /// The fingerprint of each disk's file at the last inspection.
    pub fingerprints: Vec<Option<Fingerprint>>,
    /// The command that is sent to the other site for a failover.
    pub portable: PortableCommand,
    /// Whether the images were unchanged between the last two checks. If not, they may still be being copied here.
    pub is_stable: bool,
}

impl VmCore {
    /// Returns the error for a duplicate ID or an unusable `vm.toml`, if any.
    pub(super) fn definition_error(&self) -> Option<Refusal> {
        if let Some(duplicate) = &self.duplicate {
            let message =
                format!("VM {} is defined twice, in {} and in {}", self.id, self.folder.display(), duplicate.display());
            let remedy = "give the copy a new uuid in its vm.toml; do not change the VM that is running or replicated";
            return Some(Refusal::new(Class::Refused, codes::DUPLICATE_VM, message).field("uuid").remedy(remedy));
        }
        self.file_error.clone()
    }

    /// Records that the VM's directory is inaccessible, and keeps the last known definition.
    pub(super) fn mark_hidden(&mut self, fault: Refusal) {
        (self.file_error, self.is_hidden) = (Some(fault), true);
    }

    /// Returns true if `vm_folder` is a mount or symlink that hides the directory of this running VM.
    pub(super) fn is_hidden_by(&self, vm_folder: &VmFolder) -> bool {
        let (Some(old_id), Some(new_id)) = (self.folder_id, vm_folder.folder_id) else { return false };
        self.processes.is_some() && folder_visibility::is_hidden_by(&self.folder, old_id, new_id)
    }

    /// Updates the state and returns true if the VM's processes have exited since the last check.
    pub(super) fn detect_exit(&mut self, inner: &Inner, processes: &Processes) -> bool {
        let has_exited = self.processes.as_mut().is_some_and(|group| group.has_exited(processes));
        if has_exited {
            tracing::info!(vm = %self.id, "VM stopped");
            self.desired = DesiredState::Ended;
            self.end_run(inner);
            self.save_exit(inner);
        }
        has_exited
    }

    /// Records that the VM's processes are gone. The images are inspected now, because the next scan would take the
    /// guest's last writes for those of another program, and so invalidate a read of the stopped VM.
    pub(super) fn end_run(&mut self, inner: &Inner) {
        if !self.is_hidden {
            self.check_images(inner);
        }
        self.processes = None;
        self.advance_run(inner);
    }

    fn save_exit(&self, inner: &Inner) {
        if let Err(refusal) = self.save_to_ledger(inner, None) {
            tracing::warn!(vm = %self.id, err = %refusal, "cannot write .landfall/vms.json under vm_service.path");
        }
    }

    /// Terminates the VM's processes if the VM has become a replica.
    pub(super) fn stop_if_replica(&mut self, inner: &Inner) {
        if self.file.role == VmRole::Replica
            && self.file_error.is_none()
            && let Some(group) = &mut self.processes
        {
            if let Err(refusal) = group.terminate(&*inner.options.clock, TERM_GRACE_PERIOD) {
                tracing::error!(vm = %self.id, err = %refusal, "a replica is running, although only a failover may start it");
                return;
            }
            self.desired = DesiredState::Ended;
            self.end_run(inner);
            self.save_exit(inner);
        }
    }

    /// Returns true if the VM is a stopped primary with a start command.
    pub(super) fn can_autostart(&self) -> bool {
        self.processes.is_none() && self.file.role == VmRole::Primary && !self.file.command.is_empty()
    }

    /// Inspects every image, and returns the first error.
    pub(super) fn check_images(&mut self, inner: &Inner) -> Option<Refusal> {
        if self.file.role == VmRole::Replica {
            (self.images, self.fingerprints) = (Vec::new(), Vec::new());
            return None;
        }
        let (mut fault, mut images, mut fingerprints) = (None, Vec::new(), Vec::new());
        for (index, disk) in self.file.disks.iter().enumerate() {
            match disk_image::inspect(&inner.ledger, self.id, disk) {
                Ok((image, fingerprint)) => {
                    images.push(image);
                    fingerprints.push(Some(fingerprint));
                }
                Err(refusal) => {
                    // Keep the last result for a running VM, which still has its original image open.
                    let last_image =
                        self.images.iter().find(|image| self.processes.is_some() && image.target == disk.target);
                    fingerprints.push(last_image.and_then(|_| self.fingerprints.get(index).copied().flatten()));
                    images.extend(last_image.cloned());
                    fault.get_or_insert(refusal);
                }
            }
        }
        self.is_stable = !self.update_images(inner, images, fingerprints) && fault.is_none();
        if fault.is_none() {
            self.update_portable_command();
        }
        fault
    }

    /// Stores the results of an inspection, and returns true if any image changed. A change to a stopped VM's images
    /// advances the run number, because another process has written to them.
    pub(super) fn update_images(
        &mut self,
        inner: &Inner,
        images: Vec<Image>,
        fingerprints: Vec<Option<Fingerprint>>,
    ) -> bool {
        let has_changed = fingerprints != self.fingerprints;
        if has_changed && self.processes.is_none() {
            self.advance_run(inner);
        }
        (self.images, self.fingerprints) = (images, fingerprints);
        has_changed
    }

    /// Assigns a new run number, which tells the agent that the disks may have changed.
    pub(super) fn advance_run(&mut self, inner: &Inner) {
        let number = inner.root.check_unchanged().and_then(|()| inner.ledger.next_number());
        self.run = number.unwrap_or(self.run.wrapping_add(FALLBACK_RUN_OFFSET));
    }

    /// Saves the VM's state to the ledger, with the `token` that identifies its processes.
    pub(super) fn save_to_ledger(&self, inner: &Inner, token: Option<String>) -> Result<(), Refusal> {
        let session = self.processes.as_ref().map(|group| group.session);
        inner.root.check_unchanged()?;
        inner.ledger.set(self.id, Some(Entry { folder: self.folder.clone(), wish: self.desired, token, session }))
    }

    /// Rotates oversized logs by copying and truncating them. This works because the VM writes in append mode.
    pub(super) fn rotate_logs(&self) {
        for name in LOG_FILES {
            let path = self.folder.join(name);
            if path.metadata().is_ok_and(|metadata| metadata.len() > LOG_BYTES_MAX) {
                let copied = std::fs::copy(&path, path.with_extension("log.1"));
                let truncated = copied.and_then(|_| File::options().write(true).open(&path)?.set_len(0));
                if let Err(error) = truncated {
                    tracing::warn!(file = %path.display(), %error, "cannot rotate a VM's log file");
                }
            }
        }
    }

    /// Builds the VM's report. `has_external_writer` means that another process may be writing to the images.
    pub(super) fn build_report(&self, fault: Option<Refusal>, has_external_writer: bool) -> VmReport {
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
            launch: self.failover_launch(),
        };
        let is_running = self.processes.is_some() || self.desired == DesiredState::Running || has_external_writer;
        let is_primary = self.file.role == VmRole::Primary;
        VmReport {
            vm,
            role: self.file.role,
            state: if is_running { VmState::Running } else { VmState::Stopped },
            run: self.run,
            stopped_only: is_primary && (self.file.command.is_empty() || has_external_writer),
            images: self.images.clone(),
            fault: fault.or_else(|| self.definition_error()).or_else(|| self.unmeasured_disk_error()),
        }
    }

    /// Returns the command and images for a failover. Empty if they are too large to send or an image is uninspected.
    fn failover_launch(&self) -> Launch {
        if self.file.role != VmRole::Primary || self.file.command.is_empty() {
            return Launch::default();
        }
        let image = |disk: &DiskFile| {
            let inspected_image = self.images.iter().find(|image| image.target == disk.target)?;
            let raw = inspected_image.format == ImageFormat::Raw;
            Some(LaunchImage { target: disk.target.clone(), path: disk.configured_path.clone(), raw })
        };
        let Some(images) = self.file.disks.iter().map(image).collect::<Option<Vec<_>>>() else {
            return Launch::default();
        };
        let is_current = self.portable.inputs.as_ref().is_some_and(|(_, command, _)| *command == self.file.command);
        let command = if is_current { &self.portable.command } else { &self.file.command };
        let foreign_formats = self.images.iter().map(|image| image.format).filter(|format| format.is_foreign());
        let command =
            foreign_formats.fold(command.clone(), |command, format| naming::with_qcow2_format(&command, format.word()));
        let launch = Launch { command, images };
        if launch.fits() { launch } else { Launch::default() }
    }

    /// Recomputes the portable command if its inputs changed. A new run number counts as a change, because the same
    /// paths may then resolve to other files.
    fn update_portable_command(&mut self) {
        let disks = self.file.disks.iter().zip(self.fingerprints.iter().flatten());
        let images = disks.map(|(disk, fingerprint)| ImagePath {
            file: (fingerprint.file.device, fingerprint.file.inode),
            path: disk.configured_path.clone(),
        });
        let inputs = (self.run, self.file.command.clone(), images.collect::<Vec<_>>());
        if self.portable.inputs.as_ref() != Some(&inputs) {
            let command = naming::normalize_image_paths(&self.file.command, &self.folder, &inputs.2);
            self.portable = PortableCommand { inputs: Some(inputs), command };
        }
    }

    /// Returns an error if a disk has not been inspected yet, because replication needs the disk's size.
    fn unmeasured_disk_error(&self) -> Option<Refusal> {
        let unmeasured_disk = self
            .file
            .disks
            .iter()
            .find(|disk| disk.bytes.is_none() && !self.images.iter().any(|image| image.target == disk.target))?;
        Some(not_measured_error(&unmeasured_disk.target))
    }

    /// Returns the name from `vm.toml`, falling back to the directory's name and then the ID.
    fn name(&self) -> VmName {
        let folder = self.folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let names = [self.file.name.clone(), folder.parse().ok(), self.id.to_string().parse().ok()];
        names.into_iter().flatten().next().unwrap_or_else(|| unreachable!("a UUID is a valid VM name"))
    }
}

/// Returns the error for a disk whose current image has not been inspected yet.
pub(super) fn not_measured_error(disk: &DiskTarget) -> Refusal {
    let message = format!("the image of disk '{disk}' has not been checked yet");
    Refusal::new(Class::Failed, Code::NotMeasured.word(), message).field("disk").remedy("try again in a second")
}
