//! Failback for the `directory` service: the VM runs again in its original directory, with its original images and
//! `vm.toml`.
//!
//! The original `vm.toml` was retired (renamed) when the VM left. Until replication is reversed, the VM runs from a
//! copy with the keys `role`, `primary` and `epoch` added, and `.coming-home` holds the retired file's name.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::model::FailoverId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{FileUse, User, Uses};
use landfall_replica::image::durable::remove;

use super::vm_file::{VM_FILE, VmFile};
use super::{Inner, access_error, durable};
use crate::codes;
use crate::config::encoding;
use crate::service::{Registration, Terms, VmRole};
use crate::site::{Bars, HALF_WRITTEN_MESSAGE, Reservation, canonical_path, check_images_unused, collect_file_uses};
use crate::vm_path::owner::PRIVATE_FOLDER;

/// The marker file of a VM that has failed back to its original directory. Contains the name of the retired `vm.toml`.
const FAILBACK_MARKER: &str = ".coming-home";

/// The directory of reservations. Each file lists one VM's images that are being overwritten.
const RESERVATIONS_FOLDER: &str = "reserved";

fn path_error(path: &Path) -> impl Fn(std::io::Error) -> Refusal {
    move |error| access_error(&path.display().to_string(), &error)
}

/// Returns the images in the reservation `file`, or none if the reservation has just ended.
fn read_reservation(file: &Path) -> Result<Vec<PathBuf>, Refusal> {
    let images: std::io::Result<Vec<PathBuf>> = match fs::read(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.and_then(|bytes| serde_json::from_slice(&bytes).map_err(std::io::Error::other)),
    };
    images.map_err(|error| {
        access_error(&format!("cannot read {}, which lists half-written images", file.display()), &error).remedy(
            "run `landfall doctor` to see which failback or restore is unfinished; delete the file only if the VM \
             that you start uses none of its images",
        )
    })
}

impl Inner {
    /// Returns the path and content of the `vm.toml` that was retired when `vm` failed over from this host.
    fn find_retired_file(&self, vm: VmId, terms: &Terms) -> Result<(PathBuf, String), Refusal> {
        let name = format!("{VM_FILE}.{}", terms.left_by.as_deref().unwrap_or_default());
        let folders = fs::read_dir(&self.options.path).map_err(path_error(&self.options.path))?;
        let retired_file = folders.flatten().map(|entry| entry.path()).find_map(|folder| {
            let text = encoding::decode_utf8(fs::read(folder.join(&name)).ok()?).ok()?;
            let is_free = !folder.join(VM_FILE).exists() || folder.join(FAILBACK_MARKER).exists();
            (is_free && VmFile::parse(&folder, &text).0.id == Some(vm)).then(|| (folder.join(&name), text))
        });
        retired_file.ok_or_else(|| {
            Refusal::new(
                Class::Refused,
                codes::NOT_RETIRED,
                format!(
                    "cannot find the VM's previous directory, because no unused VM directory on this host contains \
                 {name}"
                ),
            )
            .remedy("if the directory was moved or its storage is not mounted, make it available under vm_service.path")
        })
    }

    pub(super) fn reserve_images(&self, vm: VmId, Reservation { images, terms }: &Reservation) -> Result<(), Refusal> {
        self.root.check_unchanged()?;
        let folder = self.options.path.join(PRIVATE_FOLDER).join(RESERVATIONS_FOLDER);
        let file = folder.join(vm.to_string());
        durable::create_folder(&folder).map_err(path_error(&folder))?;
        if images.is_empty() {
            remove(&file)?;
            return durable::sync_folder(&folder).map_err(path_error(&folder));
        }
        if !terms.in_place {
            self.find_retired_file(vm, terms)?;
        }
        let paths: Vec<PathBuf> = images.iter().map(|image| canonical_path(&image.path)).collect();
        let reports: Vec<_> = self.vms().iter().map(|other| other.report()).collect();
        check_images_unused(vm, images, reports.iter().map(|other| &**other))?;
        let paths_json = serde_json::to_vec(&paths).map_err(|error| path_error(&file)(error.into()))?;
        durable::replace(&file, &paths_json).map_err(path_error(&file))
    }

