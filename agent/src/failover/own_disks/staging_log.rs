//! Places and fills the *log*, the file that stages changed blocks before a restore or failback round writes them to
//! the images. The log is stored in whichever suitable directory has the most free space.

use std::collections::BTreeMap;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::rounds::OfferedPoint;
use landfall_replica::home::HomeDisks;
use landfall_replica::image::file_system::hung_mounts::check_responds;
use landfall_replica::image::indirect::is_encrypted;
use landfall_replica::image::{durable, space};
use landfall_vm::service::Image;

use super::fetch_session::ReplicaHostSession;
use crate::codes;
use crate::decide::failover::own_disks::required_headroom;
use crate::failover::own_disks::OwnImages;
use crate::node::files::work_dir::RESTORES_DIR;
use crate::node::replication::half_written::restore_dir;
use crate::node::workers::blocking::blocking;

/// Name of the file that holds the log's path, if the log is not in its default location.
const LOG_PATH_FILE: &str = "log-path";

/// A directory that can store a staging log.
#[derive(Clone)]
pub(super) struct LogLocation {
    pub(super) folder: PathBuf,
    /// The disk space available for the log.
    pub(super) bytes: u64,
}

impl LogLocation {
    /// Returns the size of one part (batch) of an in-place write. Always enough for a log header and one 64 KiB leaf.
    pub(super) fn part_bytes(&self) -> u64 {
        (self.bytes / 4).clamp(200 << 10, 1 << 30)
    }
}

/// A directory that could store the log, with the space that it reports and the headroom that it requires.
struct Candidate {
    folder: PathBuf,
    balance: space::Balance,
    headroom_bytes: u64,
}

/// Returns the location with the most space. Each device is represented by its first candidate, and keeps the largest
/// headroom of all its candidates.
fn location_with_most_space(candidates: &[Candidate]) -> Option<LogLocation> {
    let mut devices = BTreeMap::<u64, Vec<&Candidate>>::new();
    for candidate in candidates {
        devices.entry(candidate.balance.file_system.device).or_default().push(candidate);
    }
    let locations = devices.values().filter_map(|on_device| {
        let first = on_device.first()?;
        let headroom_bytes = on_device.iter().map(|candidate| candidate.headroom_bytes).max()?;
        // With XFS project quotas, the directories of one device report different free space.
        Some(LogLocation { folder: first.folder.clone(), bytes: first.balance.leaving(headroom_bytes) })
    });
    locations.max_by_key(|location| (location.bytes, location.folder.clone()))
}

impl OwnImages {
    fn default_log_folder(&self) -> PathBuf {
        let work_folder = self.node.config.data_dir.join(RESTORES_DIR);
        if work_folder.symlink_metadata().is_ok() { work_folder } else { self.node.config.data_dir.clone() }
    }

    /// Returns the path of the staging log of `vm`.
    pub(super) fn log_path(&self, vm: VmId) -> PathBuf {
        let folder = restore_dir(&self.node, vm);
        if let Ok(path) = std::fs::read(folder.join(LOG_PATH_FILE)) {
            return std::ffi::OsString::from_vec(path).into();
        }
        let beside_record = folder.join("differences.log");
        // A restore that started before `work_dir` was configured keeps its existing log.
        let uses_work_dir = self.default_log_folder() != self.node.config.data_dir && !beside_record.exists();
        if uses_work_dir { self.default_log_folder().join(format!("{vm}.log")) } else { beside_record }
    }

    /// Returns the directory with the most free space among the default log directory, the storage locations and the
    /// directories of `images`. Performs blocking I/O.
    pub(super) fn best_log_location(&self, images: &[Image]) -> Result<LogLocation, Refusal> {
        let state = self.node.state();
        let default_folder = self.default_log_folder();
        let storage = self.node.config.storage.iter().map(|location| location.path.as_path());
        // The log is unencrypted, which `vm enable --decrypted` allows only in Landfall's own directories.
        let is_plain = images.iter().all(|image| !is_encrypted(&image.path));
        let image_folders = images
            .iter()
            .map(|image| image.path.as_path())
            .filter(|path| is_plain && check_responds(path).is_ok() && path.is_file())
            .map(durable::folder_of);
        let has_replicas = state.vms.replicas.values().any(|replica| replica.is_kept_at(self.node.me));
        let mut candidates = Vec::new();
        for folder in [default_folder.as_path()]
            .into_iter()
            .chain(storage.clone())
            .chain(image_folders)
            .filter(|folder| check_responds(folder).is_ok() && folder.is_dir())
        {
            let balance = space::balance(folder)?;
            let is_reserved = has_replicas && storage.clone().any(|location| location == folder);
            let headroom_bytes = if is_reserved {
                crate::decide::replica_host::reserve::reserve_bytes(&state.resolved_settings(), balance.total)
            } else {
                required_headroom(balance.total)
            };
            candidates.push(Candidate { folder: folder.to_owned(), balance, headroom_bytes });
        }
        location_with_most_space(&candidates)
            .ok_or_else(|| Refusal::not_found("folder", &default_folder.to_string_lossy()))
    }

