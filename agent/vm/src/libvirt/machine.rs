//! Builds the synthetic `machine` and `boot` disks, which replicate a VM's definition, firmware state and boot files.
//! They are refreshed for each point-in-time view.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::selftest::is_selftest;
use serde_json::json;

use super::daemon::monitor;
use super::daemon::virsh::ASK;
use super::host::{Host, output_field};
use super::replicas::cpu_features;
use super::replicas::definition::clock;
use super::replicas::definition::files::{self, BootFileKind, is_medium};
use super::replicas::definition::running::merge_live_devices;
use super::replicas::definition::tree::Element;
use super::replicas::host::time_zone;
use super::replicas::machine_disk::Machine;
use super::replicas::origin::Origin;
use super::replicas::role::Role;
use super::replicas::{boot_disk, machine_disk, uefi_variables};
use super::tracking::offline_marks::RANGES_DIR;
use crate::aside::{aside, blocking};
use crate::codes;
use crate::instant::Note;
use crate::retired::REPLICAS_FOLDER;
use crate::service::{BOOT_FILES, Image, ImageFormat};
use crate::vm_path::{access_error, durable};

/// The directory of the synthetic disks, within the service's private directory.
const MACHINES_DIR: &str = "machines";

/// A VM's live and persistent libvirt definitions.
#[derive(Clone, Debug)]
pub(super) struct Definitions {
    /// The live XML.
    running: String,
    /// The persistent XML, which applies at the next start.
    stored: String,
    /// Whether the VM starts when its host boots.
    autostart: bool,
}

impl Definitions {
    /// Returns the `virsh` command that prints the persistent XML of `vm`, including passwords.
    pub(super) fn dump_command(vm: &str) -> [&str; 4] {
        ["dumpxml", "--inactive", "--security-info", vm]
    }

    /// Returns the live XML, which for a stopped VM is the persistent XML.
    pub(super) fn live_xml(&self) -> &str {
        &self.running
    }

    /// Returns a busy error if a disk has a block copy or active commit. Such a job does not finish on its own.
    pub(super) fn block_job_error(&self, vm: VmId) -> Option<Refusal> {
        let domain =
            Some(&self.running).filter(|xml| xml.contains("<mirror")).and_then(|xml| Element::domain(xml).ok())?;
        let disk = domain.all("devices/disk").into_iter().find(|disk| disk.child("mirror").is_some())?;
        let target = disk.of_child("target", "dev")?;
        let (state, first_step) = match disk.of_child("mirror", "ready") {
            Some(_) => ("is ready and waiting to be completed", "complete the job"),
            None => ("is running", "once it is ready, complete the job"),
        };
        let message = format!("the VM cannot be replicated while a block job on disk {target} {state}");
        let remedy = format!(
            "{first_step} with `virsh blockjob {vm} {target} --pivot`, or use --abort to keep the current image"
        );
        Some(Refusal::new(landfall_proto::Class::Failed, codes::VM_BUSY, message).field("vm").remedy(remedy))
    }

    /// Combines the live XML, the persistent XML and the output of `virsh dominfo`.
    pub(super) fn new(running: &str, stored: &str, information: &str) -> Self {
        // libvirt must not autostart a failed-over VM, so the setting is kept in its role metadata.
        let role = crate::xml::parse_domain(stored).ok().and_then(|domain| Role::of(domain.root_element()));
        let autostart =
            output_field(information, "Autostart:") == Some("enable") || role.is_some_and(|role| role.autostart);
        Self { running: running.to_owned(), stored: stored.to_owned(), autostart }
    }
}

impl Host {
    fn machine_file(&self, vm: VmId, extension: &str) -> PathBuf {
        self.private_dir.join(MACHINES_DIR).join(format!("{vm}.{extension}"))
    }

    /// Returns the `machine` disk of `vm`, even if it is not written yet, and the `boot` disk if it exists.
    pub(super) fn machine_disks(&self, vm: VmId) -> Result<Vec<Image>, Refusal> {
        let boot = (boot_disk::TARGET, self.machine_file(vm, "boot"), boot_disk::BYTES);
        let machine = (machine_disk::TARGET, self.machine_file(vm, "img"), machine_disk::BYTES);
        let disks = [machine].into_iter().chain(boot.1.exists().then_some(boot));
        disks
            .map(|(target, path, bytes)| Ok(Image { target: target.parse()?, path, format: ImageFormat::Raw, bytes }))
            .collect()
    }

    /// Deletes the synthetic disks and saved ranges of self-test VMs that are not `defined`. Each self-test has a new
    /// UUID, so they would pile up. The next call retries what fails.
    pub(super) async fn prune_selftest_files(&self, defined: BTreeSet<VmId>) {
        let folders = [MACHINES_DIR, RANGES_DIR].map(|name| self.private_dir.join(name));
        let prune = move || {
            for file in folders.iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten() {
                let name = file.file_name();
                let vm = name.to_str().and_then(|name| name.split('.').next()?.parse::<VmId>().ok());
                if vm.is_some_and(|vm| is_selftest(vm) && !defined.contains(&vm)) {
                    _ = fs::remove_file(file.path());
                }
            }
        };
        _ = aside(prune).await;
    }

