//! The `machine` and `boot` disks of a VM: what the VM is beside its disks, written anew for each instant.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;

use super::daemon::virsh::ASK;
use super::host::{Host, field};
use super::replicas::definition::clock;
use super::replicas::definition::files::{self, Kind, is_medium};
use super::replicas::definition::running::match_running;
use super::replicas::definition::tree::Element;
use super::replicas::machine_disk::Machine;
use super::replicas::offers::time_zone;
use super::replicas::origin::Origin;
use super::replicas::processor;
use super::replicas::role::Role;
use super::replicas::{boot_disk, machine_disk};
use crate::aside::blocking;
use crate::codes;
use crate::instant::Note;
use crate::retired::REPLICAS;
use crate::service::{BOOT_FILES, Image, ImageFormat};
use crate::vm_path::{durable, unreadable};

/// The folder of these disks within that of the service's own files.
const FOLDER: &str = "machines";

/// A VM as libvirt keeps it.
#[derive(Clone, Debug)]
pub(super) struct Description {
    /// As it runs.
    running: String,
    /// As it would start next.
    stored: String,
    /// Whether it starts with its host.
    autostart: bool,
}

impl Description {
    /// The words by which `virsh` gives the XML of `vm` that another host needs.
    pub(super) fn question(vm: &str) -> [&str; 4] {
        ["dumpxml", "--inactive", "--security-info", vm]
    }

    /// The VM as it runs, or as it would start if it is off.
    pub(super) fn present(&self) -> &str {
        &self.running
    }

    /// Why the VM is busy, if one of its disks is being copied or committed. Such a job does not end by itself.
    pub(super) fn block_job(&self, vm: VmId) -> Option<Refusal> {
        let domain =
            Some(&self.running).filter(|xml| xml.contains("<mirror")).and_then(|xml| Element::domain(xml).ok())?;
        let disk = domain.all("devices/disk").into_iter().find(|disk| disk.child("mirror").is_some())?;
        let target = disk.of_child("target", "dev")?;
        let (state, first) = match disk.of_child("mirror", "ready") {
            Some(_) => ("is ready and waiting to be completed", "complete the job"),
            None => ("is running", "once it is ready, complete the job"),
        };
        let message = format!("the VM cannot be replicated while a block job on disk {target} {state}");
        let remedy =
            format!("{first} with `virsh blockjob {vm} {target} --pivot`, or use --abort to keep the current image");
        Some(Refusal::new(landfall_proto::Class::Failed, codes::VM_BUSY, message).field("vm").remedy(remedy))
    }

    /// Out of what a plain `dumpxml` prints, that XML, and what `dominfo` prints.
    pub(super) fn of(running: &str, stored: &str, information: &str) -> Self {
        // libvirt must not start a failed-over VM with its host, so its role remembers that.
        let role = crate::xml::read(stored).ok().and_then(|domain| Role::of(domain.root_element()));
        let autostart = field(information, "Autostart:") == Some("enable") || role.is_some_and(|role| role.autostart);
        Self { running: running.to_owned(), stored: stored.to_owned(), autostart }
    }
}

impl Host {
    fn machine_file(&self, vm: VmId, extension: &str) -> PathBuf {
        self.private.join(FOLDER).join(format!("{vm}.{extension}"))
    }

    /// The `machine` disk of `vm`, whether it is written already or not, and its `boot` disk if it has one.
    pub(super) fn machine(&self, vm: VmId) -> Result<Vec<Image>, Refusal> {
        let boot = (boot_disk::TARGET, self.machine_file(vm, "boot"), boot_disk::BYTES);
        let machine = (machine_disk::TARGET, self.machine_file(vm, "img"), machine_disk::BYTES);
        let disks = [machine].into_iter().chain(boot.1.exists().then_some(boot));
        disks
            .map(|(target, path, bytes)| Ok(Image { target: target.parse()?, path, format: ImageFormat::Raw, bytes }))
            .collect()
    }

    /// Which files of its host were in the last instant of `vm`.
    pub(super) fn boot_note(&self, vm: VmId) -> Option<Note> {
        let carried = fs::read_to_string(self.machine_file(vm, "carried")).ok().filter(|text| !text.is_empty())?;
        Some(Note {
            vm,
            code: BOOT_FILES.to_owned(),
            message: format!("the VM's recovery points include these files from the host: {carried}"),
            remedy: "no action is needed if the other site runs Landfall 0.2.0 or newer on all its hosts".to_owned(),
        })
    }

    /// Asks libvirt what `vm` is.
    pub(super) async fn describe(&self, vm: VmId) -> Result<Description, Refusal> {
        let id = vm.to_string();
        let running = self.virsh.run(ASK, &["dumpxml", &id]).await?;
        let stored = self.virsh.run(ASK, &Description::question(&id)).await?;
        let information = self.virsh.run(ASK, &["dominfo", &id]).await?;
        Ok(Description::of(&running, &stored, &information))
    }

    /// Writes the disks of a VM that is so described.
    pub(super) async fn write_machine(&self, vm: VmId, description: Description) -> Result<Vec<Image>, Refusal> {
        let mut domain = Element::domain(&description.stored)?;
        match_running(&mut domain, &Element::domain(&description.running)?);
        self.locate_media(&mut domain).await;
        let [path, boot, carried] = ["img", "boot", "carried"].map(|extension| self.machine_file(vm, extension));
        let origin = Origin::of(&self.private.join(REPLICAS), vm);
        blocking(move || {
            let folder = path.parent().unwrap_or(Path::new("/"));
            durable::create_folder(folder).map_err(|error| unreadable(&folder.display().to_string(), &error))?;
            // Files are read by the paths of this host's domain: those in the definition may be another site's choice.
            let mut machine = machine_disk::gather(Path::new("/"), &domain.to_string(), description.autostart)?;
            let zone = clock::zone_of(&domain, time_zone(Path::new("/")));
            let features = processor::of_guest(Path::new("/"), &domain);
            let labels = write_boot(&boot, domain, &machine)?;
            if fs::read_to_string(&carried).unwrap_or_default() != labels {
                fs::write(&carried, labels).map_err(|error| unreadable(&carried.display().to_string(), &error))?;
            }
            origin.restore(&mut machine)?;
            for (name, text) in [(clock::TIME_ZONE, zone), (processor::FEATURES, features)] {
                if let Some(text) = text.filter(|_| machine.files.len() < machine_disk::FILES_MAX) {
                    machine.files.insert(name.to_owned(), text.into_bytes());
                }
            }
            machine_disk::write(&path, &machine)
        })
        .await?;
        self.machine(vm)
    }

    /// Adds the path to each CD that `domain` names by pool and volume.
    async fn locate_media(&self, domain: &mut Element) {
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

/// Brings the `boot` disk up to date. Gives the names of all files that travel, for people. Blocks.
fn write_boot(path: &Path, mut domain: Element, machine: &Machine) -> Result<String, Refusal> {
    let (mut large, mut labels) = (BTreeMap::new(), Vec::new());
    files::each(&mut domain, |file, path| {
        if file.kind == Kind::Large {
            large.insert(file.name.clone(), PathBuf::from(&path));
        } else if machine.files.contains_key(&file.name) {
            labels.push(file.label.clone());
        }
        true
    });
    if boot_disk::update(path, &large)? {
        labels.extend(large.into_keys());
    }
    Ok(labels.join(", "))
}
