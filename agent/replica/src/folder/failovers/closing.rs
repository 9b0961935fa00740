//! Ends a run, that is, a failover or test with its writable images.
//!
//! The run's folder is deleted if there is evidence that every file may be deleted (R15). Otherwise it becomes a
//! branch.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::model::PromotionId;

use crate::evidence::{self, Data, IN_USE, USE_UNKNOWN, Uses};
use crate::folder::branches::branch::set_expiry;
use crate::folder::branches::branch_disks::origin_file;
use crate::folder::branches::run::{IMAGES_FOLDER, is_metadata_file, list_files, run_name};
use crate::folder::open_check::list_folder;
use crate::folder::store::ReplicaStore;
use crate::image::durable::{self, fault};
use crate::image::{FileStamp, links};

/// Name prefix of the file which records that the VM's former disks were saved as a point for a given failover.
const TAKEN_PREFIX: &str = "taken-";
/// The content of a `taken-` file if the other site never received the disks' data.
const BRANCH_MARKER: &str = "branch";

/// Why a run ends.
#[derive(Clone, Debug)]
pub enum End {
    /// The run's images were never created, so no VM has run.
    Unmade,
    /// The run was a test, which ended at this time.
    Test(UnixMillis),
    /// The failover was cancelled. The VM's writes are kept until this time.
    Cancelled(UnixMillis),
    /// Another version of the VM takes over. The run's images are kept as a branch that does not expire.
    GaveWay,
    /// The VM has moved away. A recovery point has the content of the images with these stamps.
    Left(Vec<FileStamp>),
}

/// The facts about the host that are needed to end a run.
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
            Self::Cancelled(_) => Data::Unique,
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

impl ReplicaStore {
    /// Ends a run. If the run is kept as a branch, returns the reason.
    pub fn close_run(&mut self, id: PromotionId, end: &End, host: &Host) -> Result<Option<Refusal>, Refusal> {
        let Some(run) = self.branches.runs.get(&id) else { return Ok(None) };
        let folder = self.layout().path(&run_name(id, run.is_test));
        let with_data = |file: PathBuf| {
            let name = file.strip_prefix(folder.join(IMAGES_FOLDER)).ok().and_then(Path::to_str).unwrap_or_default();
            let is_internal = name.split_once('.').is_some_and(|(disk, _)| host.own_disks.contains(&disk));
            let data = if is_internal || is_metadata_file(&folder, &file) {
                Data::Unwritten
            } else {
                end.classify_file(&file)
            };
            (file, data)
        };
        let why = match evidence::decide(list_files(&folder)?.into_iter().map(with_data).collect(), &host.uses) {
            Ok(evidence) => {
                self.branches.delete_run(&self.core, &mut self.verifier, id, &evidence)?;
                return self.remove_origin_file(id, end).map(|()| None);
            }
            Err(why) => why,
        };
        // Set no expiry if another VM uses an image: nobody was warned that this VM's writes would be deleted.
        if let (End::Test(at) | End::Cancelled(at), false) = (end, why.code == IN_USE)
            && let Err(refusal) = set_expiry(&folder, Some(*at))
        {
            // Full storage must not prevent the run from ending, because only a branch can be discarded.
            tracing::warn!(%id, %refusal, "failed to set an expiry date on a branch (saved VM disks); it is kept until you run `landfall \
                 failover discard`");
        }
        let in_place = [IN_USE, USE_UNKNOWN].contains(&why.code.as_str());
        self.branches.keep_run_as_branch(&self.core, &mut self.verifier, id, in_place)?;
        self.remove_origin_file(id, end).map(|()| Some(why))
    }

    /// Removes the file that names the run's origin branch, unless the run has no images yet and will be retried.
    fn remove_origin_file(&self, id: PromotionId, end: &End) -> Result<(), Refusal> {
        if matches!(end, End::Unmade) { Ok(()) } else { durable::remove(&origin_file(self.layout(), id)) }
    }

    /// Ends every run that is not a test. Returns the runs that are kept as branches, with the reasons.
    pub fn close_failovers(&mut self, end: &End, host: &Host) -> Result<Vec<(PromotionId, Refusal)>, Refusal> {
        let failovers: Vec<PromotionId> =
            self.branches.runs.iter().filter(|(_, run)| !run.is_test).map(|(id, _)| *id).collect();
        let mut kept = Vec::new();
        for id in failovers {
            kept.extend(self.close_run(id, end, host)?.map(|why| (id, why)));
        }
        Ok(kept)
    }

    /// Records that the images with `stamps`, which the VM used here until failover `id`, were saved as a point.
    /// Set `is_branch` if the other site never received their data, so that they are kept as a branch.
    pub fn record_taken(&mut self, id: PromotionId, is_branch: bool, stamps: &[FileStamp]) -> Result<(), Refusal> {
        let name = format!("{TAKEN_PREFIX}{id}");
        let path = self.layout().path(&name);
        for earlier in
            list_folder(self.layout())?.iter().filter(|other| other.starts_with(TAKEN_PREFIX) && **other != name)
        {
            durable::remove(&self.layout().path(earlier))?;
        }
        let stamps = serde_json::to_vec(stamps).map_err(|error| fault("write", &path, &error.into()))?;
        durable::replace(&path, if is_branch { BRANCH_MARKER.as_bytes() } else { &stamps })
    }

    /// Returns true if the VM's former disks were saved as a point for failover `id`.
    pub fn has_taken(&self, id: PromotionId) -> bool {
        self.layout().path(&format!("{TAKEN_PREFIX}{id}")).exists()
    }

    /// Returns the reason for ending the failovers that ran here before failover `id`.
    pub fn end_by(&self, id: PromotionId) -> Result<End, Refusal> {
        let path = self.layout().path(&format!("{TAKEN_PREFIX}{id}"));
        let text = fs::read(&path).map_err(|error| fault("read", &path, &error))?;
        // Before 0.3.0, the file listed no images.
        Ok(if text == BRANCH_MARKER.as_bytes() {
            End::GaveWay
        } else {
            End::Left(serde_json::from_slice(&text).unwrap_or_default())
        })
    }
}

#[cfg(test)]
#[path = "closing_tests.rs"]
mod tests;
