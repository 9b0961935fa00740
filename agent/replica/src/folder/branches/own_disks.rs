//! Records which disks of a run (failover) use the VM's own images instead of images in the run's folder.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;

use crate::image::durable::{self, fault};

pub(super) const OWN_DISKS_FILE: &str = "own";

/// The disks that run from a VM's own images after it has returned to its home site.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct OwnDisks {
    /// The disks that use the VM's own images.
    pub disks: Vec<DiskTarget>,
    /// Whether `disks` covers all of the VM's disks.
    pub is_all: bool,
    /// A note for the operator, such as why no disk uses the VM's own images.
    pub why_not: Option<String>,
    /// The `disks` that are excluded from replication. The point contains only their placeholders.
    #[serde(default)]
    pub excluded: Vec<DiskTarget>,
    /// The `disks` with newly created images, which the VM's definition does not refer to yet.
    #[serde(default)]
    pub new: BTreeMap<DiskTarget, PathBuf>,
}

/// Reads the `own` file of the run in `folder`. An unreadable file is an error, since a wrong guess loses writes.
pub(in crate::folder) fn read_own_disks(folder: &Path) -> Result<Option<OwnDisks>, Refusal> {
    let path = folder.join(OWN_DISKS_FILE);
    let Some(file) = durable::open_if_there(&path)? else { return Ok(None) };
    serde_json::from_reader(file).map_err(|error| fault("read", &path, &error.into()))
}
