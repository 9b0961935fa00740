//! The record of a run that says which disks are the VM's own images.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;

use crate::image::durable::{self, fault};

pub(super) const OWN: &str = "own";

/// Which disks of a VM that has come home run from its own images.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct OwnDisks {
    /// The disks.
    pub disks: Vec<DiskTarget>,
    /// Whether the VM has no others.
    pub is_all: bool,
    /// What the run says of them, such as why there are none.
    pub why_not: Option<String>,
    /// Those of them that are excluded from replication: the point has what stood in for them.
    #[serde(default)]
    pub excluded: Vec<DiskTarget>,
    /// Those of them whose images are new, so that the VM's definition does not name them yet.
    #[serde(default)]
    pub new: BTreeMap<DiskTarget, PathBuf>,
}

/// What was decided for the run in `folder`. A record that cannot be read is an error: the wrong guess loses writes.
pub(super) fn own_disks(folder: &Path) -> Result<Option<OwnDisks>, Refusal> {
    let path = folder.join(OWN);
    let Some(file) = durable::open_if_there(&path)? else { return Ok(None) };
    serde_json::from_reader(file).map_err(|error| fault("read", &path, &error.into()))
}
