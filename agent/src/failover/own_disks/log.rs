//! Where the log of a restore or of a failback's round lies: in whichever of this host's places has the most room.

use std::collections::BTreeMap;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::rounds::OfferedPoint;
use landfall_replica::home::HomeDisks;
use landfall_replica::image::indirect::is_encrypted;
use landfall_replica::image::{durable, room};
use landfall_replica::internal::check_responds;
use landfall_vm::service::Image;

use super::line::Line;
use crate::codes;
use crate::decide::failover::own_disks::left_free;
use crate::failover::own_disks::OwnImages;
use crate::node::blocking::blocking;
use crate::node::half_written::folder_of;
use crate::node::work_dir::RESTORES;

/// The file beside the record that names the log, unless that is in its usual place.
const POINTER: &str = "log-path";

/// A folder that can take a log.
#[derive(Clone)]
pub(super) struct LogPlace {
    pub(super) folder: PathBuf,
    /// What a log may take there.
    pub(super) bytes: u64,
    /// What it leaves free for others.
    pub(super) left_bytes: u64,
}

impl LogPlace {
    /// What one part takes here, if disks are written in place: at least the head of a log and one leaf.
    pub(super) fn part_bytes(&self) -> u64 {
        (self.bytes / 4).clamp(200 << 10, 1 << 30)
    }
}

impl OwnImages {
    fn usual_log_folder(&self) -> PathBuf {
        let apart = self.node.config.data_dir.join(RESTORES);
        if apart.symlink_metadata().is_ok() { apart } else { self.node.config.data_dir.clone() }
    }

    /// The log of `vm`.
    pub(super) fn restore_log(&self, vm: VmId) -> PathBuf {
        let folder = folder_of(&self.node, vm);
        if let Ok(path) = std::fs::read(folder.join(POINTER)) {
            return std::ffi::OsString::from_vec(path).into();
        }
        let beside_record = folder.join("differences.log");
        // A restore that began before the host had a `work_dir` keeps its log.
        let is_apart = self.usual_log_folder() != self.node.config.data_dir && !beside_record.exists();
        if is_apart { self.usual_log_folder().join(format!("{vm}.log")) } else { beside_record }
    }

    /// Of the usual place, the storage locations and the folders of `images`, the one with the most room. Blocks.
    pub(super) fn roomiest(&self, images: &[Image]) -> Result<LogPlace, Refusal> {
        let state = self.node.state();
        let usual = self.usual_log_folder();
        let storage = self.node.config.storage.iter().map(|location| location.path.as_path());
        // The log is plain text. `vm enable --decrypted` allows that in Landfall's own folders only.
        let is_plain = images.iter().all(|image| !is_encrypted(&image.path));
        let beside = images
            .iter()
            .map(|image| image.path.as_path())
            .filter(|path| is_plain && check_responds(path).is_ok() && path.is_file())
            .map(durable::folder_of);
        let has_replicas = state.replicas.values().any(|replica| replica.is_kept_at(self.node.me));
        let mut places = BTreeMap::new();
        for folder in [usual.as_path()]
            .into_iter()
            .chain(storage.clone())
            .chain(beside)
            .filter(|folder| check_responds(folder).is_ok() && folder.is_dir())
        {
            let balance = room::balance(folder)?;
            let is_reserved = has_replicas && storage.clone().any(|location| location == folder);
            let left_bytes = if is_reserved {
                crate::decide::replica_host::reserve::of(state.settings_values(), balance.total)
            } else {
                left_free(balance.total)
            };
            let place = places.entry(balance.file_system.device).or_insert(LogPlace {
                folder: folder.to_owned(),
                bytes: 0,
                left_bytes,
            });
            place.left_bytes = place.left_bytes.max(left_bytes);
            place.bytes = balance.leaving(place.left_bytes);
        }
        let best = places.into_values().max_by_key(|place| (place.bytes, place.folder.clone()));
        best.ok_or_else(|| Refusal::not_found("folder", &usual.to_string_lossy()))
    }

    /// The same for a caller that must not block.
    pub(super) async fn place_for(&self, images: Vec<Image>) -> Result<LogPlace, Refusal> {
        let this = self.clone();
        blocking(move || this.roomiest(&images)).await
    }

    /// The place for the log of a round to `point`. If its estimated `bytes` do not fit there, they are measured. Blocks.
    pub(super) fn place_round(
        &self,
        disks: &HomeDisks,
        point: &OfferedPoint,
        line: &mut Line,
        bytes: &mut u64,
    ) -> Result<LogPlace, Refusal> {
        let place = self.roomiest(&Vec::from_iter(disks.disks().iter().map(|disk| disk.image.clone())))?;
        if *bytes > place.bytes {
            *bytes = disks.measure(point, line, place.bytes)?.unwrap_or(*bytes);
        }
        Ok(place)
    }

    /// Completes the log of the open round. `progress` gets its length. Returns whether it has all that differs. Blocks.
    pub(super) fn fill_round(
        &self,
        vm: VmId,
        disks: &mut HomeDisks,
        line: &mut Line,
        progress: &mut dyn FnMut(u64) -> Result<(), Refusal>,
    ) -> Result<bool, Refusal> {
        let log = self.restore_log(vm);
        let fetched = disks.fetch(line, &mut |length| {
            progress(length)?;
            // Guests and the site's own state come first.
            let balance = room::balance(&log)?;
            room::reserve(durable::folder_of(&log), "staging the changed blocks", 0)?
                .resize(1, left_free(balance.total) / 2)
        });
        if fetched.as_ref().is_err_and(|why| why.code == codes::DISK_FULL) {
            disks.drop_round()?;
        }
        fetched
    }

    /// Removes the log of `vm`, and has the next one in `place`. Returns its path. Blocks.
    pub(super) fn place_log(&self, vm: VmId, place: &LogPlace) -> Result<PathBuf, Refusal> {
        durable::remove(&self.restore_log(vm))?;
        let pointer = folder_of(&self.node, vm).join(POINTER);
        if place.folder == self.usual_log_folder() {
            durable::remove(&pointer)?;
        } else {
            let log = place.folder.join(format!("landfall-{vm}.log"));
            durable::remove(&log)?;
            durable::replace(&pointer, log.as_os_str().as_bytes())?;
        }
        Ok(self.restore_log(vm))
    }
}