    /// Returns a note that lists the host files last replicated with `vm`.
    pub(super) fn boot_note(&self, vm: VmId) -> Option<Note> {
        let file_list = fs::read_to_string(self.machine_file(vm, "carried")).ok().filter(|text| !text.is_empty())?;
        Some(Note {
            vm,
            code: BOOT_FILES.to_owned(),
            message: format!("the VM's recovery points include these files from the host: {file_list}"),
            remedy: "no action is needed".to_owned(),
        })
    }

    /// Like [`Host::write_machine`], but first queries the definitions and the autostart setting of `vm`.
    pub(super) async fn write_current_machine(&self, vm: VmId) -> Result<Vec<Image>, Refusal> {
        let id = vm.to_string();
        let running = self.virsh.run(ASK, &["dumpxml", &id]).await?;
        let stored = self.virsh.run(ASK, &Definitions::dump_command(&id)).await?;
        let information = self.virsh.run(ASK, &["dominfo", &id]).await?;
        self.write_machine(vm, Definitions::new(&running, &stored, &information)).await
    }

    /// Makes the QEMU of the running `vm` flush its UEFI variables, if they are in qcow2. The flash device never does,
    /// so a write to a new cluster, as after an internal snapshot, is otherwise invisible to readers of the file.
    pub(super) async fn flush_variables(&self, vm: VmId, description: &Definitions) {
        let is_qcow2 = |domain: Element| uefi_variables::declared_format(&domain) == ImageFormat::Qcow2;
        if !self.uses_monitor || !Element::domain(&description.running).is_ok_and(is_qcow2) {
            return;
        }
        // QMP has no flush command. A human monitor command returns its error as text.
        let command = json!({ "command-line": "qemu-io libvirt-pflash1-format flush" });
        let error = match monitor::run(&self.virsh, vm, "human-monitor-command", command).await {
            Ok(output) => output.as_str().unwrap_or_default().trim().to_owned(),
            Err(failure) => failure.said,
        };
        if !error.is_empty() {
            tracing::warn!(%vm, %error, "cannot flush the UEFI variables, so the recovery point may have older ones");
        }
    }

    /// Brings the `machine` and `boot` disks of `vm` up to date, and returns them.
    pub(super) async fn write_machine(&self, vm: VmId, description: Definitions) -> Result<Vec<Image>, Refusal> {
        let mut domain = Element::domain(&description.stored)?;
        merge_live_devices(&mut domain, &Element::domain(&description.running)?);
        self.resolve_media_volumes(&mut domain).await;
        let [path, boot, file_list_path] = ["img", "boot", "carried"].map(|extension| self.machine_file(vm, extension));
        let origin = Origin::new(&self.private_dir.join(REPLICAS_FOLDER), vm);
        blocking(move || {
            let folder = path.parent().unwrap_or(Path::new("/"));
            durable::create_folder_unsynced(folder)
                .map_err(|error| access_error(&folder.display().to_string(), &error))?;
            // Use the local domain's paths: those in the original definition may come from an untrusted site.
            let mut machine =
                machine_disk::gather_since(Path::new("/"), &domain.to_string(), description.autostart, Some(&path))?;
            let zone = clock::guest_time_zone(&domain, time_zone(Path::new("/")));
            let features = cpu_features::guest_features(Path::new("/"), &domain);
            let labels = write_boot_disk(&boot, domain, &machine)?;
            if fs::read_to_string(&file_list_path).unwrap_or_default() != labels {
                fs::write(&file_list_path, labels)
                    .map_err(|error| access_error(&file_list_path.display().to_string(), &error))?;
            }
            origin.restore_original(&mut machine)?;
            for (name, text) in [(clock::TIME_ZONE_FILE, zone), (cpu_features::FEATURES_FILE, features)] {
                if let Some(text) = text.filter(|_| machine.files.len() < machine_disk::MAX_FILES) {
                    machine.files.insert(name.to_owned(), text.into_bytes());
                }
            }
            machine_disk::update(&path, &machine)
        })
        .await?;
        self.machine_disks(vm)
    }

    /// Adds the path to each CD that `domain` names by pool and volume.
    async fn resolve_media_volumes(&self, domain: &mut Element) {
        let drives = domain.all_mut("devices/disk").into_iter().filter(|disk| is_medium(disk));
        for source in drives.filter_map(|drive| drive.child_mut("source")).collect::<Vec<_>>() {
            if let (Some(pool), Some(volume)) = (source.get("pool"), source.get("volume"))
                && let Ok(path) = self.virsh.run(ASK, &["vol-path", "--pool", pool, "--vol", volume]).await
            {
                source.set("file", path.trim());
            }
        }
    }
}

/// Updates the `boot` disk, and returns a readable list of all replicated boot files. Performs blocking I/O.
fn write_boot_disk(path: &Path, mut domain: Element, machine: &Machine) -> Result<String, Refusal> {
    let (mut large_files, mut labels) = (BTreeMap::new(), Vec::new());
    files::visit_boot_files(&mut domain, |file, path| {
        if file.kind == BootFileKind::Large {
            large_files.insert(file.name.clone(), PathBuf::from(&path));
        } else if machine.files.contains_key(&file.name) {
            labels.push(file.label.clone());
        }
        true
    });
    if boot_disk::update(path, &large_files)? {
        labels.extend(large_files.into_keys());
    }
    Ok(labels.join(", "))
}