    /// Returns the file of each reservation, with its VM.
    fn reservation_files(&self) -> Result<Vec<(VmId, PathBuf)>, Refusal> {
        let folder = self.options.path.join(PRIVATE_FOLDER).join(RESERVATIONS_FOLDER);
        let entries = match fs::read_dir(&folder).and_then(|entries| entries.collect::<Result<Vec<_>, _>>()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(path_error(&folder))?,
        };
        Ok(entries.iter().filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()))).collect())
    }

    pub(super) fn start_blocks(&self) -> Result<Bars, Refusal> {
        let reserved = self.reservation_files()?.into_iter().map(|(vm, _)| vm).collect();
        Ok(Bars { locked: self.ledger.locked_vms(), reserved, opened: Vec::new() })
    }

    /// Returns the files used by each current or retired `vm.toml`. Skips replicas, whose disk paths are directories.
    pub(super) fn file_uses(&self) -> Uses {
        let mut uses = Vec::new();
        for folder in fs::read_dir(&self.options.path).map_err(path_error(&self.options.path))?.flatten() {
            let folder = folder.path();
            let is_free = !folder.join(VM_FILE).exists();
            for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                let failover_id = name.strip_prefix(VM_FILE).and_then(|rest| rest.strip_prefix('.'));
                let is_retired = is_free && failover_id.is_some_and(|id| id.parse::<FailoverId>().is_ok());
                if name != VM_FILE && !is_retired {
                    continue;
                }
                let bytes = match fs::read(entry.path()) {
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                    bytes => bytes.map_err(path_error(&entry.path()))?,
                };
                let (file, faults) = self.parse_cache.parse(&folder, &encoding::decode_utf8(bytes).unwrap_or_default());
                if faults.is_some() && !is_retired {
                    // The last valid definition stays in effect, and the VM may be running with it.
                    let vm = self.catalog.lock().get(&folder).cloned();
                    let report = vm.map(|vm| vm.report());
                    uses.extend(collect_file_uses(report.as_deref().into_iter())?);
                }
                let id = file.id.unwrap_or(VmId(uuid::Uuid::nil()));
                let name = file.name.map_or_else(|| folder.display().to_string(), |name| name.to_string());
                let user = if is_retired { User::SetAside(id, name) } else { User::Vm(id, name) };
                for disk in file.disks.iter().filter(|_| file.role != VmRole::Replica) {
                    uses.extend(FileUse::of_image(&disk.path, &user)?);
                }
            }
        }
        Ok(uses)
    }

    /// Fails if the VM uses a reserved image, which may be partly written, or if a reservation cannot be read.
    pub(super) fn check_not_reserved(&self, file: &VmFile) -> Result<(), Refusal> {
        let mut reserved: Vec<PathBuf> = Vec::new();
        for (_, list) in self.reservation_files()? {
            reserved.extend(read_reservation(&list)?);
        }
        let Some(path) =
            reserved.into_iter().find(|path| file.disks.iter().any(|disk| canonical_path(&disk.path) == *path))
        else {
            return Ok(());
        };
        let message = format!("{HALF_WRITTEN_MESSAGE}: {}", quoted(&path.to_string_lossy()));
        Err(Refusal::new(Class::Refused, codes::IMAGE_RESERVED, message)
            .remedy("run `landfall doctor` to see how to recover"))
    }

    /// Registers a VM that is failing back, in its original directory.
    pub(super) fn register_failback(&self, registration: &Registration, terms: &Terms) -> Result<(), Refusal> {
        self.root.check_unchanged()?;
        let id = registration.vm.id;
        let (retired_file, text) = self.find_retired_file(id, terms)?;
        let (folder, name) =
            (retired_file.parent().unwrap_or(&retired_file), retired_file.file_name().unwrap_or_default());
        let mut table: toml::Table =
            text.parse().map_err(|error| path_error(&retired_file)(std::io::Error::other(error)))?;
        table.insert("role".to_owned(), "failed_over".into());
        table.insert("primary".to_owned(), registration.primary.as_str().into());
        table.insert("epoch".to_owned(), registration.epoch.number().cast_signed().into());
        if let Some(seed) = registration.run.as_ref().and_then(|run| run.seed.as_ref()) {
            let path = [("path".to_owned(), seed.to_string_lossy().into_owned().into())];
            table.insert("seed".to_owned(), toml::Table::from_iter(path).into());
        }
        let replica = self.replica_folder(id);
        if replica != folder {
            remove(&replica.join(VM_FILE))?;
            _ = fs::remove_dir(&replica);
        }
        durable::replace(&folder.join(FAILBACK_MARKER), name.as_encoded_bytes()).map_err(path_error(folder))?;
        durable::replace(&folder.join(VM_FILE), table.to_string().as_bytes()).map_err(path_error(folder))
    }
}

/// Restores the original `vm.toml` in `folder` after a failback. Returns false if the VM has not failed back.
pub(super) fn restore_vm_file(folder: &Path) -> Result<bool, Refusal> {
    let Ok(name) = fs::read_to_string(folder.join(FAILBACK_MARKER)) else { return Ok(false) };
    if folder.join(&name).exists() {
        fs::rename(folder.join(&name), folder.join(VM_FILE)).map_err(path_error(folder))?;
    }
    durable::sync_folder(folder)
        .and_then(|()| fs::remove_file(folder.join(FAILBACK_MARKER)))
        .map_err(path_error(folder))?;
    Ok(true)
}

/// Removes the `vm.toml` that a failback wrote into `folder`, if any, because the VM is a replica again.
pub(super) fn undo_registration(folder: &Path) -> Result<(), Refusal> {
    let Ok(name) = fs::read_to_string(folder.join(FAILBACK_MARKER)) else { return Ok(()) };
    // If the retired file is gone, `vm.toml` is the restored original and must be kept.
    if folder.join(name).exists() {
        remove(&folder.join(VM_FILE))?;
    }
    durable::sync_folder(folder)
        .and_then(|()| fs::remove_file(folder.join(FAILBACK_MARKER)))
        .map_err(path_error(folder))
}
