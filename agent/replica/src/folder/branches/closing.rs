//! Ends an instance, that is, a failover or test with its writable images.
//!
//! The instance's folder is deleted if there is evidence that every file may be deleted (R15). Otherwise it becomes a
//! branch.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::model::{Action, FailoverId};

use super::Branches;
use super::branch::set_expiry;
use super::branch_disks::{is_internal_disk, origin_file};
use super::instance::{IMAGES_FOLDER, instance_name, is_metadata_file, list_files};
use crate::evidence::{self, Data, IN_USE, USE_UNKNOWN, Uses};
use crate::folder::core::Core;
use crate::folder::damage::Verifier;
use crate::folder::layout::Layout;
use crate::folder::open_check::list_folder;
use crate::image::durable::{self, fault};
use crate::image::{FileStamp, links};

/// Name prefix of the file which records that the VM's former disks were saved as a point for a given failover.
const TAKEN_PREFIX: &str = "taken-";
/// The content of a `taken-` file if the other site never received the disks' data.
const BRANCH_MARKER: &str = "branch";

/// Why an instance ends.
#[derive(Clone, Debug)]
pub enum End {
    /// The instance's images were never created, so no VM has run.
    Unmade,
    /// The instance was a test, which ended at this time.
    Test(UnixMillis),
    /// The failover was cancelled. Images to which the VM has written are kept as a branch that does not expire.
    Cancelled,
    /// The VM has moved to another host, and a recovery point has its writes. The images are kept until this time.
    HandedOver(UnixMillis),
    /// Another version of the VM takes over. The instance's images are kept as a branch that does not expire.
    GaveWay,
    /// The VM has moved away. A recovery point has the content of the images with these stamps.
    Left(Vec<FileStamp>),
}

/// The facts about the host that are needed to end an instance.
#[derive(Clone, Debug)]
pub struct Host {
    /// Which files are in use, and by whom.
    pub uses: Uses,
    /// The names of Landfall's internal disks. Image files with these names contain no guest data.
    pub own_disks: &'static [&'static str],
}

impl End {
    fn classify_file(&self, file: &Path) -> Data {
        match self {
            Self::Test(_) => Data::OfTest,
            Self::Unmade | Self::GaveWay => Data::Unique,
            _ if links::is_empty(file) => Data::Unwritten,
            Self::Cancelled | Self::HandedOver(_) => Data::Unique,
            Self::Left(stamps) => {
                let current = FileStamp::of(file).ok().flatten().filter(|_| !links::has_snapshots(file));
                // Ignore `ctime`: libvirt changes it when it sets an image's owner and label.
                let is_unchanged = |recorded: &FileStamp| {
                    current
                        .is_some_and(|current| FileStamp { ctime_nanos: current.ctime_nanos, ..*recorded } == current)
                };
                if stamps.iter().any(is_unchanged) {
                    Data::Copied { is_unchanged: true, is_held: true }
                } else {
                    Data::Unique
                }
            }
        }
    }
}

impl Branches {
    pub(in crate::folder) fn close_instance(
        &mut self,
        core: &Core,
        verifier: &mut Verifier,
        id: FailoverId,
        end: &End,
        host: &Host,
    ) -> Result<Option<Refusal>, Refusal> {
        let Some(run) = self.runs.get(&id) else { return Ok(None) };
        let folder = core.layout().path(&instance_name(id, run.is_test));
        let with_data = |file: PathBuf| {
            let has_no_guest_data =
                is_internal_disk(&folder, &file, host.own_disks) || is_metadata_file(&folder, &file);
            let data = if has_no_guest_data { Data::Unwritten } else { end.classify_file(&file) };
            (file, data)
        };
        // An instance that has no images yet is retried, and then still needs the name of its origin branch.
        let remove_origin =
            || if matches!(end, End::Unmade) { Ok(()) } else { durable::remove(&origin_file(core.layout(), id)) };
        let why = match evidence::decide(list_files(&folder)?.into_iter().map(with_data).collect(), &host.uses) {
            Ok(evidence) => {
                self.delete_instance(core, verifier, id, &evidence)?;
                return remove_origin().map(|()| None);
            }
            Err(why) => why,
        };
        // Set no expiry if another VM uses an image: nobody was warned that this VM's writes would be deleted.
        if let (End::Test(at) | End::HandedOver(at), false) = (end, why.code == IN_USE)
            && let Err(refusal) = set_expiry(&folder, Some(*at))
        {
            // Full storage must not prevent the instance from ending, because only a branch can be discarded.
            let discard = Action::Discard.bare();
            tracing::warn!(%id, %refusal, "failed to set an expiry date on a branch (saved VM disks); it is kept until \
                 you run {discard}");
        }
        let in_place = [IN_USE, USE_UNKNOWN].contains(&why.code.as_str());
        self.keep_as_branch(core, verifier, id, in_place)?;
        remove_origin().map(|()| Some(why))
    }

    /// Returns true if the failover `run` has images, and no VM uses any of its files.
    pub(in crate::folder) fn has_unused_images(
        &self,
        core: &Core,
        run: FailoverId,
        uses: &Uses,
    ) -> Result<bool, Refusal> {
        let folder = core.layout().path(&instance_name(run, false));
        let has_images = self.runs.contains_key(&run) && folder.join(IMAGES_FOLDER).exists();
        Ok(has_images && list_files(&folder)?.iter().all(|file| evidence::refuse_used(file, uses, |_| true).is_ok()))
    }
}

pub(in crate::folder) fn taken_file(layout: &Layout, id: FailoverId) -> PathBuf {
    layout.path(&format!("{TAKEN_PREFIX}{id}"))
}

pub(in crate::folder) fn read_taken(path: &Path) -> Result<End, Refusal> {
    let text = fs::read(path).map_err(|error| fault("read", path, &error))?;
    // Before 0.3.0, the file listed no images.
    let left = || End::Left(serde_json::from_slice(&text).unwrap_or_default());
    Ok(if text == BRANCH_MARKER.as_bytes() { End::GaveWay } else { left() })
}

pub(in crate::folder) fn record_taken(
    layout: &Layout,
    id: FailoverId,
    is_branch: bool,
    stamps: &[FileStamp],
) -> Result<(), Refusal> {
    let path = taken_file(layout, id);
    let is_earlier = |name: &&String| name.starts_with(TAKEN_PREFIX) && !path.ends_with(name);
    list_folder(layout)?.iter().filter(is_earlier).try_for_each(|name| durable::remove(&layout.path(name)))?;
    let stamps = serde_json::to_vec(stamps).map_err(|error| fault("write", &path, &error.into()))?;
    durable::replace(&path, if is_branch { BRANCH_MARKER.as_bytes() } else { &stamps })
}

#[cfg(test)]
#[path = "closing_tests.rs"]
mod tests;