    /// Runs `best_log_location` on a blocking thread.
    pub(super) async fn find_log_location(&self, images: Vec<Image>) -> Result<LogLocation, Refusal> {
        let this = self.clone();
        blocking(move || this.best_log_location(&images)).await
    }

    /// Chooses the log location for a round to `point`. If the estimate in `bytes` does not fit, tries to replace it
    /// with the measured size. Performs blocking I/O.
    pub(super) fn round_log_location(
        &self,
        disks: &HomeDisks,
        point: &OfferedPoint,
        session: &mut ReplicaHostSession,
        bytes: &mut u64,
    ) -> Result<LogLocation, Refusal> {
        let location = self.best_log_location(&Vec::from_iter(disks.disks().iter().map(|disk| disk.image.clone())))?;
        if *bytes > location.bytes {
            *bytes = disks.measure(point, session, location.bytes)?.unwrap_or(*bytes);
        }
        Ok(location)
    }

    /// Fetches the rest of the open round into its log, and reports the log's length to `progress`. Returns true if the
    /// log holds all differences. Performs blocking I/O.
    pub(super) fn fill_round_log(
        &self,
        vm: VmId,
        disks: &mut HomeDisks,
        session: &mut ReplicaHostSession,
        progress: &mut dyn FnMut(u64) -> Result<(), Refusal>,
    ) -> Result<bool, Refusal> {
        let log = self.log_path(vm);
        let fetched = disks.fetch(session, &mut |length| {
            progress(length)?;
            // Stop before the file system fills up: guests and the site's state have priority.
            let balance = space::balance(&log)?;
            space::reserve(durable::folder_of(&log), "staging the changed blocks", 0)?
                .resize(1, required_headroom(balance.total) / 2)
        });
        if fetched.as_ref().is_err_and(|why| why.code == codes::DISK_FULL) {
            disks.drop_round()?;
        }
        fetched
    }

    /// Deletes the log of `vm` and returns the path of its next log, in `location`. Performs blocking I/O.
    pub(super) fn reset_log(&self, vm: VmId, location: &LogLocation) -> Result<PathBuf, Refusal> {
        durable::remove(&self.log_path(vm))?;
        let pointer = restore_dir(&self.node, vm).join(LOG_PATH_FILE);
        if location.folder == self.default_log_folder() {
            durable::remove(&pointer)?;
        } else {
            let log = location.folder.join(format!("landfall-{vm}.log"));
            durable::remove(&log)?;
            durable::replace(&pointer, log.as_os_str().as_bytes())?;
        }
        Ok(self.log_path(vm))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_with_quota_is_not_credited_with_free_space_of_other_folder_on_same_device() {
        let root = tempfile::tempdir().unwrap();
        let candidate = |folder: &str, device, free, headroom_bytes| {
            let mut balance = space::balance(root.path()).unwrap();
            balance.file_system.device = device;
            balance.free = free;
            balance.reserved = 0;
            balance.kept = 0;
            Candidate { folder: folder.into(), balance, headroom_bytes }
        };
        let candidates =
            [candidate("work", 1, 100, 10), candidate("images", 1, 9000, 30), candidate("pool", 2, 500, 10)];
        let best = |among: &[Candidate]| location_with_most_space(among).map(|place| (place.folder, place.bytes));
        assert_eq!(best(&candidates[..2]), Some((PathBuf::from("work"), 70)));
        assert_eq!(best(&candidates), Some((PathBuf::from("pool"), 490)));
    }
}
