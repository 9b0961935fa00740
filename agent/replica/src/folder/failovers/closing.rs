//! The end of a run: its folder is removed if there is evidence for all its files, and otherwise stays as a branch.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::model::PromotionId;

use super::branch::set_expiry;
use super::branch_disks::origin_file;
use super::run::{IMAGES, files_in, is_record, run_name};
use crate::evidence::{self, Data, IN_USE, USE_UNKNOWN, Uses};
use crate::folder::store::{ReplicaStore, list};
use crate::image::durable::{self, fault};
use crate::image::{FileStamp, links};

/// What the name of the file begins with that says since which promotion the VM's old disks are a point here.
const TAKEN_PREFIX: &str = "taken-";
/// What that file begins with if the other site never got this content.
const BRANCH: &str = "branch";

/// Why a run ends.
#[derive(Clone, Debug)]
pub enum End {
    /// Its images were never made, so no VM has run.
    Unmade,
    /// It was a test, which ended at this time.
    Test(UnixMillis),
    /// The failover was cancelled. What the VM wrote stays until this time.
    Cancelled(UnixMillis),
    /// Another branch of the VM is kept.
    GaveWay,
    /// The VM has left. A point has the images with these stamps.
    Left(Vec<FileStamp>),
}

/// What is known of the host when a run ends.
#[derive(Clone, Debug)]
pub struct Host {
    /// Who uses files.
    pub uses: Uses,
    /// The disks that are no guest's. The files beside the images that begin with their names are Landfall's own.
    pub own_disks: &'static [&'static str],
}

impl End {
    fn data(&self, file: &Path) -> Data {
        match self {
            Self::Test(_) => Data::OfTest,
            Self::Unmade | Self::GaveWay => Data::Unique,
            _ if links::is_empty(file) => Data::Unwritten,
            Self::Cancelled(_) => Data::Unique,
            Self::Left(taken) => {
                let now = FileStamp::of(file).ok().flatten().filter(|_| !links::has_snapshots(file));
                // libvirt changes the owner and the label of an image, and with them its `ctime`.
                let is_it = |then: &FileStamp| {
                    now.is_some_and(|now| FileStamp { ctime_nanos: now.ctime_nanos, ..*then } == now)
                };
                if taken.iter().any(is_it) { Data::Copied { is_unchanged: true, is_held: true } } else { Data::Unique }
            }
        }
    }
}

impl ReplicaStore {
    /// Ends a run. If it stays as a branch, the answer says why.
    pub fn close_run(&mut self, id: PromotionId, end: &End, host: &Host) -> Result<Option<Refusal>, Refusal> {
        let Some(held) = self.runs.get(&id) else { return Ok(None) };
        let folder = self.layout().path(&run_name(id, held.test));
        let with_data = |file: PathBuf| {
            let name = file.strip_prefix(folder.join(IMAGES)).ok().and_then(Path::to_str).unwrap_or_default();
            let is_own = name.split_once('.').is_some_and(|(disk, _)| host.own_disks.contains(&disk));
            let data = if is_own || is_record(&folder, &file) { Data::Unwritten } else { end.data(&file) };
            (file, data)
        };
        let why = match evidence::decide(files_in(&folder)?.into_iter().map(with_data).collect(), &host.uses) {
            Ok(evidence) => {
                return self.end_run(id, &evidence).and_then(|()| self.forget_origin(id, end)).map(|()| None);
            }
            Err(why) => why,
        };
        // Another VM that has an image of it writes more than what was announced to go.
        if let (End::Test(at) | End::Cancelled(at), false) = (end, why.code == IN_USE)
            && let Err(refusal) = set_expiry(&folder, Some(*at))
        {
            // A full storage must not keep the run from ending: only a branch can be discarded.
            tracing::warn!(%id, %refusal, "failed to set an expiry date on a branch (saved VM disks); it is kept until you run `landfall \
                 failover discard`");
        }
        self.retain_branch(id, [IN_USE, USE_UNKNOWN].contains(&why.code.as_str()))?;
        self.forget_origin(id, end).map(|()| Some(why))
    }

    /// A run whose images were never made begins again.
    fn forget_origin(&self, id: PromotionId, end: &End) -> Result<(), Refusal> {
        if matches!(end, End::Unmade) { Ok(()) } else { durable::remove(&origin_file(self.layout(), id)) }
    }

    /// Ends every run that is no test. Returns those that stay as branches, and why.
    pub fn close_failovers(&mut self, end: &End, host: &Host) -> Result<Vec<(PromotionId, Refusal)>, Refusal> {
        let failovers: Vec<PromotionId> = self.runs.iter().filter(|(_, held)| !held.test).map(|(id, _)| *id).collect();
        let mut kept = Vec::new();
        for id in failovers {
            kept.extend(self.close_run(id, end, host)?.map(|why| (id, why)));
        }
        Ok(kept)
    }

    /// Remembers that the disks of the VM that ran here until the promotion `id` are a point: the images with `stamps`.
    pub fn record_taken(&mut self, id: PromotionId, is_branch: bool, stamps: &[FileStamp]) -> Result<(), Refusal> {
        let name = format!("{TAKEN_PREFIX}{id}");
        let path = self.layout().path(&name);
        for earlier in list(self.layout())?.iter().filter(|other| other.starts_with(TAKEN_PREFIX) && **other != name) {
            durable::remove(&self.layout().path(earlier))?;
        }
        let stamps = serde_json::to_vec(stamps).map_err(|error| fault("write", &path, &error.into()))?;
        durable::replace(&path, if is_branch { BRANCH.as_bytes() } else { &stamps })
    }

    /// Whether that is remembered.
    pub fn has_taken(&self, id: PromotionId) -> bool {
        self.layout().path(&format!("{TAKEN_PREFIX}{id}")).exists()
    }

    /// How the failovers end that ran here until the promotion `id`.
    pub fn end_by(&self, id: PromotionId) -> Result<End, Refusal> {
        let note = self.layout().path(&format!("{TAKEN_PREFIX}{id}"));
        let text = fs::read(&note).map_err(|error| fault("read", &note, &error))?;
        // Before 0.3.0 it named no image.
        Ok(if text == BRANCH.as_bytes() {
            End::GaveWay
        } else {
            End::Left(serde_json::from_slice(&text).unwrap_or_default())
        })
    }
}

#[cfg(test)]
#[path = "closing_tests.rs"]
mod tests;
